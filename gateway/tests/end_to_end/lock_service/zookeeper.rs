//! Gateways whose locks are in ZooKeeper, with real Curator holders, in front of PostgreSQL. The
//! `etcd` tests cover confirmed tickets on the other kinds of server.

use std::path::Path;

use gateway::kinds::KINDS;
use gateway_core::config::{Config, LockService, TlsFiles};
use gateway_core::lock_service::{Cell as _, ZookeeperCell};
use gateway_fixtures::zookeeper::{Holder, Zookeeper};
use gateway_fixtures::{Database, Fixture, certificate, start_gateway, store_settings, until};
use lockd_protocol::types::{LockName, Token};

use crate::lock_service::logins::{Queue, only_the_holder_logs_in, with_fenced_user};
use crate::lock_service::writers::{Writer, assert_refused, knows_no_less};

const LOCK: &str = "orders/1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_zookeeper_writes() {
    let mut zookeeper = Zookeeper::start();
    let mut bed = Fixture::alone(Database::Postgres).await;
    let gateway = zookeeper.serve(bed.settings(), &bed.dir);
    let client = async || Writer::connect(&bed, gateway.address).await;
    let first = zookeeper.lock("first", LOCK);
    zookeeper.want("next", LOCK);
    until(async || zookeeper.queue(LOCK).len() == 2).await;
    let waiting = zookeeper.queue(LOCK).pop().unwrap();
    let (mut paused, mut successor) = (client().await, client().await);
    paused.show(&first.ticket).await.unwrap();
    paused.write().await.unwrap();

    let (path, czxid) = first.ticket.rsplit_once(':').unwrap();
    let form = "zookeeper:<path>:<czxid>";
    for (ticket, code, words) in [
        (waiting.clone(), "FN003", "not held yet"),
        (
            format!("{path}:{}", first.czxid() + 9),
            "FN003",
            "czxid of the node is",
        ),
        (
            format!("zookeeper:/{LOCK}/lock-0000000000:{czxid}"),
            "FN001",
            "does not grant",
        ),
        (path.to_owned(), "FN003", form),
        ("lk1.forged".to_owned(), "FN003", form),
    ] {
        assert_refused(successor.show(&ticket).await, code, words);
    }
    assert!(successor.write().await.is_err());

    zookeeper.expire(&first);
    let next = zookeeper.granted("next");
    assert_eq!(next.ticket, waiting);
    successor.show(&next.ticket).await.unwrap();
    successor.write().await.unwrap();
    paused.assert_shut_out().await;
    assert_refused(paused.show(&first.ticket).await, "FN001", "does not grant");

    // Without ZooKeeper, an admitted client continues, and no other one is admitted.
    zookeeper.stop();
    successor.write().await.unwrap();
    let mut late = client().await;
    let presented = late.show(&next.ticket).await;
    assert_refused(presented, "FN004", "no server of ZooKeeper answers");
    assert!(late.write().await.is_err());
    zookeeper.run();
    late.show(&next.ticket).await.unwrap();
    late.write().await.unwrap();

    // If the database may have forgotten its marks, the gateway asks ZooKeeper for the holder.
    drop(gateway);
    bed.own_server().crash();
    bed.own_server().run().unwrap();
    let gateway = zookeeper.serve(bed.settings(), &bed.dir);
    let client = async || Writer::connect(&bed, gateway.address).await;
    knows_no_less(&first.ticket, &next.ticket, client).await;
}

/// A ZooKeeper in which [`LOCK`] has the holder `first`, and the client `next` waits for it.
struct Contest {
    zookeeper: Zookeeper,
    first: Holder,
    tokens: [u64; 3],
}

impl Queue for Contest {
    fn tokens(&self) -> [u64; 3] {
        self.tokens
    }

    fn hand_over(&mut self) {
        self.zookeeper.expire(&self.first);
        self.zookeeper.granted("next");
    }

    fn stop(&mut self) {
        self.zookeeper.stop();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_zookeeper_logs_in() {
    let (mut zookeeper, bed) = (Zookeeper::start(), Fixture::new(Database::Postgres).await);
    let gateway = zookeeper.serve(with_fenced_user(&bed), &bed.dir);
    let first = zookeeper.lock("first", LOCK);
    zookeeper.want("next", LOCK);
    until(async || zookeeper.queue(LOCK).len() == 2).await;
    let waiting = zookeeper.queue(LOCK).pop().unwrap();
    let next = waiting.rsplit_once(':').unwrap().1.parse().unwrap();
    let tokens = [
        first.czxid(),
        next,
        zookeeper.lock("other", "orders/2").czxid(),
    ];
    let contest = Contest {
        zookeeper,
        first,
        tokens,
    };
    only_the_holder_logs_in(&bed, gateway.address, contest).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_lasts_as_long_as_its_zookeeper_session() {
    let mut zookeeper = Zookeeper::start();
    let config = zookeeper.in_place_of_cell(store_settings()).to_string();
    let config = Config::parse(Path::new("zookeeper.toml"), &config, KINDS).unwrap();
    let LockService::Zookeeper(config) = &config.locks else {
        panic!("not ZooKeeper")
    };
    let cell = ZookeeperCell::new(config).unwrap();
    let lock = LockName::new("gateways/test").unwrap();
    let before = zookeeper.lock("before", lock.as_str());
    let waiting = tokio::spawn({
        let (cell, lock) = (cell.clone(), lock.clone());
        async move { cell.hold(&lock).await.unwrap() }
    });
    until(async || zookeeper.queue(lock.as_str()).len() == 2).await;
    let meanwhile = zookeeper.lock("meanwhile", LOCK);
    assert!(cell.grants(&lock, Token(before.czxid())).await.unwrap());
    assert!(!cell.grants(&lock, Token(meanwhile.czxid())).await.unwrap());
    zookeeper.expire(&before);
    let hold = waiting.await.unwrap();
    assert!(hold.token() > Token(meanwhile.czxid()));
    // Each request for a fresh token is a ZooKeeper transaction of its own, although it changes
    // nothing.
    let drawn = cell.draw().await.unwrap();
    assert!(drawn >= hold.token() && cell.draw().await.unwrap() > drawn);
    hold.check().unwrap();
    // Dropping the gateway's lock guard frees the lock at once, not when its session expires.
    drop(hold);
    until(async || zookeeper.queue(lock.as_str()).is_empty()).await;

    // Recreating the lock's node resets the sequence numbers, but tokens keep rising.
    zookeeper.forget(lock.as_str());
    let again = zookeeper.lock("again", lock.as_str());
    let number = |ticket: &str| ticket.split("-lock-").nth(1).unwrap()[..10].to_owned();
    assert_eq!(number(&again.ticket), number(&before.ticket));
    assert!(again.czxid() > before.czxid());
    assert!(cell.grants(&lock, Token(again.czxid())).await.unwrap());
    assert!(!cell.grants(&lock, Token(before.czxid())).await.unwrap());

    let hold = cell
        .hold(&LockName::new("gateways/other").unwrap())
        .await
        .unwrap();
    zookeeper.stop();
    let why = hold.lost().await;
    assert!(why.contains("not renewed in time"), "{why}");
    assert_eq!(hold.check(), Err(why));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zookeeper_works_with_tls_login_and_a_dead_server() {
    let bed = Fixture::new(Database::Postgres).await;
    let dir = bed.dir.path();
    let TlsFiles { certificate, key } = certificate(dir);
    let both = dir.join("both.pem");
    let read = |file: &Path| std::fs::read_to_string(file).unwrap();
    std::fs::write(&both, read(&key) + &read(&certificate)).unwrap();
    let settings = format!(
        "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory\n\
         secureClientPort=SECURE_PORT\nsecureClientPortAddress=127.0.0.1\n\
         ssl.keyStore.location={}\nssl.trustStore.location={}\nssl.clientAuth=need\n",
        both.display(),
        certificate.display()
    );
    let mut zookeeper = Zookeeper::start_with(&settings, Some("gateway:secret"));
    let dead = lockd_testbed::free_address().unwrap().port();
    let settings = zookeeper.in_place_of_cell(bed.settings()).with(&format!(
        "[locks]\nendpoints = ['localhost:{dead}', 'localhost:{}']\nca = 'cert.pem'\n\
         certificate = 'cert.pem'\nkey = 'key.pem'\nuser = 'gateway'\npassword_file = 'password'",
        zookeeper.secure_port()
    ));
    let password = dir.join("password");
    std::fs::write(&password, "wrong").unwrap();
    let gateway = start_gateway(&settings.write(dir));
    let mut app = Writer::connect(&bed, gateway.address).await;
    let holder = zookeeper.lock("holder", LOCK);
    // A server that has just started may take longer for a handshake than a gateway waits.
    until(async || {
        let refused = app.show(&holder.ticket).await.unwrap_err();
        assert!(refused.contains("FN004"), "{refused}");
        refused.contains("check user and password")
    })
    .await;
    // The gateway logs in again when the password has changed.
    std::fs::write(&password, "secret").unwrap();
    until(async || app.show(&holder.ticket).await.is_ok()).await;
    app.write().await.unwrap();
}
