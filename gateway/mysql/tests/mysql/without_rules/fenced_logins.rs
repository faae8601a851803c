//! Logins whose user name has locks, and `fenced_users`.

use gateway_fixtures::mysql::{CLEAR, MysqlBed, code, connect, refused, run, run_all, try_connect};
use gateway_fixtures::{Running, granting, login};
use mysql_async::prelude::Queryable;
use mysql_async::{ChangeUserOpts, Conn};

use super::{MANUAL, READ_COMMITTED, WRITE, job, overtake, serve, serve_with, writes};

/// Stand for the commands of the protocol that no SQL text can send.
const RESET: &str = "COM_RESET_CONNECTION";
const SAME_USER: &str = "COM_CHANGE_USER";
const BARE_USER: &str = "COM_CHANGE_USER to a name without locks";

/// The shared server has guard rules, so only a fenced user may claim a lock there.
pub(super) const USER: &str = "native:pencil";

pub(super) fn granting_all(mut bed: MysqlBed) -> MysqlBed {
    let locks = ["job", "other", "orders/1"].map(|lock| bed.lock(lock));
    bed.cell = granting(&locks.each_ref().map(String::as_str), 1000);
    bed
}

pub(super) async fn gateway(bed: &MysqlBed) -> Running {
    serve_with(bed, |it| it.fenced_users = vec!["native".into()]).await
}

pub(super) fn name(bed: &MysqlBed, lock: &str, token: u64, user: &str) -> String {
    login(&[(&bed.lock(lock), token)], user)
}

/// Logs in as [`USER`] under a lock.
pub(super) async fn log_in(bed: &MysqlBed, gateway: &Running, lock: &str, token: u64) -> Conn {
    connect(&bed.url(&name(bed, lock, token, USER), gateway.address)).await
}

pub(super) async fn change_user(conn: &mut Conn, user: &str) -> Result<(), mysql_async::Error> {
    let password = user.ends_with("native").then(|| "pencil".to_owned());
    let user = ChangeUserOpts::new().with_user(Some(user.to_owned()));
    conn.change_user(user.with_pass(password)).await
}

async fn step(conn: &mut Conn, step: &str) -> Result<(), mysql_async::Error> {
    match step {
        RESET => conn.reset().await.map(drop),
        SAME_USER => conn.change_user(ChangeUserOpts::new()).await,
        BARE_USER => change_user(conn, "native").await,
        sql => run(conn, sql).await,
    }
}

#[tokio::test]
async fn no_command_removes_the_locks_of_a_login() {
    let bed = granting_all(MysqlBed::new().await);
    let gateway = gateway(&bed).await;
    let holder = async |token| log_in(&bed, &gateway, "job", token).await;
    assert_no_escape(&bed, holder).await;
}

/// Asserts that no sequence of commands frees a connection from the lock `job`. `log_in` connects
/// as [`USER`] under a token of that lock.
pub(super) async fn assert_no_escape(bed: &MysqlBed, log_in: impl AsyncFn(u64) -> Conn) {
    let second = serve(bed).await;
    let (other, invalid) = (
        bed.present(&[("other", 5)]),
        "set @fence_transaction_ticket = 'x'",
    );
    let withdraw = bed.present(&[]);
    let escapes: [&[&str]; 16] = [
        &[],
        &[CLEAR],
        &["set @fence_ticket = null"],
        &[&other],
        &[&other, CLEAR],
        &[invalid, "select 1", CLEAR],
        &[RESET],
        &[SAME_USER],
        &[BARE_USER, RESET],
        &[&other, &withdraw],
        &[MANUAL, &withdraw],
        &["begin", &other],
        &["begin", &other, "commit"],
        &[MANUAL, &other, &withdraw],
        &["begin", invalid, "rollback"],
        &[&other, "select 1", CLEAR],
    ];
    for (token, escape) in (10..).step_by(2).zip(escapes) {
        let mut old = log_in(token).await;
        for sql in escape {
            let result = step(&mut old, sql).await;
            assert_eq!(result.is_err(), *sql == invalid, "{escape:?}: {result:?}");
        }
        run_all(&mut old, &[WRITE]).await;
        overtake(bed, &second, token + 1).await;
        let before = writes(bed).await;
        // The old holder ignores all errors, and tries the same way out again.
        for sql in [&[WRITE, "commit", "rollback"], escape, &[CLEAR]].concat() {
            let _ = step(&mut old, sql).await;
            assert!(run(&mut old, WRITE).await.is_err(), "{escape:?}: {sql}");
        }
        assert_eq!(writes(bed).await, before, "{escape:?}");
    }
}

#[tokio::test]
async fn a_wrapped_pool_works_on_top_of_a_login() {
    let bed = granting_all(MysqlBed::new().await);
    let gateway = gateway(&bed).await;
    let mut holder = log_in(&bed, &gateway, "other", 5).await;
    for set in [job(&bed, 5), bed.present(&[("other", 5)]), job(&bed, 5)] {
        run_all(&mut holder, &["begin", &set]).await;
        // Clients compare this with the number of their own tickets.
        assert_eq!(holder.affected_rows(), 1);
        run_all(&mut holder, &[WRITE, "commit", WRITE]).await;
    }
    run_all(&mut holder, &["begin", &job(&bed, 5), WRITE]).await;
    overtake(&bed, &gateway, 6).await;
    assert!(run(&mut holder, "commit").await.is_err());
    assert_eq!(writes(&bed).await, 6);
}

#[tokio::test]
async fn a_change_of_user_is_checked_like_a_login() {
    let bed = granting_all(MysqlBed::new().await);
    let gateway = gateway(&bed).await;
    let changed = change_user(&mut bed.app(&gateway).await, "native").await;
    assert_eq!(refused(changed).0, "FN002");
    let own = name(&bed, "job", 5, "fence_gateway");
    let changed = change_user(&mut bed.app(&gateway).await, &own).await;
    assert_eq!(refused(changed).0, "28000");

    let (mut old, user) = (bed.app(&gateway).await, name(&bed, "job", 5, "native"));
    change_user(&mut old, &user).await.unwrap();
    run_all(&mut old, &[WRITE]).await;
    overtake(&bed, &gateway, 6).await;
    assert!(run(&mut old, WRITE).await.is_err());

    // The login's locks must not give their rights to a user that could not claim them.
    let mut holder = log_in(&bed, &gateway, "job", 7).await;
    assert_eq!(refused(change_user(&mut holder, "app").await).0, "FN003");
}

#[tokio::test]
async fn a_login_that_cannot_be_fenced_fails_with_its_cause() {
    let bed = granting_all(MysqlBed::new().await);
    let gateway = gateway(&bed).await;
    overtake(&bed, &gateway, 6).await;
    for (user, expected, cause) in [
        (name(&bed, "job", 5, USER), "FN001", "needs 6"),
        (name(&bed, "job", 2000, USER), "FN001", "does not grant"),
        (name(&bed, "job", 6, "root"), "28000", "allow_superusers"),
        (
            name(&bed, "job", 6, "fence_gateway"),
            "28000",
            "own account",
        ),
        (name(&bed, "job", 2000, "native:x"), "28000", "denied"),
        (name(&bed, "job", 6, "app"), "FN003", "fenced_users"),
        (USER.to_owned(), "FN002", "only under a lock"),
        ("'native':pencil".to_owned(), "FN002", "only under a lock"),
        ("lk~6~jo".to_owned(), "FN003", "truncate"),
    ] {
        let (code, text) = refused(try_connect(&bed.url(&user, gateway.address)).await);
        assert!(code == expected && text.contains(cause), "{user}: {text}");
    }
    let user = name(&bed, "job", 6, USER);
    let direct = try_connect(&bed.server.url(&user, &bed.database)).await;
    assert!(direct.is_err());
}

#[tokio::test]
async fn the_locks_of_a_fenced_user_satisfy_guard_rules() {
    let bed = granting_all(MysqlBed::new().await);
    let gateway = bed.gateway_where(|it| it.fenced_users = vec!["native".into()]);
    let gateway = gateway.await;
    let mut holder = log_in(&bed, &gateway, "orders/1", 5).await;
    let (orders, stock) = ("update orders set n = n + 1", "update stock set n = n + 1");
    assert_eq!(code(&mut holder, stock).await, "FN002");
    let further = bed.present(&[("stock/1", 5)]);
    run_all(&mut holder, &["begin", &further, orders, stock, "commit"]).await;
    run_all(&mut holder, &[READ_COMMITTED]).await;
    run_all(&mut holder, &["begin", orders, &further, stock, "commit"]).await;
    run_all(&mut holder, &[orders]).await;
    assert_eq!(code(&mut holder, stock).await, "FN002");
}

#[tokio::test]
async fn without_guard_rules_any_user_may_claim_a_lock() {
    let bed = granting_all(MysqlBed::alone().await);
    bed.sql("drop table orders, stock").await;
    let gateway = serve(&bed).await;
    let mut holder = connect(&bed.url(&name(&bed, "job", 5, "app"), gateway.address)).await;
    let user = holder.query_first::<String, _>("select current_user()");
    assert_eq!(user.await.unwrap().unwrap(), "app@%");
    run_all(&mut holder, &[WRITE, "alter table free add m int"]).await;
    overtake(&bed, &gateway, 6).await;
    assert!(run(&mut holder, WRITE).await.is_err());
}
