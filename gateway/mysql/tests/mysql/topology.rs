//! MariaDB with replicas, clusters, failovers and load balancers, and the security of its logins.

use std::fs;
use std::sync::Arc;
use std::time::Instant;

use gateway_core::config::UpstreamTls;
use gateway_fixtures::cell::{bind, start_cell};
use gateway_fixtures::haproxy::Haproxy;
use gateway_fixtures::mysql::{
    MysqlBed, code, connect, number, refused, require_mariadb, run, run_all, start_server,
    start_server_with, try_connect,
};
use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{Connection, Failure, GatewayConfig, Running, certificate, until};
use gateway_mysql::check::check;
use gateway_mysql::config::MysqlConfig;
use gateway_mysql::{install, uninstall};
use lockd::dev::DevCell;
use lockd_testbed::Server;
use lockd_testbed::mariadb::replication;
use mysql_async::{ChangeUserOpts, Conn, Opts, OptsBuilder, SslOpts};

const WRITE: &str = "update orders set n = n + 1 where id = 1";

/// A primary with the fence, and a read-only replica that could take over.
struct Pair {
    bed: MysqlBed,
    replica: Server,
}

impl Pair {
    async fn new() -> Pair {
        require_mariadb("its statements for replication differ");
        let start = |id: &str| start_server(&[id, "--log-slave-updates", "--gtid-strict-mode"]);
        let (primary, replica) = (start("--server-id=1"), start("--server-id=2"));
        replication::follow(&replica, &primary).unwrap();
        let bed = MysqlBed::on(Arc::new(primary)).await;
        let pair = Pair { bed, replica };
        pair.catch_up();
        pair
    }

    async fn at_replica(&self) -> Connection {
        let root = self.bed.log_in("root", self.replica.address()).await;
        root.unwrap()
    }

    /// Asserts that the replica's binary log has no transaction of its own.
    async fn assert_replica_logs_nothing(&self) {
        let has_own = "select @@gtid_binlog_state like '%-2-%'";
        assert_eq!(self.at_replica().await.number(has_own).await, 0);
    }

    /// Returns both servers as a URL names them, the replica first.
    fn hosts(&self) -> String {
        format!("{},{}", self.replica.address(), self.bed.server.address())
    }

    fn catch_up(&self) {
        replication::catch_up(&self.replica, &self.bed.server).unwrap();
    }

    fn promote(&self) {
        replication::promote(&self.replica).unwrap();
    }
}

#[tokio::test]
async fn a_restarted_replica_logs_nothing_of_its_own_mariadb_only() {
    let mut pair = Pair::new().await;
    pair.replica.stop();
    pair.replica.run().unwrap();
    let mut replica = pair.at_replica().await;
    // The first use of a MEMORY table after a restart would log its emptying.
    let read_all = "select sum(data_length) from information_schema.tables";
    replica.run(read_all).await;
    let gateway = pair.bed.gateway().await;
    let present = pair.bed.present(&[("orders/1", 5)]);
    run_all(&mut pair.bed.app(&gateway).await, &[&present, WRITE]).await;
    pair.catch_up();
    pair.assert_replica_logs_nothing().await;
}

#[tokio::test]
async fn check_and_install_refuse_a_replica_mariadb_only() {
    let pair = Pair::new().await;
    let mut config = pair.bed.mysql();
    config.port = pair.replica.port();
    let mut replica = pair.at_replica().await;
    for (says, opens) in [("is a replica", true), ("is read-only", false)] {
        let findings = check(&config).await.unwrap();
        assert!(
            findings[0].what.contains(says) && findings[0].opens == opens,
            "{findings:#?}"
        );
        let error = install::install(&config, Some(&pair.replica.url("root", ""))).await;
        let error = error.unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
        replica.run("stop slave").await;
    }
    pair.assert_replica_logs_nothing().await;
}

#[tokio::test]
async fn install_finds_the_primary_before_accounts_exist_mariadb_only() {
    let pair = Pair::new().await;
    let file = pair.bed.settings_at(pair.hosts()).write(&pair.bed.dir);
    let admin = pair.bed.server.url("root", "");
    let install = ["install", "--replicas-prepared"];
    for command in [&["uninstall"][..], &["uninstall"], &install] {
        expect_gateway(&[command, &["--admin", &admin]].concat(), &file, 0, "");
        pair.catch_up();
    }
    assert_eq!(code(&mut pair.bed.bypass().await, WRITE).await, "FN002");
}

#[tokio::test]
async fn install_refuses_galera_and_changes_nothing_mariadb_only() {
    require_mariadb("it has no Galera");
    let ports = lockd_testbed::free_ports(2).unwrap();
    let group = format!("127.0.0.1:{}", ports[0]);
    let node = start_server(&[
        "--wsrep-on",
        "--wsrep-provider=/usr/lib/galera/libgalera_smm.so",
        "--wsrep-cluster-address=gcomm://",
        "--binlog-format=ROW",
        &format!("--wsrep-node-address={group}"),
        &format!(
            "--wsrep-provider-options=gmcast.listen_addr=tcp://{group};\
             ist.recv_addr=127.0.0.1:{};gcache.size=8M",
            ports[1]
        ),
    ]);
    let mut config = MysqlBed::new().await.mysql();
    config.port = node.port();
    let root = node.url("root", "");
    let error = install::install(&config, Some(&root))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("Galera"), "{error}");
    let schemas = "select count(*) from information_schema.schemata where schema_name = 'fence'";
    assert_eq!(number(&mut connect(&root).await, schemas).await, 0);
    config.user = "root".into();
    let findings = check(&config).await.unwrap();
    assert!(
        findings[0].what.contains("Galera") && findings[0].opens,
        "{findings:#?}"
    );
    // A fence that an earlier release has installed on a Galera node can still be uninstalled.
    config.user = "fence_gateway".into();
    uninstall::uninstall(&config, Some(&root)).await.unwrap();
}

#[tokio::test]
async fn a_registration_outlasts_its_range_of_serials() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let id = app.id();
    let set = |to: &str| format!("update fence.session set {to} where connection = {id}");
    bed.sql(&set("serial_max = serial_min")).await;
    run_all(&mut app, &[WRITE, "set timestamp = 1000", WRITE]).await;
    bed.sql(&set("started = started - 1")).await;
    assert_eq!(code(&mut app, WRITE).await, "FN002");
}

/// Logs in at this URL with a start-up ticket, and runs a write.
async fn write(url: &str, ticket: &str, statement: &str) -> Result<(), Failure> {
    let mut session = Connection::open_under(url, ticket).await?;
    session.try_run(statement).await.map(drop)
}

/// Repeats a write until it is refused as stale. No attempt may succeed.
async fn assert_is_stale(url: &str, ticket: &str) {
    until(async || match write(url, ticket, WRITE).await {
        Ok(()) => panic!("a stale ticket has written"),
        Err(error) => error.code == "FN001",
    })
    .await;
}

/// Starts a real cell and a gateway that follows the primary among `hosts`. The gateway's
/// `drain_timeout` outlasts any test.
async fn serve(pair: &Pair, hosts: &str) -> (Running, lockd_client::Client, DevCell) {
    let (cell, locks) = start_cell().await;
    let settings = pair.bed.settings_at(hosts).without("failover");
    let settings = settings.with_cell(&cell.gateway_config());
    let file = settings.with("drain_timeout = '1h'").write(&pair.bed.dir);
    (bind(&file).await, locks, cell)
}

/// Replaces the primary while the lock changes hands: after a crash, or by a switchover.
async fn change_primary(mut pair: Pair, hosts: &str, crashes: bool) {
    let (gateway, locks, _cell) = serve(&pair, hosts).await;
    let lock = pair.bed.lock("orders/1");
    let url = pair.bed.url("app", gateway.address);

    let first = locks.lock(&lock).acquire().await.unwrap();
    let stale = first.tickets();
    let mut paused = Connection::open_under(&url, &stale).await.unwrap();
    paused.run_all(&[WRITE]).await;
    pair.catch_up();
    if crashes {
        pair.bed.own_server().crash();
    } else {
        pair.bed.sql("set global read_only = on").await;
    }
    first.release().await.unwrap();
    let second = locks.lock(&lock).acquire().await.unwrap();
    pair.promote();
    let promoted = Instant::now();
    // A balancer can lead to the new primary before the gateway notices the change and ends all
    // sessions. So a write may lose its reply, and must be safe to repeat.
    let (current, add_once) = (
        second.tickets(),
        "update orders set n = n | 1024 where id = 1",
    );
    until(async || write(&url, &current, add_once).await.is_ok()).await;
    println!("first fenced write after {:?}", promoted.elapsed());
    assert_is_stale(&url, &stale).await;
    paused.refusal(WRITE).await;
    let writes = "select n from orders where id = 1";
    assert_eq!(pair.at_replica().await.number(writes).await, 1 + 1024);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_among_several_hosts_is_followed_mariadb_only() {
    let pair = Pair::new().await;
    let hosts = pair.hosts();
    change_primary(pair, &hosts, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_behind_a_load_balancer_is_followed_mariadb_only() {
    let pair = Pair::new().await;
    let (primary, replica) = (pair.bed.server.address(), pair.replica.address());
    let balancer = Haproxy::start(&format!(
        "server a {primary} check inter 100ms fall 1\nserver b {replica} backup\ntimeout check 60s"
    ));
    change_primary(pair, &balancer.address.to_string(), true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_switchover_readmits_no_stale_holder_mariadb_only() {
    let mut pair = Pair::new().await;
    let hosts = pair.hosts();
    let (gateway, locks, _cell) = serve(&pair, &hosts).await;
    let lock = pair.bed.lock("orders/1");
    let url = pair.bed.url("app", gateway.address);
    let first = locks.lock(&lock).acquire().await.unwrap();
    let stale = first.tickets();
    let mut paused = Connection::open_under(&url, &stale).await.unwrap();
    paused.run_all(&["begin", WRITE]).await;

    // The old primary keeps running, and never learns that a second lock holder was admitted.
    let mut old = pair.bed.admin().await;
    run(&mut old, "set global read_only = on").await.unwrap();
    pair.catch_up();
    pair.promote();
    first.release().await.unwrap();
    let second = locks.lock(&lock).acquire().await.unwrap();
    until(async || write(&url, &second.tickets(), WRITE).await.is_ok()).await;
    pair.replica.crash();
    run(&mut old, "set global read_only = off").await.unwrap();

    paused.refusal("commit").await;
    assert_is_stale(&url, &stale).await;
    write(&url, &second.tickets(), WRITE).await.unwrap();
}

#[tokio::test]
async fn a_session_on_another_server_is_not_admitted_mariadb_only() {
    let pair = Pair::new().await;
    pair.promote();
    // The balancer alternates between the servers, so the client's connection reaches the promoted
    // replica and the gateway's own connection the old primary.
    let (one, other) = (pair.bed.server.address(), pair.replica.address());
    let balancer = Haproxy::start(&format!(
        "balance roundrobin\nserver a {other}\nserver b {one}"
    ));
    let settings = pair.bed.settings_at(balancer.address);
    let gateway = pair.bed.gateway_of(&settings, |_| {}).await;
    let replica_id = async || connect(&pair.replica.url("root", "mysql")).await.id();
    // Open connections on the old primary, so that the client's connection ID belongs to an
    // unrelated connection there.
    let mut innocent = vec![pair.bed.bypass().await];
    while replica_id().await < innocent[0].id() {}
    let next = replica_id().await + 1;
    while innocent.last().unwrap().id() < next + 2 {
        innocent.push(pair.bed.bypass().await);
    }
    let (state, text) = refused(try_connect(&pair.bed.url("app", gateway.address)).await);
    assert!(
        state == "FN004" && text.contains("not on the server"),
        "{text}"
    );
}

#[tokio::test]
async fn clients_cannot_log_in_as_the_gateway() {
    let bed = MysqlBed::new().await;
    let settings = bed.settings().with_server("allow_superusers = true");
    let gateway = bed.gateway_of(&settings, |_| {}).await;
    let login = try_connect(&format!("mysql://fence_gateway@{}", gateway.address)).await;
    assert!(refused(login).1.contains("own account"));
    let own = ChangeUserOpts::new().with_user(Some("fence_gateway".into()));
    let changed = bed.app(&gateway).await.change_user(own).await;
    assert!(refused(changed).1.contains("own account"));
}

#[tokio::test]
async fn tls_is_demanded_of_clients_and_verified_at_the_server() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let files = certificate(dir.path());
    let server_files = [
        ("cert.pem", fs::read(&files.certificate).unwrap()),
        ("key.pem", fs::read(&files.key).unwrap()),
    ];
    let flags = [
        "--ssl-cert={dir}/cert.pem",
        "--ssl-key={dir}/key.pem",
        "--ssl-ca={dir}/cert.pem",
    ];
    let bed = MysqlBed::on(Arc::new(start_server_with(&flags, &server_files))).await;
    let demands = [
        "alter user fence_gateway require x509",
        "alter user native require ssl",
        "set global require_secure_transport = on",
    ];
    run_all(&mut bed.admin().await, &demands).await;
    let (cert, key) = (files.certificate.display(), files.key.display());
    let pair = format!("certificate = \"{cert}\"\nkey = \"{key}\"\n");
    let settings = bed
        .settings()
        .with_server(&format!("tls = 'verify-ca'\nca = '{cert}'\n{pair}"));
    let parse = |settings: &GatewayConfig| {
        let mut config = bed.parse(settings);
        let mysql = config.upstream.get_mut::<MysqlConfig>().unwrap();
        // Use a host name that the server's certificate does not contain.
        (mysql.host, mysql.address) = ("db.invalid".into(), Some([127, 0, 0, 1].into()));
        let mysql = mysql.clone();
        (config, mysql)
    };
    let about_tls = async |settings: &GatewayConfig| {
        let findings = check(&parse(settings).1).await.unwrap();
        findings
            .iter()
            .filter(|it| it.what.contains("demands TLS"))
            .count()
    };
    assert_eq!(about_tls(&settings).await, 2);
    let required = settings
        .clone()
        .with(&format!("[tls]\n{pair}required = true"));
    assert_eq!(about_tls(&required).await, 0);

    let mut bad = [(); 3].map(|()| parse(&settings).1);
    bad[0].identity = None;
    bad[1].ca = Some(certificate(other.path()).certificate);
    bad[2].tls = UpstreamTls::VerifyFull;
    for (config, says) in bad
        .iter()
        .zip(["denied", "certificate", "not valid for name"])
    {
        let error = check(config).await.unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }

    let gateway = bed
        .gateway_with(|config| *config = parse(&required).0)
        .await;
    let url = bed.url("app", gateway.address);
    let (_, message) = refused(try_connect(&url).await);
    assert!(message.contains("encrypted connections only"), "{message}");
    let tls = SslOpts::default().with_danger_accept_invalid_certs(true);
    let opts = OptsBuilder::from_opts(Opts::from_url(&url).unwrap()).prefer_socket(false);
    let mut app = Conn::new(opts.ssl_opts(tls)).await.unwrap();
    run_all(&mut app, &[&bed.present(&[("orders/1", 5)]), WRITE]).await;
}
