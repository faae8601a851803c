//! GTID replication between two MariaDB servers. MySQL's statements for this differ.

use std::process::{Command, Stdio};

use super::{find_mariadb, start};
use crate::pair::{Pair, wait_until};
use crate::server::{Server, ServerError, output_of, succeed};

/// A primary and its read-only replica, in strict GTID mode: a transaction that the replica logs
/// by itself stops replication.
pub struct GtidPair {
    /// The primary, then the replica.
    servers: [Server; 2],
    /// The position in a killed primary's binary log up to which the replica received its
    /// transactions.
    fork: Option<Fork>,
}

/// A position in a primary's binary log.
struct Fork {
    file: String,
    offset: String,
    gtid: String,
}

impl GtidPair {
    /// Starts both servers.
    ///
    /// # Errors
    /// [`ServerError`], if MariaDB is not installed or does not start.
    pub fn start() -> Result<GtidPair, ServerError> {
        let start_one = |id| {
            let flags = [
                id,
                "--log-bin={dir}/binlog",
                "--log-slave-updates",
                "--gtid-strict-mode",
                // Log row events, because only those can be undone when a former primary rejoins.
                "--binlog-format=ROW",
                // Start every server read-only, so that a restarted former primary accepts no
                // writes.
                "--read-only",
                "--innodb-log-file-size=8M",
            ];
            start(&flags, &[])
        };
        let (primary, replica) = (start_one("--server-id=1")?, start_one("--server-id=2")?);
        query(&primary, "set global read_only = off")?;
        follow(&replica, &primary)?;
        Ok(GtidPair {
            servers: [primary, replica],
            fork: None,
        })
    }
}

impl Pair for GtidPair {
    fn servers(&self) -> [&Server; 2] {
        self.servers.each_ref()
    }

    fn cut_replication(&mut self) -> Result<(), ServerError> {
        let [primary, replica] = &self.servers;
        catch_up(replica, primary)?;
        query(replica, "stop slave").map(drop)
    }

    fn switch_over(&mut self) -> Result<(), ServerError> {
        let [primary, replica] = &self.servers;
        query(primary, "set global read_only = on")?;
        catch_up(replica, primary)?;
        promote(replica)
    }

    fn kill_primary(&mut self) -> Result<(), ServerError> {
        let [primary, replica] = &mut self.servers;
        primary.crash();
        self.fork = Some(Fork::at(replica)?);
        promote(replica)
    }

    fn rejoin(&mut self) -> Result<(), ServerError> {
        self.servers.swap(0, 1);
        let [primary, replica] = &mut self.servers;
        match self.fork.take() {
            Some(fork) => {
                replica.run()?;
                fork.rewind(replica)?;
            }
            None => drop(query(
                replica,
                "set global gtid_slave_pos = @@gtid_binlog_pos",
            )?),
        }
        follow(replica, primary)?;
        catch_up(replica, primary)
    }
}

impl Fork {
    /// Stops a replica, and returns how far it has applied its primary's log.
    fn at(replica: &Server) -> Result<Fork, ServerError> {
        query(replica, "stop slave")?;
        let status = status(replica)?;
        let field = |name: &str| {
            let mut lines = status.lines();
            let value = lines.find_map(|line| line.trim().strip_prefix(name));
            value.unwrap_or_default().to_owned()
        };
        Ok(Fork {
            file: field("Relay_Master_Log_File: "),
            offset: field("Exec_Master_Log_Pos: "),
            gtid: query(replica, "select @@gtid_slave_pos")?,
        })
    }

    /// Undoes the transactions that a former primary logged after this position, and resets its
    /// binary log.
    fn rewind(&self, server: &Server) -> Result<(), ServerError> {
        let mut undo = Command::new(find_mariadb("mariadb-binlog")?);
        undo.args(["--no-defaults", "--flashback", "--start-position"]);
        undo.arg(&self.offset);
        let script = server.directory().join("undo.sql");
        let statements = output_of(undo.arg(server.directory().join(&self.file)))?;
        std::fs::write(&script, statements)?;
        succeed(client(server)?.stdin(std::fs::File::open(&script)?))?;
        let forget = format!("reset master; set global gtid_slave_pos = '{}'", self.gtid);
        query(server, &forget).map(drop)
    }
}

/// Makes a server a read-only replica of another one. Both need a binary log and a `server-id`.
///
/// # Errors
/// [`ServerError`], if the server refuses.
pub fn follow(replica: &Server, primary: &Server) -> Result<(), ServerError> {
    let statements = format!(
        "set global read_only = on; \
         change master to master_host = '127.0.0.1', master_port = {}, master_user = 'root', \
         master_use_gtid = slave_pos, master_ssl = 0, master_connect_retry = 1; \
         start slave",
        primary.port()
    );
    query(replica, &statements).map(drop)
}

/// Waits until a replica has applied all that its primary has committed so far.
///
/// # Errors
/// [`ServerError`] with the replica's status, if it does not catch up.
pub fn catch_up(replica: &Server, primary: &Server) -> Result<(), ServerError> {
    let position = query(primary, "select @@gtid_binlog_pos")?;
    let wait = format!("select master_gtid_wait('{position}', 5)");
    wait_until("the replica has caught up", || {
        match query(replica, &wait)?.as_str() {
            "0" => Ok(true),
            _ => Err(ServerError::Program {
                program: "replication".to_owned(),
                output: status(replica)?,
            }),
        }
    })
}

/// Ends a server's replication, and lets it take writes.
///
/// # Errors
/// [`ServerError`], if the server refuses.
pub fn promote(replica: &Server) -> Result<(), ServerError> {
    let statements = "stop slave; reset slave all; set global read_only = off";
    query(replica, statements).map(drop)
}

/// Returns a replica's status, with one `name: value` in each line.
fn status(replica: &Server) -> Result<String, ServerError> {
    output_of(client(replica)?.args(["--vertical", "--execute", "show slave status"]))
}

/// Runs statements as `root`, and returns their rows without a header.
pub(super) fn query(server: &Server, sql: &str) -> Result<String, ServerError> {
    output_of(client(server)?.args(["--skip-column-names", "--execute", sql]))
}

fn client(server: &Server) -> Result<Command, ServerError> {
    let mut client = Command::new(find_mariadb("mariadb")?);
    client.args(["--no-defaults", "--batch", "--user=root", "--socket"]);
    client.arg(server.directory().join("socket"));
    client.stdin(Stdio::null());
    Ok(client)
}
