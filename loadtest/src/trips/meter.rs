//! Reads a database's syncs and statements at each round trip, on a connection of its own.

use std::mem::replace;

use crate::upstream::database;
use mysql_async::prelude::Queryable as _;

use super::{Database, text};

/// PostgreSQL publishes its count of syncs up to ten seconds late, so a trip counts as one sync if
/// this position has moved.
const POSTGRES_FLUSHED: &str = "select pg_current_wal_flush_lsn()::text";

/// The `Com_` counters include the statements in triggers and procedures. Those of prepared
/// statements would count each execution a second time.
const MARIADB_STATUS: &str = "show global status where variable_name in \
                              ('Innodb_data_fsyncs', 'Innodb_lsn_flushed') or (value > '0' and \
                              variable_name like 'Com|_%' escape '|' and \
                              variable_name not like 'Com_stmt%')";

/// These settings make periodic flushes of the log rare. No transaction waits for such a flush, but
/// it would be counted. Commits are synced as before.
const POSTGRES_SETUP: [&str; 2] = [
    "alter system set wal_writer_delay = '10s'",
    "select pg_reload_conf()",
];
const MARIADB_SETUP: &str = "set global innodb_flush_log_at_timeout = 10";

/// The work of a database between two readings, as far as it is known.
#[derive(Clone, Copy, Default)]
pub(super) struct Work {
    pub(super) syncs: Option<u64>,
    pub(super) statements: Option<u64>,
}

/// An administrator's connection, with its last reading.
pub(super) enum Meter {
    Postgres(tokio_postgres::Client, String),
    Mariadb(mysql_async::Conn, Vec<(String, u64)>),
    Absent,
}

impl Meter {
    pub(super) async fn connect(kind: Database, url: &str) -> Result<Meter, String> {
        Ok(match kind {
            Database::Postgres => {
                let client = database::connect(url, None).await?;
                for statement in POSTGRES_SETUP {
                    database::run(&client, statement).await?;
                }
                Meter::Postgres(client, String::new())
            }
            Database::Mariadb => {
                let mut connection = mysql_async::Conn::from_url(url).await.map_err(text)?;
                connection.query_drop(MARIADB_SETUP).await.map_err(text)?;
                Meter::Mariadb(connection, Vec::new())
            }
            Database::Redis | Database::RedisData => Meter::Absent,
        })
    }

    /// Returns the database's work since the last call.
    pub(super) async fn read(&mut self) -> Result<Work, String> {
        let mut work = Work::default();
        match self {
            Meter::Postgres(client, flushed) => {
                let row = client.query_one(POSTGRES_FLUSHED, &[]).await;
                let before = replace(flushed, row.map_err(text)?.get(0));
                work.syncs = Some(u64::from(before != *flushed));
            }
            Meter::Mariadb(connection, status) => {
                let rows = connection.query(MARIADB_STATUS).await;
                let before = replace(status, rows.map_err(text)?);
                let rise = |prefix| sum(status, prefix).saturating_sub(sum(&before, prefix));
                // In /dev/shm, InnoDB maps its log into memory and flushes it without fsync.
                let syncs = rise("Innodb_data_fsyncs").max(rise("Innodb_lsn_flushed").min(1));
                work.syncs = Some(syncs);
                // The reading is a statement too.
                work.statements = Some(rise("Com_").saturating_sub(1));
            }
            Meter::Absent => {}
        }
        Ok(work)
    }
}

fn sum(status: &[(String, u64)], prefix: &str) -> u64 {
    let counters = status.iter().filter(|(name, _)| name.starts_with(prefix));
    counters.map(|(_, count)| count).sum()
}
