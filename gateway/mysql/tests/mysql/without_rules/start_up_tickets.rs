//! Tickets in the connection attribute `fence_ticket`, which bind a connection like a login.

use gateway_fixtures::mysql::{MysqlBed, code, number, refused, run_all, try_connect_with_tickets};
use gateway_fixtures::tests;

use super::fenced_logins::{USER, assert_no_escape, change_user, gateway};
use super::{WRITE, overtake, serve, writes};

#[tokio::test]
async fn a_successor_ends_an_idle_holder_without_any_rule_or_key() {
    let bed = MysqlBed::new().await;
    let (first, second) = (serve(&bed).await, serve(&bed).await);
    let mut old = bed.holder(first.address, &[("job", 5)]).await;
    let named_lock = "select get_lock(database(), 0)";
    let inner = bed.present(&[("inner", 3)]);
    run_all(&mut old, &[WRITE, &inner, WRITE, named_lock]).await;

    let mut new = bed.holder(second.address, &[("job", 6)]).await;
    let id = old.id();
    let alive = format!("select count(*) from information_schema.processlist where id = {id}");
    assert_eq!(number(&mut bed.admin().await, &alive).await, 0);
    assert_eq!(number(&mut new, named_lock).await, 1);
    for _ in 0..2 {
        assert_eq!(code(&mut old, WRITE).await, "FN001");
        run_all(&mut old, &["rollback"]).await;
    }
    let again = bed.try_holder(first.address, &[("job", 5)]).await;
    assert_eq!(refused(again).0, "FN001");
    run_all(&mut new, &[WRITE]).await;
    assert_eq!(writes(&bed).await, 3);
}

tests!(Mysql => gateway_fixtures::scenarios::start_up_tickets:
    only_a_successor_of_its_own_lock_ends_a_holder, the_key_fence_connections_has_no_effect);

#[tokio::test]
async fn no_command_removes_a_start_up_ticket() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let url = bed.url(USER, gateway.address);
    let log_in = async |token| {
        let ticket = bed.tickets(&[("job", token)]);
        try_connect_with_tickets(&url, &ticket).await.unwrap()
    };
    assert_no_escape(&bed, log_in).await;
}

#[tokio::test]
async fn a_start_up_ticket_still_binds_after_a_change_to_another_user() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let mut old = bed.holder(gateway.address, &[("job", 5)]).await;
    change_user(&mut old, "native").await.unwrap();
    run_all(&mut old, &[WRITE]).await;
    overtake(&bed, &gateway, 6).await;
    assert_eq!(code(&mut old, WRITE).await, "FN001");
    assert_eq!(writes(&bed).await, 1);
}

#[tokio::test]
async fn a_start_up_ticket_needs_a_signature_and_does_not_satisfy_fenced_users() {
    let bed = MysqlBed::new().await;
    let (gateway, ticket) = (gateway(&bed).await, bed.tickets(&[("job", 5)]));
    let connect = async |user, ticket: &str| {
        try_connect_with_tickets(&bed.url(user, gateway.address), ticket).await
    };
    assert_eq!(refused(connect("app", "lk1.nonsense").await).0, "FN003");
    assert_eq!(refused(connect("app", "").await).0, "FN005");
    assert_eq!(refused(connect(USER, &ticket).await).0, "FN002");
    let mut holder = connect("app", &ticket).await.unwrap();
    assert_eq!(refused(change_user(&mut holder, "native").await).0, "FN002");
}
