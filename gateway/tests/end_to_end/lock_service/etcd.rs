//! Gateways whose locks are in etcd: real holders by `etcdctl lock`, and each kind of server. Only
//! the holder of a lock can write, whatever has restarted.

mod members;
mod sharing;

use std::path::Path;
use std::process::Command;

use gateway_core::lock_service::Cell as _;
use gateway_fixtures::etcd::{Etcd, Holder};
use gateway_fixtures::http::{call, call_until_ready, files_settings};
use gateway_fixtures::redis::RedisBed;
use gateway_fixtures::scenarios::commands::{expect_gateway, succeed};
use gateway_fixtures::{Database, Fixture, GatewayProcess, certificate, start_gateway, until};
use lockd_protocol::types::{LockName, Token};
use lockd_testbed::nginx;
use rustix::process::Signal;

use crate::lock_service::logins::{Queue, only_the_holder_logs_in, with_fenced_user};
use crate::lock_service::writers::{Outcome, Writer, assert_refused, knows_no_less};

/// Hands a lock to a new holder while its first holder is paused. Returns the old holder's ticket,
/// and the new holder.
async fn change_hands(
    etcd: &Etcd,
    lock: &str,
    connect: impl AsyncFn() -> Writer,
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
async fn waits_for_etcd(etcd: &mut Etcd, holder: &Holder, connect: impl AsyncFn() -> Writer) {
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

/// Hands the lock on, and restarts etcd, the gateway and the database server.
async fn only_the_holder_writes(mut bed: Fixture) {
    let mut etcd = Etcd::start();
    let gateway = etcd.serve(bed.settings(), &bed.dir);
    let client = async || Writer::connect(&bed, gateway.address).await;
    let (stale, holder) = change_hands(&etcd, &bed.lock("orders/1"), client).await;
    waits_for_etcd(&mut etcd, &holder, client).await;
    drop(gateway);
    bed.own_server().crash();
    bed.own_server().run().unwrap();
    if bed.kind == Database::Redis {
        let redis = RedisBed(bed);
        redis.make_users().await;
        bed = redis.into();
    }
    let gateway = etcd.serve(bed.settings(), &bed.dir);
    let client = async || Writer::connect(&bed, gateway.address).await;
    knows_no_less(&stale, &holder.ticket(), client).await;

    certificate(bed.dir.path());
    let tls = "tls = { certificate = 'cert.pem', key = 'key.pem' }";
    let file = etcd
        .in_place_of_cell(bed.settings().with(tls))
        .write(&bed.dir);
    expect_gateway(
        &["fences", "--json"],
        &file,
        0,
        &holder.revision.to_string(),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_writes_to_postgresql() {
    Box::pin(only_the_holder_writes(
        Fixture::alone(Database::Postgres).await,
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_writes_to_mariadb() {
    Box::pin(only_the_holder_writes(
        Fixture::alone(Database::Mysql).await,
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_writes_to_redis() {
    let bed = RedisBed::with(&["--appendonly", "yes"]).await;
    Box::pin(only_the_holder_writes(bed.into())).await;
}

/// An etcd with a lock's holder and waiter, and the holder of another lock.
struct Contest {
    holders: [Holder; 3],
    etcd: Etcd,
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

async fn contend_for_login(bed: Fixture) {
    let (etcd, lock) = (Etcd::start(), bed.lock("orders/1"));
    let gateway = etcd.serve(with_fenced_user(&bed), &bed.dir);
    let other = format!("{lock}-other");
    let holders = [etcd.lock(&lock), etcd.queue(&lock), etcd.lock(&other)];
    only_the_holder_logs_in(&bed, gateway.address, Contest { holders, etcd }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_logs_in_to_postgresql() {
    contend_for_login(Fixture::new(Database::Postgres).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_holder_of_a_lock_in_etcd_logs_in_to_mariadb() {
    contend_for_login(Fixture::alone(Database::Mysql).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_etcd_lock_holder_writes_over_http() {
    let etcd = Etcd::start();
    let server = nginx::start().unwrap_or_else(|error| panic!("{error}"));
    std::fs::create_dir(nginx::files(&server).join("orders")).unwrap();
    std::fs::write(nginx::files(&server).join("orders/1"), "start").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let serve = |name| etcd.serve(files_settings(&server, name, "1ms"), &dir);
    let put =
        async |gateway, ticket: &str| call(gateway, "PUT", "/orders/1", Some(ticket), "v").await;
    let first = serve("first");
    let early = etcd.lock("orders/1");
    let done = call_until_ready(first.address, "PUT", "/orders/1", &early.ticket(), "v").await;
    assert!((200..300).contains(&done.status), "{done:?}");
    etcd.expire(&early);
    let client = async || Writer::over_http(first.address);
    let (stale, holder) = change_hands(&etcd, "orders/1", client).await;

    // Start the standby gateway now, so that it queues before any client takes the lock that the
    // active gateway will admit.
    let next = serve("next");
    let waits = put(next.address, &holder.ticket()).await;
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
    let late = put(next.address, &holder.ticket()).await;
    assert!(
        late.status == 412 && late.body.contains("FN001"),
        "{late:?}"
    );
    let client = async || Writer::over_http(next.address);
    knows_no_less(&stale, &successor.ticket(), client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holds_token_is_above_grants_during_the_wait() {
    let etcd = Etcd::start();
    let cell = members::cell(&format!("endpoints = [{:?}]", etcd.url()));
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
    let bed = Fixture::new(Database::Postgres).await;
    let gateway = etcd.serve(bed.settings(), &bed.dir);
    let client = async |gateway: &GatewayProcess| Writer::connect(&bed, gateway.address).await;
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
    let other = etcd.serve(bed.settings(), &bed.dir);
    let presented = client(&other).await.show(&again.ticket()).await;
    assert_refused(presented, "FN001", &format!("needs {}", holder.revision));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_works_with_tls_a_login_and_a_dead_member() {
    let bed = Fixture::new(Database::Postgres).await;
    let dir = bed.dir.path();
    let files = certificate(dir);
    let (cert, key) = (files.certificate.display(), files.key.display());
    // If authentication is enabled, etcd refuses a client certificate with a common name.
    let request = "req -x509 -newkey ec -nodes -days 2 -pkeyopt ec_paramgen_curve:prime256v1 \
                   -subj /O=gateway -keyout own-key.pem -out own-cert.pem";
    succeed(
        Command::new("openssl")
            .args(request.split(' '))
            .current_dir(dir),
    );
    let trusted = dir.join("trusted.pem");
    let read = |file: &Path| std::fs::read_to_string(file).unwrap();
    std::fs::write(
        &trusted,
        read(&files.certificate) + &read(&dir.join("own-cert.pem")),
    )
    .unwrap();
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
    let dead = lockd_testbed::free_address().unwrap();
    let settings = etcd.in_place_of_cell(bed.settings()).with(&format!(
        "[locks]\nendpoints = ['https://{dead}', '{}']\nca = 'cert.pem'\n\
         certificate = 'own-cert.pem'\nkey = 'own-key.pem'\nuser = 'gateway'\npassword = 'secret'",
        etcd.url()
    ));
    let gateway = start_gateway(&settings.write(dir));
    let mut app = Writer::connect(&bed, gateway.address).await;
    let holder = etcd.lock("orders/1");
    show_until_answered(&mut app, &holder).await.unwrap();
    app.write().await.unwrap();
    // A change of permissions invalidates the auth tokens of all etcd users.
    let ask = |command: &str| etcd.ask(&Vec::from_iter(command.split(' ')));
    ask("role revoke-permission gateway orders/ --prefix=true");
    let presented = show_until_answered(&mut app, &holder).await;
    assert_refused(presented, "FN004", "permission denied");
    ask("role grant-permission gateway --prefix=true read orders/");
    show_until_answered(&mut app, &holder).await.unwrap();
    // A certificate with a common name is refused with etcd's own message.
    let named = "locks = { certificate = 'cert.pem', key = 'key.pem' }";
    for (change, words) in [
        ("locks.password = 'wrong'", "authentication failed"),
        (named, "CommonName"),
    ] {
        let gateway = start_gateway(&settings.clone().with(change).write(dir));
        let mut app = Writer::connect(&bed, gateway.address).await;
        assert_refused(show_until_answered(&mut app, &holder).await, "FN004", words);
    }
}

/// Presents a ticket again if etcd timed out, as its handshake and login can on a busy machine.
async fn show_until_answered(app: &mut Writer, holder: &Holder) -> Outcome {
    let mut outcome = Ok(());
    until(async || {
        outcome = app.show(&holder.ticket()).await;
        !matches!(&outcome, Err(text) if text.contains("no answer within"))
    })
    .await;
    outcome
}
