//! A client from another machine needs a proof, whatever the server thinks of the gateway's
//! address. A local balancer's PROXY header makes a client remote, so no second machine is needed.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;

use gateway_fixtures::mysql::{self, MysqlBed, is_mysql};
use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::{Bed, GatewayConfig, LiveCell, Running, Watched, refused, try_connect};
use mysql_async::ChangeUserOpts;
use mysql_async::prelude::Queryable;
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use crate::monitoring::to_mysql_socket;

/// A gateway, with one address for remote clients and one for local ones.
pub(super) struct Balancers {
    pub(super) remote: Running,
    pub(super) local: Running,
    _gateway: Watched,
}

impl Balancers {
    pub(super) async fn new(settings: GatewayConfig) -> Balancers {
        let gateway = Watched::start(settings.with("proxy_protocol_from = ['127.0.0.1']")).await;
        Balancers {
            remote: balancer("192.0.2.7", gateway.address).await,
            local: balancer("127.0.0.1", gateway.address).await,
            _gateway: gateway,
        }
    }
}

/// Forwards connections to the gateway, with a header that names `client` as their source.
async fn balancer(client: &'static str, gateway: SocketAddr) -> Running {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let task = tokio::spawn(async move {
        while let Ok((mut from, _)) = listener.accept().await {
            let mut to = TcpStream::connect(gateway).await.unwrap();
            let header = format!("PROXY TCP4 {client} 127.0.0.1 9 9\r\n");
            to.write_all(header.as_bytes()).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut from, &mut to).await });
        }
    });
    Running { address, task }
}

#[track_caller]
fn assert_unproven((code, message): (String, String)) {
    let is_unproven = code == "28000" && message.contains("another machine");
    assert!(is_unproven, "{code}: {message}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_trust_admits_only_local_clients() {
    let (bed, cell) = (Bed::new().await, LiveCell::start().await);
    let (_guard, holder) = cell.acquire_as("job", "app").await;
    let settings = bed.settings().with_server("fenced_users = ['app']");
    let balancers = Balancers::new(cell.behind(settings)).await;
    let log_in = async |user: &str, at: &Running| try_connect(&bed.url(user, at.address)).await;
    let marks = "select count(*) from fence.hw where lock = 'job'";

    for user in ["postgres", &holder] {
        assert_unproven(refused(log_in(user, &balancers.remote).await));
    }
    assert_eq!(bed.sql(marks).await, ["0"]);
    for user in ["scram_user:pencil", "md5_user:pencil"] {
        log_in(user, &balancers.remote).await.unwrap();
    }
    log_in(&holder, &balancers.local).await.unwrap();
    assert_eq!(bed.sql(marks).await, ["1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_poolers_trust_admits_only_local_clients() {
    let bed = Bed::new().await;
    let pooler = PrivatePooler::start(bed.server.port(), 2);
    let port = pooler.config().port;
    let lines = format!("mode = 'transaction'\npooler = {{ host = '127.0.0.1', port = {port} }}");
    let balancers = Balancers::new(bed.settings().with_server(&lines)).await;
    let log_in = async |at: &Running| try_connect(&bed.url("app", at.address)).await;
    assert_unproven(refused(log_in(&balancers.remote).await));
    log_in(&balancers.local).await.unwrap();
}

/// Logs in as `user`, both at once and by a change of user, and returns the outcomes.
async fn log_in(bed: &MysqlBed, gateway: &Running, user: &str, password: &str) -> [Outcome; 2] {
    let url = bed.url(&format!("{user}:{password}"), gateway.address);
    let first = mysql::try_connect(&url).await.map(drop);
    let mut conn = mysql::connect(&bed.url("native:pencil", gateway.address)).await;
    let options = ChangeUserOpts::new().with_user(Some(user.into()));
    let changed = conn
        .change_user(options.with_pass(Some(password.into())))
        .await;
    assert_eq!(conn.ping().await.is_ok(), changed.is_ok(), "{changed:?}");
    [first, changed]
}

type Outcome = Result<(), mysql_async::Error>;

/// Checks that `user` is served only locally, and that an account with a password is also remotely.
async fn assert_only_local(bed: &MysqlBed, balancers: &Balancers, user: &str, password: &str) {
    for outcome in log_in(bed, &balancers.remote, user, password).await {
        assert_unproven(mysql::refused(outcome));
    }
    let local = log_in(bed, &balancers.local, user, password).await;
    let proven = log_in(bed, &balancers.remote, "native", "pencil").await;
    local.into_iter().chain(proven).for_each(Result::unwrap);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mariadb_account_without_a_password_admits_only_local_clients() {
    let bed = MysqlBed::new().await;
    let balancers = Balancers::new(bed.settings()).await;
    let holder = bed.try_holder(balancers.remote.address, &[("orders/1", 5)]);
    assert_unproven(mysql::refused(holder.await));
    let marks = format!(
        "select count(*) from fence.hw where lck = '{}'",
        bed.lock("orders/1")
    );
    assert_eq!(mysql::number(&mut bed.admin().await, &marks).await, 0);
    assert_only_local(&bed, &balancers, "app", "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadbs_socket_authentication_admits_only_local_clients() {
    let name = Command::new("id").arg("-un").output().unwrap().stdout;
    let name = String::from_utf8(name).unwrap();
    // MariaDB's method accepts only the system user's own name, which may be that of `root`.
    let (flags, user, methods) = match is_mysql() {
        true => (
            &["--plugin-load-add=auth_socket.so"][..],
            "mapped",
            format!("with auth_socket as '{}'", name.trim()),
        ),
        false => (
            &[][..],
            name.trim(),
            "via mysql_native_password using 'invalid' or unix_socket".to_owned(),
        ),
    };
    let bed = MysqlBed::on(Arc::new(mysql::start_server(flags))).await;
    let account = [
        &format!("drop user if exists '{user}'@localhost")[..],
        &format!("create user '{user}'@localhost identified {methods}"),
        &format!("grant all on {}.* to '{user}'@localhost", bed.database),
    ];
    mysql::run_all(&mut bed.admin().await, &account).await;
    // MySQL caches the password, and then needs no TLS for it.
    mysql::connect(&bed.server.url("native:pencil", &bed.database)).await;
    let balancers =
        Balancers::new(to_mysql_socket(&bed).with_server("allow_superusers = true")).await;
    assert_only_local(&bed, &balancers, user, "wrong").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_password_is_changed_or_else_called_expired() {
    let bed = MysqlBed::alone().await;
    bed.sql("create user one identified by 'old', two identified by 'old' password expire")
        .await;
    let change = async |user: &str, tls: &str, gateway: &Running| {
        let mut client = tokio::process::Command::new("mariadb");
        client.args(["--no-defaults", "--connect-expired-password", tls]);
        client.args(["--skip-ssl-verify-server-cert", "-h127.0.0.1", "-pold"]);
        client.arg(format!("-P{}", gateway.address.port()));
        let set = match is_mysql() {
            true => "set password = 'new'",
            false => "set password = password('new')",
        };
        let output = client.args(["-u", user, "-e", set]).output().await.unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        output.status.success().then_some(()).ok_or(said)
    };
    let by_tcp = Balancers::new(bed.settings()).await;
    change("one", "--ssl", &by_tcp.remote).await.unwrap();

    // The gateway must ask for the account if the client encrypts its password with MySQL's key, or
    // if the socket may have accepted the client.
    let asking = match is_mysql() {
        true => by_tcp,
        false => Balancers::new(to_mysql_socket(&bed)).await,
    };
    let said = change("two", "--skip-ssl", &asking.remote)
        .await
        .unwrap_err();
    assert!(said.contains("password has expired. Change it"), "{said}");
    change("two", "--skip-ssl", &asking.local).await.unwrap();
}
