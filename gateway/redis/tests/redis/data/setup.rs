//! Tests `install`, `check` and `uninstall` for the Redis fence that uses watch keys.

use gateway_fixtures::redis::{Client, IN_DATA, ROOT, RedisBed, assert_code};
use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{run_gateway, until};
use gateway_redis::install::install;

use super::check;

#[tokio::test(flavor = "multi_thread")]
async fn setup_needs_no_admin_and_leaves_nothing_behind() {
    let bed = RedisBed::hosted(&[]).await;
    let (file, mut root) = (bed.config_file(), bed.root().await);
    root.ask(&["FLUSHALL"]).await;
    for (command, words) in [("install", "installed"), ("check", "blocks COMMAND")] {
        expect_gateway(&[command], &file, 0, words);
    }
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 7)]).await;
    let (code, said) = run_gateway(&["uninstall"], &file);
    assert_eq!(code, Some(0), "{said}");
    assert_eq!(root.ask(&["DBSIZE"]).await, ":0");
}

#[tokio::test(flavor = "multi_thread")]
async fn open_server_needs_no_configured_login() {
    let mut bed = RedisBed::bare(&[]);
    bed.rules = IN_DATA.into();
    let settings = bed
        .settings()
        .without("redis.user")
        .without("redis.password");
    let gateway = bed.gateway_of(&settings, |_| {}).await;
    let mut client = Client::connect(gateway.address).await;
    assert_eq!(client.show(&[("orders/1", 7)]).await, "+OK");
    check(&mut client, "SET orders:1 a; SET stock:1 a", "+OK FN002").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_with_mismatched_rules_admits_no_ticket() {
    let bed = RedisBed::hosted(&[]).await;
    let gateway = bed.gateway().await;
    let newer = bed.settings_with_invoices();
    install(&bed.redis_of(&newer), None).await.unwrap();
    assert!(bed.problems().await[0].contains("other rules"));
    let mut client = bed.app(gateway.address).await;
    assert_code(&client.show(&[("orders/1", 7)]).await, "FN004");
    let gateway = bed.gateway_of(&newer, |_| {}).await;
    bed.holder(gateway.address, &[("invoices/1", 7)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn install_names_what_keeps_the_fence_from_working() {
    let refusal = async |bed: &RedisBed| {
        let error = install(&bed.redis(), ROOT).await.unwrap_err();
        error.to_string()
    };
    let mut bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 7)]).await;
    bed.rules = IN_DATA.into();
    let mut root = bed.root().await;
    let user = ["ACL", "SETUSER", "lockd-gateway", "~*", "+@all", ">gateway"];
    root.ask(&user).await;
    assert!(refusal(&bed).await.contains("has the access-list fence"));
    root.ask(&["ACL", "SETUSER", "lockd-gateway", "-watch"])
        .await;
    assert!(refusal(&bed).await.contains("'watch'"));
    assert!(bed.problems().await[0].contains("'watch'"));

    let mut hosted = RedisBed::hosted(&[]).await;
    hosted.rules.clear();
    assert!(refusal(&hosted).await.contains("fence = \"data\""));
}

/// MemoryDB always runs in cluster mode.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_one_shard_is_guarded() {
    let bus = lockd_testbed::free_ports(1).unwrap()[0].to_string();
    let bed = RedisBed::bare_in_data(&["--cluster-enabled", "yes", "--cluster-port", &bus]);
    let error = install(&bed.redis(), None).await.unwrap_err().to_string();
    assert!(error.contains("Redis Cluster"), "{error}");
    let mut root = bed.root().await;
    root.ask(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).await;
    until(async || root.ask(&["CLUSTER", "INFO"]).await.contains("state:ok")).await;
    install(&bed.redis(), None).await.unwrap();
    let gateway = bed.gateway().await;
    let tickets = [("orders/1", 7), ("stock/1", 5)];
    let mut old = bed.holder(gateway.address, &tickets).await;
    check(&mut old, "INCR orders:n; INCR stock:n", ":1 :1").await;
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    check(&mut old, "INCR orders:n", "FN001").await;
}
