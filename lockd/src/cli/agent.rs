//! `lockd agent`: locks for programs in any language, over HTTP on their own machine.
//!
//! A lock is held by a long-lived request. The response begins when the lock is granted, continues
//! while it is held, and ends if it is lost. Closing the connection releases the lock, so the
//! kernel releases it for a program that has died. For clients that cannot read a streaming
//! response, locks are kept for a stated time.
//!
//! * `request`: parses requests, and defines refusals.
//! * `answer`: the JSON that describes a lock. `holding`: the streaming response.
//! * `keeping`: locks that are kept between requests.
//! * `keys`, `orphans`: how a restarted agent finds and releases kept locks.
//! * `losses`: the reasons why kept locks were lost.
//! * `hangups`: orders a release by a closed connection before later requests.
//! * `terraform`: locks for Terraform's HTTP backend.
//! * `credentials`: reloads the certificate. `metrics`: metrics.

mod answer;
mod credentials;
mod hangups;
mod holding;
mod keeping;
mod keys;
mod losses;
mod metrics;
mod orphans;
mod request;
mod terraform;

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use lockd_client::{Client, ClientBuilder, SessionBuilder};
use lockd_runtime::listen::{Accepted, Address, Listener, Stream};
use lockd_runtime::logging::{self, LogFormat, Traced};
use lockd_runtime::open_files;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use self::answer::Answer;
use self::credentials::Credentials;
use self::hangups::{ConnectionId, Hangups};
use self::keeping::Keeping;
use self::keys::Proof;
use self::metrics::Metrics;
use self::request::{Asked, Refusal, Wanted};
use super::config::ConfigArgs;
use super::exit::Failure;
use super::labels::{self, Label};
use super::{output, run_async};
use crate::limits::AGENT_REQUEST_TIMEOUT;

/// The beginning of the description of every agent's sessions.
const DESCRIPTION_PREFIX: &str = "lockd agent[";

/// Permissions of the Unix socket's file: its user and its group may take locks.
const SOCKET_MODE: u32 = 0o660;

/// How long a stopping agent waits so that lock holders can read that their locks are lost.
const FAREWELL: Duration = Duration::from_secs(1);

/// Pause after a failed accept, for example when there are too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Shortest time between two warnings about failed accepts.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Serves locks over HTTP to programs on this machine, in any language
///
/// POST /locks with a JSON object, such as {"lock": "orders/42", "wait": "5s"}, is answered when
/// the lock is granted. The response stays open: each line is a JSON object that says for how long
/// the lock is at least held. Closing the connection releases the lock.
///
/// With "hold", such as {"lock": "orders/42", "hold": "30s"}, the response is one object, and the
/// agent keeps the lock for that time. A POST to the "path" in that object renews the lock, and a
/// DELETE releases it.
///
/// Terraform's HTTP backend locks its state here: lock_address and unlock_address are
/// http://127.0.0.1:7480/terraform/NAME.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Where the agent listens: a local address of this machine, or unix:PATH
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7480", value_parser = local)]
    listen: Address,
    /// How long locks stay held if the agent dies or is cut off from the cell
    #[arg(long, value_name = "TIME", default_value = "10s",
          value_parser = lockd_runtime::durations::parse)]
    ttl: Duration,
    /// A label of the session, for `lockd sessions` and `lockd who`; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = labels::parse)]
    labels: Vec<Label>,
    /// Serve monitoring systems here, at /metrics, /healthz and /readyz: an address, or unix:PATH
    #[arg(long, value_name = "ADDRESS", value_parser = anywhere)]
    metrics: Option<Address>,
    /// The format of the log on stderr
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
    #[command(flatten)]
    config: ConfigArgs,
}

fn anywhere(text: &str) -> Result<Address, String> {
    Address::parse(Path::new("."), text)
}

/// Parses an address that other machines cannot reach, because any program that can connect can
/// take locks.
pub(super) fn local(text: &str) -> Result<Address, String> {
    match anywhere(text)? {
        Address::Tcp(address) if !address.is_local() => Err(format!(
            "any host that reaches {address} could take locks as this client: give an address \
             such as 127.0.0.1:7480, or unix:PATH"
        )),
        address => Ok(address),
    }
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let cells = args.config.load_cells()?;
    let traced = Traced {
        service: "lockd-agent",
        cell: cells.own().cell,
    };
    logging::start(args.log_format, "info", Some(traced));
    open_files::raise_limit();
    run_async(async {
        let failed = |error| {
            Failure::other(format!(
                "cannot install the agent's signal handlers: {error}"
            ))
        };
        let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        let reloads = args.config.reloads()?;
        // Load the configuration again now that its files are watched, so that no change is missed.
        let cells = args.config.load_cells()?;
        let credentials = Credentials {
            source: &args.config,
            reloads,
            current: cells.own().clone(),
        };
        let metrics = Metrics::new();
        credentials.report_expiry(&metrics);
        // The agent drops a guard as it reports the loss, before the holder's work has stopped.
        let builder = Client::builder()
            .leave_lost_sessions()
            .cells(cells)
            .ttl(args.ttl);
        let builder = builder.description(description());
        let add = |client: ClientBuilder, (key, value): &Label| client.label(key, value);
        let client = args.labels.iter().fold(builder, add).connect().await?;
        let closed = Hangups::new().map_err(|error| {
            Failure::other(format!(
                "cannot set up the detection of closed client connections: {error}"
            ))
        })?;
        let listener = match &args.metrics {
            Some(address) => Some(listen(address).await?),
            None => None,
        };
        let monitored = metrics.clone().serve(listener, client.clone());
        let (listener, bound) = listen(&args.listen).await?;
        let agent = Agent {
            place_tag: keys::place_tag(&bound).into(),
            client,
            hangups: Arc::new(closed),
            labels: Arc::from(args.labels.as_slice()),
            tell_every: args.ttl / 3,
            keeping: Keeping::new(metrics.clone()),
            metrics: metrics.clone(),
        };
        output::print(&format!("listening on {bound}\n"))?;
        lockd_runtime::supervisor::notify_ready();
        let mut served = JoinSet::new();
        tokio::select! {
            never = agent.serve(&listener, &mut served) => match never {},
            never = monitored => match never {},
            never = credentials.keep_current(&agent.client, &metrics) => match never {},
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        // Closing the agent's client ends all held locks, and notifies the programs that hold them.
        agent.client.close().await;
        let told = async { while served.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(FAREWELL, told).await;
        Ok(ExitCode::SUCCESS)
    })
}

/// The agent's state, shared by all HTTP requests.
#[derive(Clone)]
struct Agent {
    client: Client,
    labels: Arc<[Label]>,
    /// Marks Terraform's sessions, so that `force-unlock` finds them here after a restart.
    place_tag: Arc<str>,
    /// Interval at which a holder is told that it still holds its lock.
    tell_every: Duration,
    keeping: Keeping,
    hangups: Arc<Hangups>,
    metrics: Metrics,
}

impl Agent {
    async fn serve(&self, listener: &Listener, served: &mut JoinSet<()>) -> Infallible {
        let mut next_warning = Instant::now();
        loop {
            while served.try_join_next().is_some() {}
            match self.accept(listener).await {
                Ok((id, stream)) => drop(served.spawn(self.clone().converse(id, stream))),
                Err(error) => {
                    if Instant::now() >= next_warning {
                        next_warning = Instant::now() + ACCEPT_WARNING_INTERVAL;
                        let (limit, remedy) = (open_files::limit(), open_files::REMEDY);
                        tracing::warn!(%error, limit, remedy, "cannot accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn accept(&self, listener: &Listener) -> io::Result<(ConnectionId, Box<dyn Stream>)> {
        match listener.accept().await? {
            Accepted::Tcp(stream, _) => {
                stream.set_nodelay(true)?;
                Ok((self.hangups.watch(&stream)?, Box::new(stream)))
            }
            Accepted::Unix(stream) => Ok((self.hangups.watch(&stream)?, Box::new(stream))),
        }
    }

    /// Serves one request. The connection and the response end together.
    async fn converse(self, id: ConnectionId, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
        let _connected = self.metrics.connected();
        let service = service_fn(|request| {
            let agent = self.clone();
            async move {
                let answer = agent.answer(id, request).await;
                let answer = answer.unwrap_or_else(Refusal::answer);
                agent.metrics.answered(answer.status());
                Ok::<_, Infallible>(answer)
            }
        });
        // Ignore an error in serving the HTTP connection: it means that the client disconnected,
        // which it may do at any time.
        let _ = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(AGENT_REQUEST_TIMEOUT)
            .keep_alive(false)
            .serve_connection(TokioIo::new(&mut stream), service)
            .await;
        // Keep the socket open until its lock's release is sent, because closing it would hide the
        // hang-up from `Hangups`, which orders releases before later requests.
        self.hangups.ended(id).await;
    }

    async fn answer(
        &self,
        id: ConnectionId,
        request: Request<Incoming>,
    ) -> Result<Response<Answer>, Refusal> {
        let asked = request::read(request).await?;
        self.hangups.settle().await;
        let wanted = match asked {
            Asked::Locks(wanted) => wanted,
            Asked::Renew(key) => return self.renew(&key).await,
            Asked::GiveBack(key) => return self.give_back(&key).await,
            Asked::TerraformLock(lock, run) => return terraform::lock(self, lock, &run).await,
            Asked::TerraformUnlock(lock, run) => return terraform::unlock(self, &lock, &run).await,
        };
        let Some(hold) = wanted.hold()? else {
            let lasting = self.hangups.lasting(id);
            let guard = wanted.acquire(&self.client, &self.metrics).await?;
            return Ok(holding::answer(
                guard,
                lasting,
                self.tell_every,
                self.metrics.clone(),
            ));
        };
        self.keep(wanted, hold, Proof::random()?).await
    }

    /// Acquires the requested locks in a dedicated session, and keeps them for `hold`.
    async fn keep(
        &self,
        wanted: Wanted,
        hold: Duration,
        proof: Proof,
    ) -> Result<Response<Answer>, Refusal> {
        let description = match &proof {
            Proof::Secret(_) => format!("{} {}", description(), proof.tag()),
            Proof::Run(_) => format!("{} {} {}", description(), proof.tag(), self.place_tag),
        };
        let session = self.client.session().description(description);
        let add = |session: SessionBuilder, (key, value): &Label| session.label(key, value);
        let session = self.labels.iter().fold(session, add);
        self.keeping.acquire(session, wanted, hold, proof).await
    }

    async fn renew(&self, key: &str) -> Result<Response<Answer>, Refusal> {
        match self.keeping.renew(key).await {
            Some(answer) => Ok(answer),
            None => Err(orphans::refuse_renewal(&self.client, key).await),
        }
    }

    async fn give_back(&self, key: &str) -> Result<Response<Answer>, Refusal> {
        match self.keeping.give_back(key).await {
            Some(answer) => Ok(answer),
            None => orphans::release(&self.client, key).await,
        }
    }
}

fn description() -> String {
    let (pid, host) = (std::process::id(), lockd_runtime::os::host_name());
    format!("{DESCRIPTION_PREFIX}{pid}] on {host}")
}

async fn listen(address: &Address) -> Result<(Listener, Address), Failure> {
    let cannot = |error| Failure::other(format!("cannot listen on {address}: {error}"));
    let listener = Listener::bind(address, SOCKET_MODE).await.map_err(cannot)?;
    let bound = listener.address().map_err(cannot)?;
    Ok((listener, bound))
}
