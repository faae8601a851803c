//! Fenced logins while a dump holds the server's global read lock.

use gateway_fixtures::mysql::{MysqlBed, is_mysql, number, refused, run, run_all, try_connect};
use gateway_fixtures::{Running, until};
use gateway_mysql::limits::MYSQL_READ_LOCK_WAIT;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error};

use super::fenced_logins::{USER, gateway, granting_all, name};
use super::{WRITE, writes};

const LOCK: &str = "flush tables with read lock";
const UNLOCK: &str = "unlock tables";
const SNAPSHOT: [&str; 3] = [
    "start transaction with consistent snapshot",
    "select * from free",
    "commit",
];

/// A private server at which a fenced user may take the read lock, behind two gateways.
struct Dumps {
    bed: MysqlBed,
    gateways: [Running; 2],
}

impl Dumps {
    async fn new() -> Dumps {
        let bed = granting_all(MysqlBed::alone().await);
        let rights = match is_mysql() {
            true => "grant reload, backup_admin on *.* to native",
            false => "grant reload on *.* to native",
        };
        bed.sql(rights).await;
        let gateways = [gateway(&bed).await, gateway(&bed).await];
        Dumps { bed, gateways }
    }

    async fn log_in(&self, lock: &str) -> Result<Conn, Error> {
        self.log_in_at(0, lock).await
    }

    async fn log_in_at(&self, gateway: usize, lock: &str) -> Result<Conn, Error> {
        let user = name(&self.bed, lock, 5, USER);
        try_connect(&self.bed.url(&user, self.gateways[gateway].address)).await
    }

    async fn expect_refusal(&self) {
        let logins = tokio::join!(self.log_in_at(0, "job"), self.log_in_at(1, "job"));
        for (code, text) in [refused(logins.0), refused(logins.1)] {
            let is_explained = text.contains("read lock") && text.contains("--login");
            assert!(code == "FN004" && is_explained, "{text}");
        }
    }
}

#[tokio::test]
async fn a_login_behind_its_own_jobs_read_lock_is_refused_by_every_gateway() {
    let dumps = Dumps::new().await;
    let mut dump = dumps.log_in("job").await.unwrap();
    run_all(&mut dump, &[&[LOCK][..], &SNAPSHOT].concat()).await;
    dumps.expect_refusal().await;
    run_all(&mut dump, &[&SNAPSHOT[..], &[UNLOCK]].concat()).await;

    dump.exec_drop(LOCK, ()).await.unwrap();
    dumps.expect_refusal().await;
    run_all(&mut dump, &[UNLOCK]).await;

    // The other backup locks let registrations through.
    let (weaker, end): (&[&str], _) = match is_mysql() {
        true => (&["lock instance for backup"], "unlock instance"),
        false => (
            &["backup stage start", "backup stage block_ddl"],
            "backup stage end",
        ),
    };
    run_all(&mut dump, weaker).await;
    run_all(&mut dumps.log_in("job").await.unwrap(), &SNAPSHOT).await;
    if !is_mysql() {
        run_all(&mut dump, &["backup stage block_commit"]).await;
        dumps.expect_refusal().await;
    }
    run_all(&mut dump, &[end]).await;
    run_all(&mut dumps.log_in("job").await.unwrap(), &[WRITE]).await;
    assert_eq!(writes(&dumps.bed).await, 1);
}

#[tokio::test]
async fn a_login_waits_for_the_read_lock_of_another_job() {
    let dumps = Dumps::new().await;
    let log_in = async |lock| dumps.log_in(lock).await.unwrap();
    // None of these connections of the job holds the lock any more.
    let (mut unlocked, mut reset) = (log_in("job").await, log_in("job").await);
    let (mut closed, mut failed) = (log_in("job").await, log_in("job").await);
    run_all(&mut unlocked, &[LOCK, UNLOCK]).await;
    run_all(&mut reset, &[LOCK]).await;
    reset.reset().await.unwrap();
    run_all(&mut closed, &[LOCK]).await;
    closed.disconnect().await.unwrap();
    assert!(run(&mut failed, "flush tables with no lock").await.is_err());
    let mut unlocked_otherwise = Vec::new();
    for (text, succeeds) in [
        ("/*!40000 UNLOCK TABLES */", true),
        ("unlock tables; select * from missing", false),
    ] {
        let mut conn = log_in("job").await;
        run_all(&mut conn, &[LOCK]).await;
        let answers = conn.query_iter(text).await.unwrap();
        assert_eq!(answers.drop_result().await.is_ok(), succeeds, "{text}");
        unlocked_otherwise.push(conn);
    }

    let mut other = log_in("other").await;
    run_all(&mut other, &[LOCK]).await;
    let backup = async {
        tokio::time::sleep(MYSQL_READ_LOCK_WAIT * 3 / 2).await;
        run_all(&mut other, &[UNLOCK]).await;
    };
    let (mut here, elsewhere, ()) = tokio::join!(log_in("job"), dumps.log_in_at(1, "job"), backup);
    run_all(&mut here, &[WRITE]).await;
    run_all(&mut elsewhere.unwrap(), &[WRITE]).await;
}

#[tokio::test]
async fn the_read_locks_of_one_login_share_one_connection_until_they_end() {
    const OWN: &str =
        "select count(*) from information_schema.processlist where user = 'fence_gateway'";
    let dumps = Dumps::new().await;
    let (mut admin, mut dump) = (dumps.bed.admin().await, dumps.log_in("job").await.unwrap());
    let grant = format!("5 {}", dumps.bed.lock("job"));
    let marker =
        format!("select coalesce(is_used_lock(concat('lockd:', sha2('{grant}', 224))), 0)");
    let (before, mut last) = (number(&mut admin, OWN).await, 0);
    for _ in 0..10 {
        run_all(&mut dump, &[LOCK]).await;
        until(async || number(&mut admin, &marker).await != 0).await;
        last = number(&mut admin, &marker).await;
        run_all(&mut dump, &[UNLOCK, LOCK, UNLOCK, LOCK, UNLOCK]).await;
        // The server may still list a connection that the gateway has closed.
        assert!(number(&mut admin, OWN).await <= before + 2);
        until(async || number(&mut admin, &marker).await == 0).await;
    }
    let is_open = format!("{OWN} and id = {last}");
    until(async || number(&mut admin, &is_open).await == 0).await;
}
