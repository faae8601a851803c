//! Redis with several nodes: the gateway follows the primary, by probing or through Sentinel, and
//! `install`, `check` and `uninstall` cover every node. Tests with a promotion use etcd, because
//! the gateway then queries a real lock service.

use std::net::SocketAddr;
use std::process::Command;

use gateway_fixtures::etcd::Etcd;
use gateway_fixtures::metrics::{get, metric};
use gateway_fixtures::redis::{Client, REPLICATING, ROOT, RedisBed, assert_code, command};
use gateway_fixtures::{GatewayConfig, run_gateway, start_gateway, start_with, until};
use gateway_redis::check::check;
use gateway_redis::install::install;
use gateway_redis::uninstall::uninstall;
use lockd_testbed::Server;

/// A private Sentinel that monitors the primary `shop`, and requires the password `watch`.
struct Sentinel {
    address: SocketAddr,
    _server: Server,
}

impl Sentinel {
    /// Starts a Sentinel, and returns once it is connected to the primary and its replica.
    async fn start(primary: &RedisBed, settings: &str) -> Sentinel {
        let settings = format!("requirepass watch\n{settings}");
        let server = lockd_testbed::redis::sentinel::start(&primary.server, 1, &settings).unwrap();
        let sentinel = Sentinel {
            address: SocketAddr::from(([127, 0, 0, 1], server.port())),
            _server: server,
        };
        let replicas = ["SENTINEL", "replicas", "shop"];
        let is_linked = |said: String| said.contains("$master-link-status $ok");
        until(async || is_linked(sentinel.ask(&replicas).await)).await;
        sentinel
    }

    async fn ask(&self, words: &[&str]) -> String {
        let mut client = Client::log_in(self.address, "default", "watch").await;
        client.ask(words).await
    }

    /// Returns the test configuration with two Sentinels in place of `host`: this one, and one that
    /// is down.
    fn settings(&self, bed: &RedisBed) -> GatewayConfig {
        let sentinels = format!(
            "sentinels = [\"127.0.0.1:{}\", \"{}\"]\nmaster = \"shop\"\n\
             sentinel_password = \"watch\"",
            closed_port(),
            self.address
        );
        bed.settings_for_servers(&sentinels)
    }
}

const AS_ROOT: &str = "sentinel auth-user shop root\nsentinel auth-pass shop root\n";

/// Returns a port on which nothing listens.
fn closed_port() -> u16 {
    lockd_testbed::free_ports(1).unwrap()[0]
}

/// A primary and its replica, with an administrator and without the fence.
async fn pair(settings: &[&str]) -> (RedisBed, RedisBed) {
    let (one, two) = (RedisBed::bare(settings), RedisBed::bare(settings));
    one.make_root().await;
    two.make_root().await;
    two.follow(&one).await;
    one.await_replication("state=online").await;
    (one, two)
}

/// Connects and writes under the ticket, again and again, until the write arrives on `primary`.
async fn write_at(primary: &RedisBed, gateway: SocketAddr, ticket: &str, value: &str) {
    let mut root = primary.root().await;
    until(async || {
        if !root.ask(&["ROLE"]).await.starts_with("[$master") {
            // Sentinel closes the connections of a node that it reconfigures.
            root = Client::log_in_or_not(primary.direct(), "root", "root").await;
            return false;
        }
        let mut app = Client::log_in_or_not(gateway, "app", "app").await;
        app.ask(&["FENCE", "TICKET", ticket]).await == "+OK"
            && app.ask(&["SET", "orders:1", value]).await == "+OK"
            && root.ask(&["GET", "orders:1"]).await == format!("${value}")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_follows_a_switchover_and_a_crash() {
    let (etcd, (one, mut two)) = (Etcd::start(), pair(REPLICATING).await);
    let hosts = format!("host = \"{},{}\"", two.direct(), one.direct());
    let settings = one.settings_for_servers(&hosts);
    one.install(&settings).await;
    let gateway = etcd.serve(settings, &one.dir);
    let first = etcd.lock("orders/1");
    write_at(&one, gateway.address, &first.ticket(), "first").await;

    assert_eq!(one.root().await.ask(&["FAILOVER"]).await, "+OK");
    etcd.expire(&first);
    let next = etcd.lock("orders/1");
    write_at(&two, gateway.address, &next.ticket(), "second").await;
    let mut old = one.app(gateway.address).await;
    assert_code(
        &old.ask(&["FENCE", "TICKET", &first.ticket()]).await,
        "FN001",
    );

    two.own_server().crash();
    until(async || {
        let mut app = Client::connect(gateway.address).await;
        app.ask(&["PING"]).await.starts_with("-MASTERDOWN")
    })
    .await;
    assert_eq!(
        one.root().await.ask(&["REPLICAOF", "NO", "ONE"]).await,
        "+OK"
    );
    write_at(&one, gateway.address, &next.ticket(), "third").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_follows_sentinel() {
    let (etcd, (one, two)) = (Etcd::start(), pair(REPLICATING).await);
    let sentinel = Sentinel::start(&one, AS_ROOT).await;
    let settings = sentinel.settings(&one);
    one.install(&settings).await;
    let gateway = etcd.serve(settings, &one.dir);
    let holder = etcd.lock("orders/1");
    let mut before = one.app(gateway.address).await;
    assert_eq!(
        before.ask(&["FENCE", "TICKET", &holder.ticket()]).await,
        "+OK"
    );

    until(async || sentinel.ask(&["SENTINEL", "failover", "shop"]).await == "+OK").await;
    write_at(&two, gateway.address, &holder.ticket(), "after").await;
    assert_eq!(before.reply().await, "closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sentinel_that_missed_the_failover_is_not_followed() {
    let [old, new] = [(); 2].map(|()| RedisBed::bare_in_data(&[]));
    let start = |bed: &RedisBed, epoch: u8| {
        let settings = format!("{AS_ROOT}sentinel config-epoch shop {epoch}\n");
        lockd_testbed::redis::sentinel::start(&bed.server, 2, &settings).unwrap()
    };
    let (behind, mut current) = (start(&old, 0), start(&new, 1));
    let both = [behind.address(), current.address()];
    let settings = new.settings_for_servers(&format!("sentinels = {both:?}\nmaster = \"shop\""));
    let gateway = start_gateway(&settings.write(&new.dir));
    let mut app = new.app(gateway.address).await;

    current.crash();
    let mut observer = Client::connect(behind.address().parse().unwrap()).await;
    let mut connections = async || {
        let info = observer.ask(&["INFO", "stats"]).await;
        let field = |line: &str| {
            line.strip_prefix("total_connections_received:")?
                .parse()
                .ok()
        };
        info.lines().find_map::<u32, _>(field).unwrap()
    };
    // The gateway opens one connection to the Sentinel for each round of probes.
    let before = connections().await;
    until(async || connections().await > before + 2).await;
    assert_eq!(app.ask(&["SET", "free:1", "kept"]).await, "+OK");
    assert_eq!(new.root().await.ask(&["GET", "free:1"]).await, "$kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_fence_follows_sentinel() {
    let [one, two] = [(); 2].map(|()| RedisBed::bare_in_data(REPLICATING));
    two.follow(&one).await;
    one.await_replication("state=online").await;
    let (etcd, sentinel) = (Etcd::start(), Sentinel::start(&one, AS_ROOT).await);
    let settings = sentinel.settings(&one);
    install(&one.redis_of(&settings), None).await.unwrap();
    let gateway = etcd.serve(settings, &one.dir);
    let first = etcd.lock("orders/1");
    write_at(&one, gateway.address, &first.ticket(), "before").await;
    let mut client = Client::connect(gateway.address).await;
    let question = ["SENTINEL", "get-master-addr-by-name", "shop"];
    let own = format!("[$127.0.0.1 ${}]", gateway.address.port());
    assert_eq!(client.ask(&question).await, own);

    until(async || sentinel.ask(&["SENTINEL", "failover", "shop"]).await == "+OK").await;
    etcd.expire(&first);
    let next = etcd.lock("orders/1");
    write_at(&two, gateway.address, &next.ticket(), "after").await;
    let mut old = one.app(gateway.address).await;
    let said = old.ask(&["FENCE", "TICKET", &first.ticket()]).await;
    assert_code(&said, "FN001");
}

#[tokio::test(flavor = "multi_thread")]
async fn install_check_and_uninstall_cover_every_node() {
    let (one, two) = pair(REPLICATING).await;
    let sentinel = Sentinel::start(&one, AS_ROOT).await;
    let settings = sentinel.settings(&one);
    let file = settings.write(&one.dir);
    let install_at = |server: &str| {
        let admin = format!("redis://root:root@{server}");
        run_gateway(&["install", "--users-unsaved", "--admin", &admin], &file)
    };
    let other = RedisBed::bare(&[]);
    let (code, said) = install_at(&other.server.address());
    assert!(code != Some(0) && said.contains("another host"), "{said}");
    for bed in [&one, &two] {
        let (code, said) = install_at(&two.server.address());
        let is_named = said.contains(&bed.server.address()) && said.contains("\"default\"");
        assert!(code == Some(1) && is_named, "{said}");
        let disable = ["ACL", "SETUSER", "default", "off"];
        assert_eq!(bed.root().await.ask(&disable).await, "+OK");
    }
    assert_eq!(install_at(&two.server.address()).0, Some(0));
    assert_eq!(run_gateway(&["check"], &file).0, Some(0));

    let mut replica = two.root().await;
    let config = one.redis_of(&settings);
    for (change, words) in [
        (
            ["ACL", "SETUSER", "app", "+flushall"],
            "gets around the fence",
        ),
        (
            ["ACL", "SETUSER", "lockd-gateway", "off"],
            "cannot be checked",
        ),
    ] {
        assert_eq!(replica.ask(&change).await, "+OK");
        let found = &check(&config).await.unwrap()[0];
        let names_both = found.what.contains(words) && found.what.contains(&two.server.address());
        assert!(names_both && !found.opens, "{found:?}");
    }

    uninstall(&config, ROOT).await.unwrap();
    for bed in [&one, &two] {
        let users = bed.root().await.ask(&["ACL", "USERS"]).await;
        assert_eq!(users, "[$default $root]");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_gateway_reports_a_replica_without_the_fence_and_keeps_serving() {
    let (one, two) = pair(REPLICATING).await;
    let sentinel = Sentinel::start(&one, AS_ROOT).await;
    let by_sentinel = sentinel.settings(&one);
    let config = one.redis_of(&by_sentinel);
    install(&config, ROOT).await.unwrap();
    // A node that is down is no problem, and hides none.
    let (down, primary, replica) = (closed_port(), one.direct(), two.server.address());
    let hosts = format!("host = '{primary},127.0.0.1:{down},{replica}'");
    let problems = async |bed: &RedisBed| {
        let metrics = get(bed.dir.path(), "/metrics").await;
        metric(&metrics, "lockd_gateway_problems", "")
    };
    let mut gateways = Vec::new();
    for (bed, settings, change) in [
        (
            &one,
            by_sentinel,
            &["ACL", "SETUSER", "app", "+flushall"][..],
        ),
        (
            &two,
            one.settings_for_servers(&hosts),
            &["ACL", "DELUSER", "lockd-gateway"],
        ),
    ] {
        two.root().await.ask(change).await;
        let file = settings.with("metrics = 'unix:metrics'").write(&bed.dir);
        let log = bed.dir.path().join("log");
        let mut serve = Command::new(env!("CARGO_BIN_EXE_gateway"));
        serve.args(["serve", "--config"]).arg(file);
        serve.stderr(std::fs::File::create(&log).unwrap());
        let gateway = start_with(serve);
        until(async || problems(bed).await > 0.0).await;
        let named = format!("the node {replica}");
        until(async || std::fs::read_to_string(&log).unwrap().contains(&named)).await;
        let mut app = one.app(gateway.address).await;
        assert_eq!(app.ask(&["SET", "free:1", "served"]).await, "+OK");
        gateways.push(gateway);
    }
    install(&config, ROOT).await.unwrap();
    until(async || {
        // The next check is many seconds away, so poll slowly.
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        problems(&one).await + problems(&two).await < 1.0
    })
    .await;
    drop(gateways);
}

#[tokio::test(flavor = "multi_thread")]
async fn install_does_not_lock_out_sentinel() {
    let (one, two) = pair(REPLICATING).await;
    let sentinel = Sentinel::start(&one, "").await;
    let assert_refused = async |settings: GatewayConfig, words: &str| {
        let error = install(&one.redis_of(&settings), ROOT).await.unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
        for bed in [&one, &two] {
            let users = bed.root().await.ask(&["ACL", "USERS"]).await;
            assert_eq!(users, "[$default $root]");
        }
    };
    for settings in [one.settings(), sentinel.settings(&one)] {
        assert_refused(settings, "Sentinel logs in as \"default\"").await;
    }
    drop(sentinel);
    for bed in [&one, &two] {
        let mut root = bed.root().await;
        until(async || !root.ask(&["CLIENT", "LIST"]).await.contains("sentinel-")).await;
    }
    // `install` refuses if the primary could not replicate after a failover, and then changes
    // neither the primary nor the replica.
    let anonymous = ["CONFIG", "SET", "masteruser", ""];
    assert_eq!(one.root().await.ask(&anonymous).await, "+OK");
    let hosts = format!("host = \"{},{}\"", one.direct(), two.direct());
    assert_refused(one.settings_for_servers(&hosts), "this node replicates as").await;
    let hosts = format!("host = \"{},127.0.0.1:{}\"", two.direct(), closed_port());
    assert_refused(
        one.settings_for_servers(&hosts),
        "cannot log in to the node",
    )
    .await;
}

#[tokio::test]
async fn a_node_that_refuses_the_administrator_is_named_with_advice_to_pass_admin() {
    let (one, two) = pair(REPLICATING).await;
    let hosts = format!("host = \"{},{}\"", one.direct(), two.direct());
    let config = one.redis_of(&one.settings_for_servers(&hosts));
    let mut anybody = Client::connect(two.direct()).await;
    let node = two.direct();
    // The replica first refuses a command of the checks, and then the login.
    for (rule, beginning) in [
        ("-acl|whoami", format!("{node}: ")),
        ("off", format!("cannot log in to the node {node} (")),
    ] {
        assert_eq!(anybody.ask(&["ACL", "SETUSER", "root", rule]).await, "+OK");
        let message = install(&config, ROOT).await.unwrap_err().to_string();
        assert!(message.starts_with(&beginning), "{message}");
        assert!(message.contains("administrator in --admin"), "{message}");
        assert!(!message.contains("gateway install"), "{message}");
    }
    let message = uninstall(&config, ROOT).await.unwrap_err().to_string();
    assert!(message.contains(&node.to_string()), "{message}");
    assert!(message.contains("administrator in --admin"), "{message}");
    let users = one.root().await.ask(&["ACL", "USERS"]).await;
    assert_eq!(users, "[$default $root]");
}

#[tokio::test(flavor = "multi_thread")]
async fn sentinel_clients_are_sent_to_the_gateway() {
    let (one, _two) = pair(REPLICATING).await;
    let sentinel = Sentinel::start(&one, AS_ROOT).await;
    let settings = sentinel.settings(&one);
    let file = settings.write(&one.dir);
    one.install(&settings).await;
    let gateway = start_gateway(&file);
    let own = format!("[$127.0.0.1 ${}]", gateway.address.port());
    let find = ["SENTINEL", "get-master-addr-by-name", "shop"];

    let mut anonymous = Client::connect(gateway.address).await;
    for (words, reply) in [
        (&["PING"][..], "+PONG"),
        (&["CLIENT", "SETINFO", "lib-name", "x"], "+OK"),
        (&find, own.as_str()),
        (&["SENTINEL", "get-master-addr-by-name", "other"], "nil"),
        (&["SENTINEL", "replicas", "shop"], "[]"),
        (&["SENTINEL", "sentinels", "shop"], "[]"),
        (
            &["SUBSCRIBE", "+switch-master"],
            "[$subscribe $+switch-master :1]",
        ),
    ] {
        assert_eq!(anonymous.ask(words).await, reply, "{words:?}");
    }
    assert!(
        anonymous
            .ask(&["GET", "orders:1"])
            .await
            .starts_with("-NOAUTH")
    );
    assert!(
        anonymous
            .ask(&["SENTINEL", "failover", "shop"])
            .await
            .starts_with("-ERR")
    );

    // After a login, the gateway still answers Sentinel queries itself and forwards other commands
    // to Redis. The replies stay in order.
    let mut app = Client::connect(gateway.address).await;
    let hello = ["HELLO", "3", "AUTH", "app", "app"];
    let pipeline = [&hello[..], &["PING", "x"], &find, &["ECHO", "y"]];
    app.send(&pipeline.map(command).concat()).await;
    assert!(app.reply().await.contains("$role $master"));
    for reply in ["$x", own.as_str(), "$y"] {
        assert_eq!(app.reply().await, reply);
    }
    app.send(&command(&["SENTINEL", "master", "shop"])).await;
    assert!(app.receive().await && app.received.starts_with(b"%"));
}
