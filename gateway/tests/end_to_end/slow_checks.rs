//! A slow check of the fence finishes, and holds up nothing but a new primary. A forwarder holds
//! back one of the check's queries. `mysql::slow_checks` runs the shared scenarios too.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gateway::backend::postgres::check::check;
use gateway::limits::{CHECK_QUERY_TIMEOUT, RECHECK_TIMEOUT};
use gateway::net::upstream::CallError;
use gateway::telemetry::findings::Finding;
use lockd::dev::DevCell;
use lockd_testbed::Server;
use lockd_testbed::forwarder::Forwarder;
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;

use crate::common::{
    Bed, GatewayProcess, SHORT_TIMEOUT, connect, in_time, run_gateway, start_gateway, start_server,
    try_connect, until, with_startup_tickets,
};
use crate::monitoring::{get, metric};

/// A word in the check's query that follows `fence.observes()`, and precedes those about tables.
const QUERY: &str = "pg_read_all_stats";

const OPEN_FENCE: &str = "alter table orders disable trigger all";

/// A lock that a real cell has granted, for a gateway that must have its ticket confirmed.
pub(crate) struct Grant {
    pub(crate) ticket: String,
    _held: (lockd_client::LockGuard, lockd_client::Client),
    cell: DevCell,
}

impl Grant {
    pub(crate) async fn of(lock: &str) -> Grant {
        let cell = DevCell::start(None).unwrap();
        let client = lockd_client::Client::builder().config_file(cell.client_config());
        let client = client.unwrap().connect().await.unwrap();
        let guard = client.lock(lock).acquire().await.unwrap();
        Grant {
            ticket: guard.ticket().unwrap().to_string(),
            _held: (guard, client),
            cell,
        }
    }

    /// Returns a gateway's configuration with this cell.
    pub(crate) fn with_cell(&self, text: &str) -> String {
        text.replace("client.toml", self.cell.gateway_config().to_str().unwrap())
    }
}

/// A gateway process behind a forwarder.
pub(crate) struct Site {
    pub(crate) gateway: GatewayProcess,
    forwarder: Forwarder,
    dir: PathBuf,
    /// A word that only the check sends.
    query: &'static str,
}

impl Site {
    pub(crate) async fn new(dir: &Path, text: &str, server: &Server, query: &'static str) -> Site {
        let forwarder = forwarder_to(server).await;
        let text = text.replace(&server.address(), &forwarder.address.to_string());
        let file = dir.join("gateway.toml");
        std::fs::write(&file, format!("metrics = 'unix:metrics'\n{text}")).unwrap();
        let gateway = spawn_blocking(move || start_gateway(&file)).await.unwrap();
        Site {
            gateway,
            forwarder,
            dir: dir.to_owned(),
            query,
        }
    }

    /// Reloads and drains the gateway beside a held check. Another check then outlasts
    /// [`RECHECK_TIMEOUT`] and further signals, and must notice the effect of `open_fence`.
    pub(crate) async fn work_beside_slow_checks(
        mut self,
        serves_superusers: impl AsyncFn() -> bool,
        open_fence: impl AsyncFnOnce(),
    ) {
        self.hold_check().await;
        self.pass_new_checks();
        self.allow_superusers();
        self.gateway.signal(Signal::HUP);
        until(serves_superusers).await;
        assert_eq!(self.metric("fence_unchecked").await, 0.0);
        release(&self.forwarder).await;

        self.hold_check().await;
        let outlasted = tokio::time::sleep(RECHECK_TIMEOUT + Duration::from_secs(1));
        open_fence().await;
        self.gateway.signal(Signal::HUP);
        let file = self.dir.join("gateway.toml");
        let drain = move || run_gateway(&["drain", "--timeout", "0s"], &file);
        spawn_blocking(drain).await.unwrap();
        outlasted.await;
        until(async || TcpStream::connect(self.gateway.address).await.is_err()).await;
        assert_eq!(self.metric("fence_unchecked").await, 0.0);
        assert_eq!(self.forwarder.line.held_requests(), 1, "it started again");
        release(&self.forwarder).await;
        until(async || self.metric("fence_open").await == 1.0).await;

        self.hold_check().await;
        self.gateway.signal(Signal::TERM);
        let code = spawn_blocking(move || self.gateway.wait()).await;
        assert_eq!(code.unwrap(), Some(0));
    }

    /// Restarts the server between two probes, which contain the word `probe`. A session that
    /// begins before the next probe, and a login that has begun by then, must both succeed.
    pub(crate) async fn work_across_restart<S>(
        &self,
        (server, probe): (&mut Server, &'static str),
        log_in: impl AsyncFn(SocketAddr) -> S,
        work: impl AsyncFn(&mut S),
    ) {
        // The paused gateway cannot notice that the server is down.
        self.gateway.signal(Signal::STOP);
        server.stop();
        server.run().unwrap();
        self.forwarder.line.hold_requests(Some(probe));
        self.gateway.signal(Signal::CONT);
        let mut early = log_in(self.gateway.address).await;

        let client = Forwarder::to(self.gateway.address).await.unwrap();
        client.line.hold_requests(Some("app"));
        let (mut late, ()) = tokio::join!(log_in(client.address), async {
            until_held(&client, 1).await;
            self.gateway.signal(Signal::STOP);
            release(&self.forwarder).await;
            self.forwarder.line.hold_requests(Some(self.query));
            self.gateway.signal(Signal::CONT);
            until(async || get(&self.dir, "/readyz").await.contains("switching")).await;
            release(&client).await;
            work(&mut early).await;
            until_held(&self.forwarder, 1).await;
            release(&self.forwarder).await;
        });
        work(&mut early).await;
        work(&mut late).await;
    }

    /// Starts a check by SIGHUP, and waits until its query is held.
    async fn hold_check(&self) {
        // The gateway listens for the signal by the time that it serves its metrics.
        self.metric("fence_open").await;
        self.forwarder.line.hold_requests(Some(self.query));
        self.gateway.signal(Signal::HUP);
        until_held(&self.forwarder, 1).await;
    }

    fn pass_new_checks(&self) {
        self.forwarder.line.hold_requests(Some("in no query"));
    }

    fn allow_superusers(&self) {
        let file = self.dir.join("gateway.toml");
        let text = std::fs::read_to_string(&file).unwrap();
        let text = text.replace("\nurl =", "\nallow_superusers = true\nurl =");
        std::fs::write(file, text).unwrap();
    }

    async fn metric(&self, name: &str) -> f64 {
        let metrics = get(&self.dir, "/metrics").await;
        metric(&metrics, &format!("lockd_gateway_{name}"), "")
    }
}

pub(crate) async fn forwarder_to(server: &Server) -> Forwarder {
    let address = server.address().parse().unwrap();
    Forwarder::to(address).await.unwrap()
}

pub(crate) async fn until_held(forwarder: &Forwarder, requests: usize) {
    until(async || forwarder.line.held_requests() >= requests).await;
}

pub(crate) async fn release(forwarder: &Forwarder) {
    forwarder.line.hold_requests(None);
    until(async || forwarder.line.held_requests() == 0).await;
}

/// Asserts that `check` fails in time if its request with this word gets no answer.
pub(crate) async fn assert_times_out(
    forwarder: &Forwarder,
    word: &'static str,
    check: impl Future<Output = Result<Vec<Finding>, CallError>>,
) {
    forwarder.line.hold_requests(Some(word));
    let skip_the_wait = async {
        until_held(forwarder, 1).await;
        tokio::time::pause();
        tokio::time::advance(CHECK_QUERY_TIMEOUT).await;
        tokio::time::resume();
    };
    let (found, ()) = tokio::join!(in_time(check), skip_the_wait);
    let error = found.unwrap_err().to_string();
    assert!(error.contains("check within 30 s"), "{word}: {error}");
    release(forwarder).await;
}

async fn site_of(bed: &Bed) -> Site {
    Site::new(bed.dir.path(), &bed.config_text(), &bed.server, QUERY).await
}

#[tokio::test]
async fn a_slow_check_finishes_and_delays_no_reload_drain_or_stop() {
    let bed = Bed::new().await;
    let site = site_of(&bed).await;
    let url = bed.url("postgres", site.gateway.address);
    Box::pin(site.work_beside_slow_checks(
        async || try_connect(&url).await.is_ok(),
        async || bed.admin().await.batch_execute(OPEN_FENCE).await.unwrap(),
    ))
    .await;
}

#[tokio::test]
async fn a_reload_that_outlasts_a_stall_ends_no_session() {
    let bed = Bed::new().await;
    let site = site_of(&bed).await;
    let session = connect(&bed.url("app", site.gateway.address)).await;
    site.metric("fence_open").await;
    site.forwarder.line.cut();
    site.allow_superusers();
    site.gateway.signal(Signal::HUP);
    // The reload's probe times out, and its check then succeeds.
    tokio::time::sleep(gateway::limits::SURVEY_TIMEOUT + Duration::from_secs(3)).await;
    site.forwarder.line.heal();
    let url = bed.url("postgres", site.gateway.address);
    until(async || try_connect(&url).await.is_ok()).await;
    session.batch_execute("select 1").await.unwrap();
}

#[tokio::test]
async fn a_reload_of_only_timeouts_needs_no_server_and_keeps_the_findings() {
    let bed = Bed::new().await;
    let site = site_of(&bed).await;
    site.metric("fence_open").await;
    bed.admin().await.batch_execute(OPEN_FENCE).await.unwrap();
    site.gateway.signal(Signal::HUP);
    until(async || site.metric("fence_open").await == 1.0).await;
    site.forwarder.line.cut();
    let file = site.dir.join("gateway.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("handshake_timeout = '1s'\n{text}")).unwrap();
    site.gateway.signal(Signal::HUP);
    // Under the default timeout, a silent client stays connected for much longer.
    until(async || {
        let mut client = TcpStream::connect(site.gateway.address).await.unwrap();
        let closed = tokio::time::timeout(SHORT_TIMEOUT, client.read_u8());
        closed.await.is_ok()
    })
    .await;
    assert_eq!(site.metric("fence_open").await, 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_on_a_restarted_server_outlast_its_discovery() {
    let mut bed = Bed::on(Arc::new(start_server())).await;
    let grant = Grant::of("orders/1").await;
    let (text, url) = (
        grant.with_cell(&bed.config_text()),
        bed.url("app", "ADDRESS"),
    );
    let site = Site::new(bed.dir.path(), &text, &bed.server, QUERY).await;
    let log_in = async |address: SocketAddr| {
        let url = url.replace("ADDRESS", &address.to_string());
        connect(&with_startup_tickets(&url, &grant.ticket)).await
    };
    let server = (Arc::get_mut(&mut bed.server).unwrap(), "'wal_level')");
    Box::pin(site.work_across_restart(server, log_in, async |client| {
        let write = "update orders set v = 'new' where id = 1";
        client.batch_execute(write).await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn an_unanswered_login_or_query_fails_the_check() {
    let bed = Bed::new().await;
    let (forwarder, mut config) = (forwarder_to(&bed.server).await, bed.postgres());
    config.port = forwarder.address.port();
    for word in ["application_name", QUERY] {
        assert_times_out(&forwarder, word, Box::pin(check(&config))).await;
    }
}

#[tokio::test]
async fn a_failover_replaces_the_checks_in_flight_and_waits_for_its_own() {
    let (old, new) = (Bed::new().await, Bed::on(Arc::new(start_server())).await);
    let rename = format!("alter database {} rename to {}", new.database, old.database);
    let admin = connect(&new.server.url("postgres", "postgres")).await;
    until(async || admin.batch_execute(&rename).await.is_ok()).await;
    let site = site_of(&old).await;
    site.hold_check().await;
    site.allow_superusers();
    site.gateway.signal(Signal::HUP);
    until_held(&site.forwarder, 2).await;

    // The periodic check and the reload keep their connections, and would find an open fence.
    site.forwarder
        .redirect(new.server.address().parse().unwrap());
    let end_others = "select pg_terminate_backend(pid) from pg_stat_activity
        where datname = current_database() and usename = 'fence_gateway'
          and query <> 'select fence.observes()'";
    for sql in [OPEN_FENCE, end_others] {
        old.admin().await.batch_execute(sql).await.unwrap();
    }
    until_held(&site.forwarder, 4).await;
    until(async || get(&site.dir, "/readyz").await.contains("switching")).await;
    assert_eq!(site.metric("fence_unchecked").await, 0.0);

    release(&site.forwarder).await;
    let url = old.url("postgres", site.gateway.address);
    until(async || try_connect(&url).await.is_ok()).await;
    assert_eq!(site.metric("fence_open").await, 0.0);
}
