//! The server connection of a holder that has a successor, and of one that has none.

use gateway_fixtures::mysql::{
    CLEAR, MysqlBed, number, refused, run, run_all, try_connect_with_tickets,
};
use mysql_async::ChangeUserOpts;
use mysql_async::prelude::Queryable;

use super::fenced_logins::{USER, gateway, granting_all, log_in};
use super::{WRITE, job, overtake, serve, writes};

const TAKE: &str = "do get_lock(database(), 0)";
const IS_FREE: &str = "select is_free_lock(database())";

/// MariaDB reads this as the hash of the password that the shared account has anyway.
const SET_PASSWORD: &str = "set password = '*7614BE58636C810A9D8970A50B3B2A78450413E4'";

#[tokio::test]
async fn a_superseded_login_loses_its_server_connection_and_gets_refusals() {
    let bed = granting_all(MysqlBed::new().await);
    let (gateway, mut admin) = (gateway(&bed).await, bed.admin().await);
    let (same, other) = (job(&bed, 10), bed.present(&[("other", 5)]));
    let pauses: [&[&str]; 5] = [
        &["begin", &same, WRITE],
        &[],
        &["begin", WRITE],
        &["begin", &other, WRITE],
        &["lock tables free write"],
    ];
    for (token, pause) in (10..).step_by(2).zip(pauses) {
        let mut old = log_in(&bed, &gateway, "job", token).await;
        run_all(&mut old, &[&[TAKE], pause].concat()).await;
        overtake(&bed, &gateway, token + 1).await;
        let id = old.id();
        let alive = format!("select count(*) from information_schema.processlist where id = {id}");
        assert_eq!(number(&mut admin, &alive).await, 0, "{pause:?}");
        assert_eq!(number(&mut admin, IS_FREE).await, 1, "{pause:?}");
        run_all(&mut old, &["rollback"]).await;
        for sql in [
            SET_PASSWORD,
            "select 1",
            "commit",
            "rollback; commit",
            &other,
            WRITE,
        ] {
            let (code, text) = refused(run(&mut old, sql).await);
            assert!(code == "FN001" && text.contains("log in"), "{sql}: {text}");
        }
        assert!(old.ping().await.is_err() && old.reset().await.is_err());
    }
    assert_eq!(writes(&bed).await, 0);
}

#[tokio::test]
async fn a_login_stays_bound_after_the_loss_of_another_lock() {
    let bed = granting_all(MysqlBed::new().await);
    let (gateway, mut admin) = (gateway(&bed).await, bed.admin().await);
    let mut old = log_in(&bed, &gateway, "other", 5).await;
    run_all(&mut old, &[TAKE, "begin", &job(&bed, 5), WRITE]).await;
    overtake(&bed, &gateway, 6).await;
    run_all(&mut old, &["do 1"]).await;
    assert_eq!(number(&mut admin, IS_FREE).await, 0);
    let successor = bed.present(&[("other", 6)]);
    run_all(&mut bed.app(&gateway).await, &[&successor]).await;
    assert_eq!(number(&mut admin, IS_FREE).await, 1);
}

#[tokio::test]
async fn a_stale_start_up_ticket_keeps_no_named_lock_and_changes_no_password() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let (url, own) = (bed.url(USER, gateway.address), bed.tickets(&[("job", 5)]));
    let mut old = try_connect_with_tickets(&url, &own).await.unwrap();
    run_all(&mut old, &[TAKE, "begin", &job(&bed, 5), WRITE]).await;
    let mut new = bed.app(&gateway).await;
    run_all(&mut new, &[&job(&bed, 6)]).await;
    assert_eq!(number(&mut new, "select get_lock(database(), 30)").await, 1);
    for sql in [
        "commit",
        SET_PASSWORD,
        "set @@global.max_error_count = 1",
        "select 1 into outfile 'late'",
    ] {
        assert_eq!(refused(run(&mut old, sql).await).0, "FN001", "{sql}");
    }
}

#[tokio::test]
async fn a_pools_reset_needs_no_admission_of_the_login() {
    let bed = granting_all(MysqlBed::new().await);
    let (gateway, mut admin) = (gateway(&bed).await, bed.admin().await);
    let mut holder = log_in(&bed, &gateway, "job", 5).await;
    // Each admission, which may need the lock service, would change this number.
    let admission = format!(
        "select number from fence.session where connection = {}",
        holder.id()
    );
    let before = number(&mut admin, &admission).await;
    holder.reset().await.unwrap();
    holder.change_user(ChangeUserOpts::new()).await.unwrap();
    run_all(&mut holder, &["begin", &job(&bed, 5), WRITE, "commit"]).await;
    run_all(&mut holder, &["begin", &job(&bed, 5), WRITE]).await;
    holder.reset().await.unwrap();
    run_all(&mut holder, &[CLEAR, WRITE]).await;
    assert_eq!(number(&mut admin, &admission).await, before);
    overtake(&bed, &gateway, 6).await;
    assert!(run(&mut holder, WRITE).await.is_err());
    assert_eq!(writes(&bed).await, 2);
}
