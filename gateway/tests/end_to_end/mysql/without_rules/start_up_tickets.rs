//! Tickets in the connection attribute `fence_ticket`, which bind a connection like a login.

use gateway::config::Config;
use mysql_async::ChangeUserOpts;

use super::fenced_logins::{USER, assert_no_escape, gateway};
use super::{WRITE, job, serve, until_gone, writes};
use crate::common::mysql::{
    MysqlBed, code, number, refused, run, run_all, try_connect_with_tickets,
};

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

#[tokio::test]
async fn a_holder_survives_its_own_token_and_the_successors_of_other_locks() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let mut holder = bed.holder(gateway.address, &[("job", 5)]).await;
    run_all(
        &mut holder,
        &["begin", &bed.present(&[("other", 5)]), WRITE, "commit"],
    )
    .await;
    for tickets in [("job", 5), ("other", 6)] {
        bed.holder(gateway.address, &[tickets]).await;
        run_all(&mut holder, &[WRITE]).await;
    }
    assert_eq!(writes(&bed).await, 3);
}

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
    let native = ChangeUserOpts::new().with_user(Some("native".into()));
    old.change_user(native.with_pass(Some("pencil".into())))
        .await
        .unwrap();
    run_all(&mut old, &[WRITE]).await;
    run_all(&mut bed.app(&gateway).await, &[&job(&bed, 6)]).await;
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
    let listed = ChangeUserOpts::new().with_user(Some("native".into()));
    let changed = holder.change_user(listed.with_pass(Some("pencil".into())));
    assert_eq!(refused(changed.await).0, "FN002");
}

#[tokio::test]
async fn fence_connections_is_accepted_and_has_no_effect() {
    let bed = MysqlBed::new().await;
    for (token, value) in [(10, true), (20, false)] {
        let section = format!("[mysql]\nfence_connections = {value}\n");
        let text = bed.config_text().replace("[mysql]\n", &section);
        let parsed = Config::parse(&bed.dir.path().join("gateway.toml"), &text).unwrap();
        let gateway = bed
            .gateway_with(|config| config.upstream = parsed.upstream)
            .await;

        let mut old = bed.holder(gateway.address, &[("job", token)]).await;
        let mut new = bed.app(&gateway).await;
        run_all(&mut new, &[&job(&bed, token + 1), "select 1"]).await;
        assert_eq!(code(&mut old, WRITE).await, "FN001", "{value}");
        let ticket = bed.tickets(&[("job", token + 1)]);
        let set = format!("set @fence_ticket = '{ticket}'");
        assert_eq!(code(&mut new, &set).await, "FN005", "{value}");
        until_gone(&bed, new.id()).await;
        assert!(run(&mut new, WRITE).await.is_err(), "{value}");
    }
    assert_eq!(writes(&bed).await, 0);
}
