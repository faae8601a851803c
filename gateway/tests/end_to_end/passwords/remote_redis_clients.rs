//! The gateway does not take a client from another machine past Redis's protected mode.

use gateway_fixtures::redis::{Client, RedisBed};

use super::remote_clients::Balancers;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redis_without_a_password_serves_only_local_clients() {
    let bed = RedisBed::in_data(&[]).await;
    let balancers = Balancers::new(bed.settings()).await;
    let read = async |gateway| Client::connect(gateway).await.ask(&["GET", "free:1"]).await;
    assert!(read(balancers.remote.address).await.starts_with("-NOAUTH"));
    Client::log_in(balancers.remote.address, "app", "app").await;

    for rights in ["+get", "+@all"] {
        let open = ["ACL", "SETUSER", "default", "on", "nopass", "~*", rights];
        assert_eq!(bed.root().await.ask(&open).await, "+OK");
        let said = read(balancers.remote.address).await;
        assert!(
            said.starts_with("-DENIED") && said.contains("another machine"),
            "{said}"
        );
        assert_eq!(read(balancers.local.address).await, "nil");
    }
}
