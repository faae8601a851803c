//! Gateways whose locks are in etcd: real holders by `etcdctl lock`, and each kind of server. Only
//! the holder of a lock can write, whatever has restarted.

mod members;
mod sharing;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use gateway::config::{Config, LockService, TlsFiles};
use gateway::lock_service::{Cell as _, EtcdCell};
use lockd_protocol::types::{LockName, Token};
use lockd_testbed::nginx;
use rustix::process::Signal;

use crate::common::etcd::{Etcd, Holder};
use crate::common::http::{call, call_until_ready};
use crate::common::mysql::MysqlBed;
use crate::common::redis::RedisBed;
use crate::common::{Bed, GatewayProcess, certificate, mysql, start_gateway, start_server, until};
use crate::lock_service::logins::{Queue, only_the_holder_logs_in, with_fenced_user};
use crate::lock_service::writers::{
    Mariadb, Outcome, Postgres, Redis, Writer, assert_refused, knows_no_less,
};

/// Hands a lock to a new holder while its first holder is paused. Returns the old holder's ticket,
/// and the new holder.
async fn change_hands<W: Writer>(
    etcd: &Etcd,
    lock: &str,
    connect: impl AsyncFn() -> W,
) -> (String, Holder) {
    let other = etcd.lock(&format!("{lock}-other"));
    let first = etcd.lock(lock);
    let mut next = etcd.queue(lock);
    let (mut paused, mut successor) = (connect().await, connect().await);
    paused.show(&first.ticket()).await.unwrap();
    paused.write().await.unwrap();

    let (revision, other_key) = (first.revision, &other.key);
    for (ticket, code, words) in [
        (next.ticket(), "FN003", "not held yet"),
        (
            format!("etcd:{}:{}", first.key, revision + 1000),
            "FN003",
            "created at revision",
        ),
        (
            format!("etcd:{}:{revision}", next.key),
            "FN001",
            "does not grant",
        ),
        (
            format!("etcd:{lock}/1f:{revision}"),
            "FN001",
            "does not grant",
        ),
        (
            format!("etcd:{other_key}:{revision}"),
            "FN003",
            "created at revision",
        ),
        (
            format!("etcd:{}", first.key),
            "FN003",
            "etcd:<key>:<revision>",
        ),
        ("lk1.forged".to_owned(), "FN003", "etcd:<key>:<revision>"),
    ] {
        assert_refused(successor.show(&ticket).await, code, words);
    }
    assert!(successor.write().await.is_err());

    etcd.expire(&first);
    next.is_granted();
    successor.show(&next.ticket()).await.unwrap();
    successor.write().await.unwrap();
    paused.assert_shut_out().await;
    assert_refused(
        paused.show(&first.ticket()).await,
        "FN001",
        "does not grant",
    );
    (first.ticket(), next)
}

/// While etcd is down, admitted sessions stay admitted, and no others are admitted.
async fn waits_for_etcd<W: Writer>(etcd: &mut Etcd, holder: &Holder, connect: impl AsyncFn() -> W) {
    let mut admitted = connect().await;
    admitted.show(&holder.ticket()).await.unwrap();
    etcd.stop();
    admitted.write().await.unwrap();
    let mut late = connect().await;
    let presented = late.show(&holder.ticket()).await;
    assert_refused(presented, "FN004", "no member of etcd answers");
    assert!(late.write().await.is_err());
    etcd.run();
    late.show(&holder.ticket()).await.unwrap();
    late.write().await.unwrap();
}

/// A gateway in a process of its own, with this etcd in place of a cell.
fn serve(etcd: &Etcd, dir: &Path, config: &str) -> GatewayProcess {
    start_gateway(&write(etcd, dir, config))
}

fn write(etcd: &Etcd, dir: &Path, config: &str) -> PathBuf {
    let file = dir.join("etcd.toml");
    std::fs::write(&file, etcd.in_place_of_cell(config)).unwrap();
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_writes_to_postgresql() {
    let mut etcd = Etcd::start();
    let bed = Bed::on(Arc::new(start_server())).await;
    let gateway = serve(&etcd, bed.dir.path(), &bed.config_text());
    let client = async || Postgres::connect(bed.url("app", gateway.address)).await;
    let (stale, holder) = change_hands(&etcd, "orders/1", client).await;
    waits_for_etcd(&mut etcd, &holder, client).await;
    drop(gateway);
    let mut bed = bed;
    bed.own_server().crash();
    bed.own_server().run().unwrap();
    let gateway = serve(&etcd, bed.dir.path(), &bed.config_text());
    let client = async || Postgres::connect(bed.url("app", gateway.address)).await;
    knows_no_less(&stale, &holder.ticket(), client).await;
    let TlsFiles { certificate, key } = certificate(bed.dir.path());
    let tls = format!("[tls]\ncertificate = {certificate:?}\nkey = {key:?}\n");
    let config = etcd.in_place_of_cell(&bed.config_text()) + &tls;
    std::fs::write(bed.dir.path().join("gateway.toml"), config).unwrap();
    let (code, said) = crate::processes::gateway(&bed, &["fences", "--json"]);
    let mark = holder.revision.to_string();
    assert!(code == Some(0) && said.contains(&mark), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_writes_to_mariadb() {
    let mut etcd = Etcd::start();
    let bed = MysqlBed::on(Arc::new(mysql::start_server(&[]))).await;
    let lock = format!("{}/orders/1", bed.database);
    let gateway = serve(&etcd, bed.dir.path(), &bed.config_text());
    let client = async || Mariadb::connect(bed.url("app", gateway.address)).await;
    let (stale, holder) = change_hands(&etcd, &lock, client).await;
    waits_for_etcd(&mut etcd, &holder, client).await;
    drop(gateway);
    let mut bed = bed;
    bed.own_server().crash();
    bed.own_server().run().unwrap();
    let gateway = serve(&etcd, bed.dir.path(), &bed.config_text());
    let client = async || Mariadb::connect(bed.url("app", gateway.address)).await;
    knows_no_less(&stale, &holder.ticket(), client).await;
}

/// An etcd with a lock's holder and waiter, and the holder of another lock.
struct Contest {
    holders: [Holder; 3],
    etcd: Etcd,
}

impl Contest {
    fn new(etcd: Etcd, lock: &str) -> Contest {
        let holders = [
            etcd.lock(lock),
            etcd.queue(lock),
            etcd.lock(&format!("{lock}-other")),
        ];
        Contest { holders, etcd }
    }
}

impl Queue for Contest {
    fn tokens(&self) -> [u64; 3] {
        self.holders.each_ref().map(|holder| holder.revision)
    }

    fn hand_over(&mut self) {
        self.etcd.expire(&self.holders[0]);
        self.holders[1].is_granted();
    }

    fn stop(&mut self) {
        self.etcd.stop();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_logs_in_to_postgresql() {
    let (etcd, bed) = (Etcd::start(), Bed::new().await);
    let gateway = serve(&etcd, bed.dir.path(), &with_fenced_user(&bed.config_text()));
    let contest = Contest::new(etcd, "orders/1");
    only_the_holder_logs_in(&bed, gateway.address, "orders/1", contest).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_logs_in_to_mariadb() {
    let (etcd, bed) = (Etcd::start(), MysqlBed::alone().await);
    let gateway = serve(&etcd, bed.dir.path(), &with_fenced_user(&bed.config_text()));
    let lock = bed.lock("orders/1");
    only_the_holder_logs_in(&bed, gateway.address, &lock, Contest::new(etcd, &lock)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_writes_to_redis() {
    let mut etcd = Etcd::start();
    let mut bed = RedisBed::with(&["--appendonly", "yes"]).await;
    let gateway = serve(&etcd, bed.dir.path(), &bed.config_text());
    let client = async || Redis(bed.app(gateway.address).await);
    let (stale, holder) = change_hands(&etcd, "orders/1", client).await;
    waits_for_etcd(&mut etcd, &holder, client).await;
    drop(gateway);
    bed.server.crash();
    bed.server.run().unwrap();
    bed.make_users().await;
    let gateway = serve(&etcd, bed.dir.path(), &bed.config_text());
    let client = async || Redis(bed.app(gateway.address).await);
    knows_no_less(&stale, &holder.ticket(), client).await;
}

/// A client that presents its ticket with each request.
struct Http<'a> {
    gateway: &'a GatewayProcess,
    ticket: String,
}

impl Http<'_> {
    async fn run(&self, method: &str) -> Outcome {
        let address = self.gateway.address;
        let reply = call(address, method, "/orders/1", Some(&self.ticket), "v").await;
        match reply.status {
            200..300 => Ok(()),
            status => Err(format!("{status} {}", reply.body)),
        }
    }
}

impl Writer for Http<'_> {
    async fn show(&mut self, ticket: &str) -> Outcome {
        let before = std::mem::replace(&mut self.ticket, ticket.to_owned());
        let presented = self.run("GET").await;
        // If the ticket is refused, this test client goes back to its previous ticket for later
        // requests.
        if presented.is_err() {
            self.ticket = before;
        }
        presented
    }

    async fn write(&mut self) -> Outcome {
        self.run("PUT").await
    }
}

/// The configuration of a gateway in front of nginx, with a control socket of this name.
fn http_config(server: &lockd_testbed::Server, name: &str) -> String {
    format!(
        "listen = \"127.0.0.1:0\"\n\
         [http]\nurl = \"http://127.0.0.1:{}\"\nlock = \"gateways/files\"\nsettle = \"1ms\"\n\
         control = \"{name}.sock\"\n\
         [[guard]]\npath = \"/orders/{{id}}\"\nlock = \"orders/{{id}}\"\n\
         [cell]\nclient_config = \"client.toml\"\n",
        server.port()
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_etcd_lock_holder_writes_over_http() {
    let etcd = Etcd::start();
    let server = nginx::start().unwrap_or_else(|error| panic!("{error}"));
    std::fs::create_dir(nginx::files(&server).join("orders")).unwrap();
    std::fs::write(nginx::files(&server).join("orders/1"), "start").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let first = serve(&etcd, dir.path(), &http_config(&server, "first"));
    let early = etcd.lock("orders/1");
    let done = call_until_ready(first.address, "PUT", "/orders/1", &early.ticket(), "v").await;
    assert!((200..300).contains(&done.status), "{done:?}");
    etcd.expire(&early);
    let client = async || Http {
        gateway: &first,
        ticket: String::new(),
    };
    let (stale, holder) = change_hands(&etcd, "orders/1", client).await;

    // Start the standby gateway now, so that it queues before any client takes the lock that the
    // active gateway will admit.
    let next = serve(&etcd, dir.path(), &http_config(&server, "next"));
    let waits = call(
        next.address,
        "PUT",
        "/orders/1",
        Some(&holder.ticket()),
        "v",
    )
    .await;
    assert!(waits.body.contains("not the active one"), "{waits:?}");
    let mut successor = etcd.queue("orders/1");
    etcd.expire(&holder);
    successor.is_granted();
    let mut current = client().await;
    current.show(&successor.ticket()).await.unwrap();
    current.write().await.unwrap();
    first.signal(Signal::KILL);
    // The next gateway becomes active when the first one's lease has expired.
    let ticket = successor.ticket();
    let taken = call_until_ready(next.address, "PUT", "/orders/1", &ticket, "v").await;
    assert!((200..300).contains(&taken.status), "{taken:?}");
    let late = call(
        next.address,
        "PUT",
        "/orders/1",
        Some(&holder.ticket()),
        "v",
    )
    .await;
    assert!(
        late.status == 412 && late.body.contains("FN001"),
        "{late:?}"
    );
    let client = async || Http {
        gateway: &next,
        ticket: String::new(),
    };
    knows_no_less(&stale, &successor.ticket(), client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holds_token_is_above_grants_during_the_wait() {
    let etcd = Etcd::start();
    let text = "listen = \"127.0.0.1:0\"\n[store]\ndata = \"store\"\n\
                [cell]\nclient_config = \"client.toml\"\n";
    let config = Config::parse(Path::new("etcd.toml"), &etcd.in_place_of_cell(text)).unwrap();
    let LockService::Etcd(config) = &config.locks else {
        panic!("not etcd")
    };
    let cell = EtcdCell::new(config).unwrap();
    let lock = LockName::new("gateways/test").unwrap();
    let before = etcd.lock(lock.as_str());
    let waiting = tokio::spawn({
        let (cell, lock) = (cell.clone(), lock.clone());
        async move { cell.hold(&lock).await.unwrap() }
    });
    until(async || etcd.revisions(lock.as_str()).len() == 2).await;
    let meanwhile = etcd.lock("orders/1");
    assert!(cell.grants(&lock, Token(before.revision)).await.unwrap());
    etcd.expire(&before);
    let hold = waiting.await.unwrap();
    assert!(hold.token() > Token(meanwhile.revision));
    hold.check().unwrap();

    // An operator deletes the gateway's key.
    etcd.ask(&["del", "gateways/test/", "--prefix"]);
    let why = hold.lost().await;
    assert!(why.contains("not there any more"), "{why}");
    assert_eq!(hold.check(), Err(why));
    // Dropping the gateway's lock guard frees the lock at once, not when its lease expires.
    drop(cell.hold(&lock).await.unwrap());
    until(async || etcd.revisions(lock.as_str()).is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_etcd_is_not_trusted() {
    let mut etcd = Etcd::start();
    let bed = Bed::new().await;
    let gateway = serve(&etcd, bed.dir.path(), &bed.config_text());
    let client =
        async |gateway: &GatewayProcess| Postgres::connect(bed.url("app", gateway.address)).await;
    for _ in 0..10 {
        etcd.ask(&["put", "something", "else"]);
    }
    let holder = etcd.lock("orders/1");
    let mut app = client(&gateway).await;
    app.show(&holder.ticket()).await.unwrap();
    etcd.roll_back();
    let again = etcd.lock("orders/1");
    assert!(again.revision < holder.revision);
    let presented = app.show(&again.ticket()).await;
    assert_refused(presented, "FN004", "restore it with --bump-revision");
    // A second gateway does not know that etcd was rolled back, but the database's mark still
    // refuses the lower token.
    let other = serve(&etcd, bed.dir.path(), &bed.config_text());
    let presented = client(&other).await.show(&again.ticket()).await;
    assert_refused(presented, "FN001", &format!("needs {}", holder.revision));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_works_with_tls_a_login_and_a_dead_member() {
    let bed = Bed::new().await;
    let dir = bed.dir.path();
    let files = certificate(dir);
    let (cert, key) = (files.certificate.display(), files.key.display());
    // If authentication is enabled, etcd refuses a client certificate with a common name.
    let (own_cert, own_key) = (dir.join("own-cert.pem"), dir.join("own-key.pem"));
    let made = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "ec", "-nodes", "-days", "2"])
        .args(["-pkeyopt", "ec_paramgen_curve:prime256v1"])
        .args(["-subj", "/O=gateway", "-keyout"])
        .arg(&own_key)
        .arg("-out")
        .arg(&own_cert)
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    let trusted = dir.join("trusted.pem");
    let read = |file: &Path| std::fs::read_to_string(file).unwrap();
    std::fs::write(&trusted, read(&files.certificate) + &read(&own_cert)).unwrap();
    let flags = [
        format!("--cert-file={cert}"),
        format!("--key-file={key}"),
        format!("--trusted-ca-file={}", trusted.display()),
        "--client-cert-auth".to_owned(),
        "--bcrypt-cost=4".to_owned(),
    ];
    let client = [
        ("ETCDCTL_CACERT", cert.to_string()),
        ("ETCDCTL_CERT", cert.to_string()),
        ("ETCDCTL_KEY", key.to_string()),
    ];
    let mut etcd = Etcd::start_with("https", &flags.each_ref().map(String::as_str), &client);
    for command in [
        "user add root:pw",
        "user add gateway:secret",
        "role add gateway",
        "role grant-permission gateway --prefix=true read orders/",
        "role grant-permission gateway --prefix=true read lockd/gateway/",
        "user grant-role gateway gateway",
        "user grant-role root root",
        "auth enable",
    ] {
        etcd.ask(&command.split(' ').collect::<Vec<_>>());
    }
    etcd.log_in("root:pw");
    let down = "endpoints = [\"https://127.0.0.1:1\", ";
    let with_login = format!(
        "ca = \"{cert}\"\ncertificate = {own_cert:?}\nkey = {own_key:?}\n\
         user = \"gateway\"\npassword = \"secret\"\n"
    );
    let config = etcd.in_place_of_cell(&bed.config_text()) + &with_login;
    let config = config.replace("endpoints = [", down);
    let file = dir.join("tls.toml");
    std::fs::write(&file, &config).unwrap();
    let gateway = start_gateway(&file);
    let mut app = Postgres::connect(bed.url("app", gateway.address)).await;
    let holder = etcd.lock("orders/1");
    show_until_answered(&mut app, &holder).await.unwrap();
    app.write().await.unwrap();
    // A change of permissions invalidates the auth tokens of all etcd users.
    etcd.ask(&[
        "role",
        "revoke-permission",
        "gateway",
        "orders/",
        "--prefix=true",
    ]);
    let presented = show_until_answered(&mut app, &holder).await;
    assert_refused(presented, "FN004", "permission denied");
    etcd.ask(&[
        "role",
        "grant-permission",
        "gateway",
        "--prefix=true",
        "read",
        "orders/",
    ]);
    show_until_answered(&mut app, &holder).await.unwrap();
    // A certificate with a common name is refused with etcd's own message.
    let named = config.replace("own-cert", "cert").replace("own-key", "key");
    for (config, words) in [
        (config.replace("secret", "wrong"), "authentication failed"),
        (named, "CommonName"),
    ] {
        std::fs::write(&file, config).unwrap();
        let gateway = start_gateway(&file);
        let mut app = Postgres::connect(bed.url("app", gateway.address)).await;
        assert_refused(show_until_answered(&mut app, &holder).await, "FN004", words);
    }
}

/// Presents a ticket again if etcd timed out, as its handshake and login can on a busy machine.
async fn show_until_answered(app: &mut Postgres, holder: &Holder) -> Outcome {
    let mut outcome = Ok(());
    until(async || {
        outcome = app.show(&holder.ticket()).await;
        !matches!(&outcome, Err(text) if text.contains("no answer within"))
    })
    .await;
    outcome
}
