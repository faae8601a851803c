//! Streaming replication between two PostgreSQL servers, with failovers by `pg_promote()`.

use std::fs;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use super::{DATA, Options, programs, replica, start};
use crate::pair::{Pair, wait_until};
use crate::server::{Server, ServerError, output_of, succeed};

/// The settings that `pg_rewind` needs. It copies all retained WAL, so little is kept.
pub(super) const REWINDABLE: [(&str, &str); 4] = [
    ("wal_log_hints", "on"),
    ("wal_keep_size", "16MB"),
    ("min_wal_size", "2MB"),
    ("shared_buffers", "16MB"),
];

/// A primary and its standby. A former primary rejoins through `pg_rewind`.
pub struct StreamingPair {
    // The paused WAL sender, if any. It is dropped first, because a paused process delays its
    // server's shutdown.
    sender: Option<PausedSender>,
    /// The primary, then the standby.
    servers: [Server; 2],
}

impl StreamingPair {
    /// Starts both servers.
    ///
    /// # Errors
    /// [`ServerError`], if PostgreSQL is not installed or does not start.
    pub fn start() -> Result<StreamingPair, ServerError> {
        let settings = REWINDABLE.map(|(name, value)| format!("{name} = {value}"));
        let primary = start(&Options {
            settings: settings.to_vec(),
            // Use small WAL segments, because each promotion copies one.
            initdb: vec!["--wal-segsize=1"],
            ..Options::default()
        })?;
        let standby = replica(&primary)?;
        Ok(StreamingPair {
            sender: None,
            servers: [primary, standby],
        })
    }
}

impl Pair for StreamingPair {
    fn servers(&self) -> [&Server; 2] {
        self.servers.each_ref()
    }

    fn cut_replication(&mut self) -> Result<(), ServerError> {
        self.sender = Some(PausedSender::of(&self.servers[0])?);
        Ok(())
    }

    fn switch_over(&mut self) -> Result<(), ServerError> {
        // A clean shutdown sends all WAL to the standby.
        self.servers[0].stop();
        promote(&self.servers[1])
    }

    fn kill_primary(&mut self) -> Result<(), ServerError> {
        kill(&self.servers[0])?;
        self.sender = None;
        self.servers[0].crash();
        promote(&self.servers[1])
    }

    fn rejoin(&mut self) -> Result<(), ServerError> {
        self.servers.swap(0, 1);
        let [primary, standby] = &mut self.servers;
        // Before PostgreSQL 16, `pg_rewind` sees the new timeline only after a checkpoint.
        query(primary, "checkpoint")?;
        let source = format!("host=127.0.0.1 port={} user=postgres", primary.port());
        let mut rewind = standby.command(&programs()?.join("pg_rewind"));
        rewind.args(["--target-pgdata", DATA, "--source-server", &source]);
        succeed(rewind.args(["--write-recovery-conf", "--no-sync"]))?;
        standby.run()?;
        catch_up(primary)
    }
}

/// Promotes a standby, and waits until it takes writes.
///
/// # Errors
/// [`ServerError`], if the server is no standby or stays one.
pub fn promote(standby: &Server) -> Result<(), ServerError> {
    query(standby, "select pg_promote()")?;
    let is_primary = || Ok(query(standby, "select pg_is_in_recovery()")? == "f");
    wait_until("the standby is promoted", is_primary)
}

/// Waits until a streaming standby has replayed all that the primary has written so far.
pub(super) fn catch_up(primary: &Server) -> Result<(), ServerError> {
    let written = query(primary, "select pg_current_wal_flush_lsn()")?;
    let replayed = format!("select count(*) {STANDBY} and replay_lsn >= '{written}'");
    wait_until("the standby has caught up", || {
        Ok(query(primary, &replayed)? == "1")
    })
}

/// The part of a query that selects a primary's streaming standby.
const STANDBY: &str = "from pg_stat_replication where state = 'streaming'";

/// The stopped process that sends a primary's WAL. Dropping this resumes it.
pub(super) struct PausedSender(Pid);

impl PausedSender {
    /// Pauses the primary's WAL sender once the standby has caught up.
    pub(super) fn of(primary: &Server) -> Result<PausedSender, ServerError> {
        catch_up(primary)?;
        let sender = pid(&query(primary, &format!("select pid {STANDBY}"))?)?;
        kill_process(sender, Signal::STOP).map_err(std::io::Error::from)?;
        Ok(PausedSender(sender))
    }
}

impl Drop for PausedSender {
    fn drop(&mut self) {
        // Ignore a failure to resume the WAL sender, which is usually dead by now.
        let _ = kill_process(self.0, Signal::CONT);
    }
}

/// Kills the postmaster and all its children, so that none of them tells a client or the standby.
pub(super) fn kill(server: &Server) -> Result<(), ServerError> {
    let lock_file = fs::read_to_string(server.directory().join(DATA).join("postmaster.pid"))?;
    let number = lock_file.lines().next().unwrap_or_default();
    let postmaster = pid(number)?;
    // Pause the postmaster first, so that it cannot replace its killed children.
    kill_process(postmaster, Signal::STOP).map_err(std::io::Error::from)?;
    let children = fs::read_to_string(format!("/proc/{number}/task/{number}/children"));
    let children = children.unwrap_or_default();
    for process in children.split_whitespace().flat_map(pid) {
        // A child may have exited by itself.
        let _ = kill_process(process, Signal::KILL);
    }
    Ok(kill_process(postmaster, Signal::KILL).map_err(std::io::Error::from)?)
}

fn pid(text: &str) -> Result<Pid, ServerError> {
    let number = text.parse::<i32>().ok().filter(|number| *number > 1);
    number
        .and_then(Pid::from_raw)
        .ok_or_else(|| ServerError::Program {
            program: "PostgreSQL".to_owned(),
            output: format!("{text:?} is not a process ID"),
        })
}

/// Runs a statement as the superuser, and returns its rows without a header.
fn query(server: &Server, sql: &str) -> Result<String, ServerError> {
    let mut psql = Command::new(programs()?.join("psql"));
    psql.args(["--no-psqlrc", "--no-align", "--tuples-only"]);
    output_of(psql.args(["--command", sql, &server.url("postgres", "postgres")]))
}
