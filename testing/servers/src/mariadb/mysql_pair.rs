//! GTID replication between two MySQL servers.

use std::path::Path;

use super::replication::query;
use super::{DATA, start};
use crate::pair::{Pair, wait_until};
use crate::server::{Server, ServerError};

/// A primary and its read-only replica. A killed primary rejoins as a clone of its successor.
pub struct MysqlPair {
    /// The primary, then the replica.
    servers: [Server; 2],
}

impl MysqlPair {
    /// Starts both servers. `program` is the value of [`super::MYSQL_PROGRAM`].
    ///
    /// # Errors
    /// [`ServerError`], if MySQL does not start.
    pub fn start(program: &Path) -> Result<MysqlPair, ServerError> {
        let programs = program.parent().unwrap_or(program);
        let plugins = ["lib/mysql/plugin", "lib/plugin"].map(|it| programs.with_file_name(it));
        let plugins = plugins.iter().find(|it| it.is_dir());
        let plugins = plugins.map(|it| format!("--plugin-dir={}", it.display()));
        let start_one = |id| {
            let mut flags = vec![
                id,
                "--gtid-mode=ON",
                "--enforce-gtid-consistency",
                // A restarted former primary must accept no writes.
                "--super-read-only",
                "--innodb-redo-log-capacity=8M",
                "--plugin-load=mysql_clone.so;semisync_source.so",
            ];
            flags.extend(plugins.as_deref());
            start(&flags, &[])
        };
        let pair = MysqlPair {
            servers: [start_one("--server-id=1")?, start_one("--server-id=2")?],
        };
        query(&pair.servers[0], "set global read_only = off")?;
        pair.follow()?;
        Ok(pair)
    }

    fn follow(&self) -> Result<(), ServerError> {
        let [primary, replica] = &self.servers;
        let statements = format!(
            "change replication source to source_host = '127.0.0.1', source_port = {}, \
             source_user = 'root', source_auto_position = 1, source_connect_retry = 1; \
             start replica",
            primary.port()
        );
        query(replica, &statements)?;
        self.catch_up()
    }

    fn catch_up(&self) -> Result<(), ServerError> {
        let [primary, replica] = &self.servers;
        let executed = query(primary, "select @@global.gtid_executed")?;
        let wait = format!("select wait_for_executed_gtid_set('{executed}', 5)");
        wait_until("the replica has caught up", || {
            Ok(query(replica, &wait)? == "0")
        })
    }

    fn promote(&self) -> Result<(), ServerError> {
        let statements = "stop replica; reset replica all; set global read_only = off";
        query(&self.servers[1], statements).map(drop)
    }
}

impl Pair for MysqlPair {
    fn servers(&self) -> [&Server; 2] {
        self.servers.each_ref()
    }

    fn cut_replication(&mut self) -> Result<(), ServerError> {
        self.catch_up()?;
        query(&self.servers[1], "stop replica").map(drop)
    }

    fn switch_over(&mut self) -> Result<(), ServerError> {
        query(&self.servers[0], "set global super_read_only = on")?;
        self.catch_up()?;
        self.promote()
    }

    fn kill_primary(&mut self) -> Result<(), ServerError> {
        self.servers[0].crash();
        self.promote()
    }

    fn rejoin(&mut self) -> Result<(), ServerError> {
        self.servers.swap(0, 1);
        let [primary, replica] = &mut self.servers;
        if replica.pid().is_none() {
            // MySQL cannot undo the transactions that the new primary has not received.
            let data = replica.directory().join(DATA);
            std::fs::remove_dir_all(&data)?;
            query(
                primary,
                &format!("clone local data directory '{}'", data.display()),
            )?;
            replica.run()?;
        }
        self.follow()
    }
}
