//! Backups and the restore of a tenant, with each database's own programs.

use std::process::Stdio;
use std::time::Duration;

use lockd_testbed::postgres;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::stage::{Stage, TENANT_ROWS};
use crate::chaos::failover::database::Database;
use crate::chaos::reason;

/// Timeout for a program, once it has all its input.
const PATIENCE: Duration = Duration::from_secs(60);

/// Starts a backup of all data. It stalls on its output until [`finish`] reads that.
pub(super) fn begin_backup(stage: &Stage) -> Result<Child, String> {
    match stage.database {
        Database::Postgres | Database::Patroni => start(stage, "pg_dump", ""),
        Database::Mariadb => {
            let flags = "--single-transaction --databases shop tenant_a tenant_b";
            start(stage, "mariadb-dump", flags)
        }
        Database::Redis | Database::RedisData => start(stage, "redis-cli", "--rdb -"),
    }
}

/// Waits for a program to succeed, and returns its output.
pub(super) async fn finish(program: Child) -> Result<String, String> {
    let output = timeout(PATIENCE, program.wait_with_output()).await;
    let output = output.map_err(reason)?.map_err(reason)?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}

/// A restore that has created the tenant's table, and waits for its rows.
pub(super) struct Restore {
    client: Child,
    rest: String,
}

impl Restore {
    /// Dumps a tenant, removes it, and restores it up to its rows.
    pub(super) async fn begin(stage: &mut Stage) -> Result<Restore, String> {
        let (dumping, client, rows_begin) = match stage.database {
            Database::Mariadb => (
                start(stage, "mariadb-dump", "--single-transaction tenant_b")?,
                start(stage, "mariadb", "tenant_b")?,
                "INSERT INTO",
            ),
            _ => (
                start(stage, "pg_dump", "--clean --schema tenant_b")?,
                start(stage, "psql", "--no-psqlrc --quiet --set ON_ERROR_STOP=1")?,
                "0\txxx",
            ),
        };
        let mut first = finish(dumping).await?;
        let rest = first.split_off(first.find(rows_begin).ok_or("the dump has no rows")?);
        let mut restore = Restore { client, rest };
        restore.send(&first).await;
        Ok(restore)
    }

    /// Completes the restore. Returns a description if it fails or loses rows.
    pub(super) async fn finish(mut self, stage: &mut Stage) -> Result<Option<String>, String> {
        let rest = std::mem::take(&mut self.rest);
        self.send(&rest).await;
        if let Err(error) = finish(self.client).await {
            return Ok(Some(format!("the restore failed: {error}")));
        }
        let rows = stage.admin.try_run("select count(*) from tenant_b.orders");
        let rows = rows.await?.concat();
        let lost = format!("the restored tenant has {rows} of {TENANT_ROWS} rows");
        Ok((rows != TENANT_ROWS.to_string()).then_some(lost))
    }

    async fn send(&mut self, text: &str) {
        if let Some(input) = &mut self.client.stdin {
            // If the client has exited or hangs, waiting for it reports that.
            let _ = timeout(PATIENCE, input.write_all(text.as_bytes())).await;
        }
    }
}

/// Starts one of the database's programs as the primary's administrator.
fn start(stage: &Stage, program: &str, flags: &str) -> Result<Child, String> {
    let port = stage.keeper.ports.primary;
    let (path, login) = match stage.database {
        Database::Postgres | Database::Patroni => (
            postgres::programs().map_err(reason)?.join(program),
            format!("--dbname {}", stage.database.administrator(port)),
        ),
        Database::Mariadb => (
            program.into(),
            format!("--no-defaults --skip-ssl --host 127.0.0.1 --port {port} --user root"),
        ),
        Database::Redis | Database::RedisData => (
            program.into(),
            format!("-h 127.0.0.1 -p {port} --user root --pass root --no-auth-warning"),
        ),
    };
    let mut command = Command::new(path);
    command.args(login.split(' ').chain(flags.split_whitespace()));
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn();
    child.map_err(|error| format!("cannot start {program}: {error}"))
}
