//! MariaDB with replicas, clusters, failovers and load balancers, and the security of its logins.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gateway::backend::mysql::check::check;
use gateway::backend::mysql::{install, uninstall};
use gateway::config::{Config, LockService, Upstream, UpstreamTls};
use lockd::dev::DevCell;
use lockd_client::LockGuard;
use lockd_testbed::Server;
use lockd_testbed::mariadb::replication;
use mysql_async::{ChangeUserOpts, Conn, Error, Opts, OptsBuilder, SslOpts};

use crate::common::haproxy::Haproxy;
use crate::common::mysql::{
    MysqlBed, code, connect, number, refused, require_mariadb, run, run_all, start_server,
    start_server_with, try_connect, try_connect_with_tickets,
};
use crate::common::{Running, certificate, run_gateway, until};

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

    async fn at_replica(&self) -> Conn {
        connect(&self.replica.url("root", "mysql")).await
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
    run(
        &mut replica,
        "select sum(data_length) from information_schema.tables",
    )
    .await
    .unwrap();
    let gateway = pair.bed.gateway().await;
    let present = pair.bed.present(&[("orders/1", 5)]);
    run_all(&mut pair.bed.app(&gateway).await, &[&present, WRITE]).await;
    pair.catch_up();
    assert_eq!(
        number(&mut replica, "select @@gtid_binlog_state like '%-2-%'").await,
        0
    );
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
        run(&mut replica, "stop slave").await.unwrap();
    }
    assert_eq!(
        number(&mut replica, "select @@gtid_binlog_state like '%-2-%'").await,
        0
    );
}

#[tokio::test]
async fn install_finds_the_primary_before_accounts_exist_mariadb_only() {
    let pair = Pair::new().await;
    let primary = pair.bed.server.address();
    let hosts = format!("{},{primary}", pair.replica.address());
    let file = pair.bed.dir.path().join("gateway.toml");
    std::fs::write(&file, pair.bed.config_text().replace(&primary, &hosts)).unwrap();
    let admin = pair.bed.server.url("root", "");
    for command in ["uninstall", "uninstall", "install"] {
        let (code, said) = run_gateway(&[command, "--admin", &admin], &file);
        assert_eq!(code, Some(0), "{command}: {said}");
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
    let mut admin = bed.admin().await;
    let id = app.id();
    let set = |to: &str| format!("update fence.session set {to} where connection = {id}");
    run(&mut admin, &set("serial_max = serial_min"))
        .await
        .unwrap();
    run_all(&mut app, &[WRITE, "set timestamp = 1000", WRITE]).await;
    run(&mut admin, &set("started = started - 1"))
        .await
        .unwrap();
    assert_eq!(code(&mut app, WRITE).await, "FN002");
}

/// Logs in at this URL with a start-up ticket, and writes to a guarded table.
async fn write(url: &str, ticket: &str) -> Result<(), Error> {
    run_with_ticket(url, ticket, WRITE).await
}

async fn run_with_ticket(url: &str, ticket: &str, statement: &str) -> Result<(), Error> {
    let mut session = try_connect_with_tickets(url, ticket).await?;
    run(&mut session, statement).await
}

/// Repeats a write until it is refused as stale. No attempt may succeed.
async fn assert_is_stale(url: &str, ticket: &str) {
    until(async || match write(url, ticket).await {
        Ok(()) => panic!("a stale ticket has written"),
        Err(error) => matches!(error, Error::Server(it) if it.state == "FN001"),
    })
    .await;
}

/// Starts a real cell and a gateway that follows the primary among `hosts`. The gateway's
/// `drain_timeout` outlasts any test.
async fn serve(pair: &Pair, hosts: &str) -> (Running, lockd_client::Client, DevCell) {
    let cell = DevCell::start(None).unwrap();
    let locks = lockd_client::Client::builder().config_file(cell.client_config());
    let locks = locks.unwrap().connect().await.unwrap();
    let text = pair
        .bed
        .default_config_text()
        .replace(&pair.bed.server.address(), hosts);
    let mut config = Config::parse(&pair.bed.dir.path().join("gateway.toml"), &text).unwrap();
    config.locks = LockService::Lockd(cell.gateway_config());
    config.drain_timeout = Duration::from_secs(3600);
    let (address, serving) = gateway::process::bind(&config).await.unwrap();
    let gateway = Running {
        address: address.to_string().parse().unwrap(),
        task: tokio::spawn(serving),
    };
    (gateway, locks, cell)
}

fn ticket_of(guard: &LockGuard) -> String {
    guard.ticket().unwrap().to_string()
}

/// Replaces the primary while the lock changes hands: after a crash, or by a switchover.
async fn change_primary(mut pair: Pair, hosts: &str, crashes: bool) {
    let (gateway, locks, _cell) = serve(&pair, hosts).await;
    let lock = format!("{}/orders/1", pair.bed.database);
    let url = pair.bed.url("app", gateway.address);

    let first = locks.lock(&lock).acquire().await.unwrap();
    let stale = ticket_of(&first);
    let mut paused = try_connect_with_tickets(&url, &stale).await.unwrap();
    run_all(&mut paused, &[WRITE]).await;
    pair.catch_up();
    if crashes {
        Arc::get_mut(&mut pair.bed.server).unwrap().crash();
    } else {
        run(&mut pair.bed.admin().await, "set global read_only = on")
            .await
            .unwrap();
    }
    first.release().await.unwrap();
    let second = locks.lock(&lock).acquire().await.unwrap();
    pair.promote();
    let promoted = Instant::now();
    // A balancer can lead to the new primary before the gateway notices the change and ends all
    // sessions. So a write may lose its reply, and must be safe to repeat.
    let (current, add_once) = (
        ticket_of(&second),
        "update orders set n = n | 1024 where id = 1",
    );
    until(async || run_with_ticket(&url, &current, add_once).await.is_ok()).await;
    println!("first fenced write after {:?}", promoted.elapsed());
    assert_is_stale(&url, &stale).await;
    assert!(run(&mut paused, WRITE).await.is_err());
    let writes = format!("select n from {}.orders where id = 1", pair.bed.database);
    assert_eq!(
        number(&mut pair.at_replica().await, &writes).await,
        1 + 1024
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_among_several_hosts_is_followed_mariadb_only() {
    let pair = Pair::new().await;
    let hosts = format!("{},{}", pair.replica.address(), pair.bed.server.address());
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
    let hosts = format!("{},{}", pair.replica.address(), pair.bed.server.address());
    let (gateway, locks, _cell) = serve(&pair, &hosts).await;
    let lock = format!("{}/orders/1", pair.bed.database);
    let url = pair.bed.url("app", gateway.address);
    let first = locks.lock(&lock).acquire().await.unwrap();
    let stale = ticket_of(&first);
    let mut paused = try_connect_with_tickets(&url, &stale).await.unwrap();
    run_all(&mut paused, &["begin", WRITE]).await;

    // The old primary keeps running, and never learns that a second lock holder was admitted.
    let mut old = pair.bed.admin().await;
    run(&mut old, "set global read_only = on").await.unwrap();
    pair.catch_up();
    pair.promote();
    first.release().await.unwrap();
    let second = locks.lock(&lock).acquire().await.unwrap();
    until(async || write(&url, &ticket_of(&second)).await.is_ok()).await;
    pair.replica.crash();
    run(&mut old, "set global read_only = off").await.unwrap();

    assert!(run(&mut paused, "commit").await.is_err());
    assert_is_stale(&url, &stale).await;
    write(&url, &ticket_of(&second)).await.unwrap();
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
    let gateway = pair.bed.gateway_with(|config| {
        if let Upstream::Mysql(mysql) = &mut config.upstream {
            mysql.port = balancer.address.port();
        }
    });
    let gateway = gateway.await;
    // Open connections on the old primary, so that the client's connection ID belongs to an
    // unrelated connection there.
    let mut innocent = vec![pair.bed.bypass().await];
    while pair.at_replica().await.id() < innocent[0].id() {}
    let next = pair.at_replica().await.id() + 1;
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
    let gateway = bed.gateway_with(|config| {
        if let Upstream::Mysql(mysql) = &mut config.upstream {
            mysql.allow_superusers = true;
        }
    });
    let gateway = gateway.await;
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
    let section = format!("[mysql]\ntls = \"verify-ca\"\nca = \"{cert}\"\n{pair}");
    let text = bed.config_text().replace("[mysql]\n", &section);
    let parse = |text: &str| {
        let mut config = Config::parse(&bed.dir.path().join("gateway.toml"), text).unwrap();
        let Upstream::Mysql(mysql) = &mut config.upstream else {
            panic!("not MariaDB")
        };
        // Use a host name that the server's certificate does not contain.
        (mysql.host, mysql.address) = ("db.invalid".into(), Some([127, 0, 0, 1].into()));
        let mysql = mysql.clone();
        (config, mysql)
    };
    let about_tls = async |text: &str| {
        let findings = check(&parse(text).1).await.unwrap();
        findings
            .iter()
            .filter(|it| it.what.contains("demands TLS"))
            .count()
    };
    assert_eq!(about_tls(&text).await, 2);
    let required = format!("{text}[tls]\n{pair}required = true\n");
    assert_eq!(about_tls(&required).await, 0);

    let mut bad = [(); 3].map(|()| parse(&text).1);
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
    assert!(
        refused(try_connect(&url).await)
            .1
            .contains("encrypted connections only")
    );
    let tls = SslOpts::default().with_danger_accept_invalid_certs(true);
    let opts = OptsBuilder::from_opts(Opts::from_url(&url).unwrap()).prefer_socket(false);
    let mut app = Conn::new(opts.ssl_opts(tls)).await.unwrap();
    run_all(&mut app, &[&bed.present(&[("orders/1", 5)]), WRITE]).await;
}
