//! The client builder: settings, their validation, and the first connection.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tracing::{Instrument as _, field};

use crate::background::{Background, TaskRunner};
use crate::cells::Cells;
use crate::client::Client;
use crate::clock::Clock;
use crate::config::ClientConfig;
use crate::core::EndpointCore;
use crate::dial_history::DialHistory;
use crate::dialer::Dialer;
use crate::error::{ConfigError, ConnectError};
use crate::handle::Shared;
use crate::link::Link;
use crate::session_builder::{SessionChoice, invalid, new_session, new_sessions};
use crate::source::ConfigSource;
use crate::task::Task;
use crate::trace;
use crate::transport::Transport;

const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Settings of a client and its first session. One client is enough for a whole program.
///
/// ```
/// use lockd_client::Client;
/// use std::{path::Path, time::Duration};
///
/// async fn connect(client_toml: &Path) -> anyhow::Result<Client> {
///     let builder = Client::builder()
///         .config_file(client_toml)?
///         .ttl(Duration::from_secs(30)) // after a crash, the locks stay taken for this long
///         .description("billing worker"); // shown by `lockd who`
///     Ok(builder.connect().await?)
/// }
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// #     let cell = lockd::dev::DevCell::start(None)?;
/// #     connect(&cell.client_config()).await.map(drop)
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing happens until `connect`"]
pub struct ClientBuilder {
    cells: Option<Cells>,
    transport: Option<Transport>,
    session: SessionChoice,
    connect_timeout: Duration,
    request_timeout: Duration,
    open_session: bool,
    connects_in_background: bool,
    expires_lost_sessions: bool,
    on_short_ttl: Option<fn(&ConnectError)>,
    place: TaskRunner,
}

impl Client {
    /// Returns a builder for a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::new()
    }
}

impl ClientBuilder {
    fn new() -> ClientBuilder {
        ClientBuilder {
            cells: None,
            transport: None,
            session: SessionChoice::new(),
            connect_timeout: CONNECT_TIMEOUT_DEFAULT,
            request_timeout: REQUEST_TIMEOUT_DEFAULT,
            open_session: true,
            connects_in_background: false,
            expires_lost_sessions: true,
            on_short_ttl: None,
            place: TaskRunner::Real(Background::default()),
        }
    }

    /// Sets the cell and this client's identity in it. This method, [`cells`](ClientBuilder::cells)
    /// or [`config_file`](ClientBuilder::config_file) is required.
    pub fn config(self, config: ClientConfig) -> ClientBuilder {
        self.cells(Cells::from(config))
    }

    /// Sets several cells, each of which owns some lock names.
    ///
    /// The client connects to each of them, and opens a session there, when it first needs to. So
    /// [`connect`](ClientBuilder::connect) waits for none, and a cell that cannot be used is an
    /// error of the first acquisition there.
    pub fn cells(mut self, cells: Cells) -> ClientBuilder {
        self.cells = Some(cells);
        self
    }

    /// Reads the configuration from a `client.toml`, which may name several cells. The client
    /// reads its certificate again whenever it reconnects, so a renewal needs no restart. New
    /// addresses need [`Client::reload`] or a restart.
    ///
    /// # Errors
    /// [`ConfigError`] names the file or the field.
    pub fn config_file(self, path: impl AsRef<Path>) -> Result<ClientBuilder, ConfigError> {
        Ok(self.cells(Cells::load(path)?))
    }

    /// Reads the configuration from `$LOCKD_IDENTITY` or the file `$LOCKD_CONFIG`, and from
    /// `./client.toml` if neither is set.
    ///
    /// # Errors
    /// [`ConfigError`] names the file, the field or the variable.
    pub fn config_from_env(self) -> Result<ClientBuilder, ConfigError> {
        Ok(self.cells(ConfigSource::from_env()?.load()?))
    }

    /// Sets the transport (QUIC or TCP) for connections to nodes, overriding `$LOCKD_TRANSPORT` and
    /// the configuration file.
    pub fn transport(mut self, transport: Transport) -> ClientBuilder {
        self.transport = Some(transport);
        self
    }

    /// Sets how long the session lives without a renewal; 10 s by default. Its locks become free
    /// about this long after the client has died.
    pub fn ttl(mut self, ttl: Duration) -> ClientBuilder {
        self.session.ttl = ttl;
        self
    }

    /// Sets the normal interval between renewals; a third of the TTL by default.
    pub fn keepalive(mut self, keepalive: Duration) -> ClientBuilder {
        self.session.keepalive = Some(keepalive);
        self
    }

    /// Describes this client to operators: the program, its process id and its host unless set.
    pub fn description(mut self, description: impl Into<String>) -> ClientBuilder {
        self.session.description = Some(description.into());
        self
    }

    /// Adds a label that helps operators identify the session. `docs/reference/limits.md` lists the
    /// restrictions on labels.
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> ClientBuilder {
        self.session.labels.insert(key.into(), value.into());
        self
    }

    /// Sets the timeout for [`connect`](ClientBuilder::connect), and for opening any later session;
    /// 5 s by default.
    pub fn connect_timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.connect_timeout = timeout;
        self
    }

    /// Sets how long a request may go unanswered, in addition to its wait for the lock; 10 s by
    /// default.
    pub fn request_timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.request_timeout = timeout;
        self
    }

    /// Makes [`connect`](ClientBuilder::connect) return without waiting for the cell, so that a
    /// service can start during an outage. Invalid settings and files are still reported at once.
    ///
    /// The client keeps trying to open a session in each cell, also after it has lost one. So
    /// [`Client::session_id`] can serve as a readiness check, and [`Client::trouble`] says why it
    /// fails. Meanwhile, a call waits for its timeout, and then reports the outage or a refused
    /// certificate. With [`without_session`](ClientBuilder::without_session), the client connects
    /// at its first use instead.
    ///
    /// If the client has not reached the cell within the
    /// [connect timeout](ClientBuilder::connect_timeout), it logs one warning with the cause.
    pub fn connect_in_background(mut self) -> ClientBuilder {
        self.connects_in_background = true;
        self
    }

    /// Opens no session until one is needed, for a client that only runs queries.
    pub fn without_session(mut self) -> ClientBuilder {
        self.open_session = false;
        self
    }

    /// Never asks the cell to expire a lost session of this connection. For lockd's own programs,
    /// whose guards stand for the work of other processes, which may outlast the guards.
    #[doc(hidden)]
    pub fn leave_lost_sessions(mut self) -> ClientBuilder {
        self.expires_lost_sessions = false;
        self
    }

    /// Calls `report` instead of logging a warning, when the client finds that its TTL is too short
    /// for the round trip. For lockd's own commands, which print no log.
    #[doc(hidden)]
    pub fn on_short_ttl(mut self, report: fn(&ConnectError)) -> ClientBuilder {
        self.on_short_ttl = Some(report);
        self
    }

    /// Sets where the background task that renews the sessions runs; on a dedicated thread by
    /// default. See [`Background`] for the trade-off.
    pub fn background(mut self, background: Background) -> ClientBuilder {
        self.place = TaskRunner::Real(background);
        self
    }

    /// Replaces the real clock, network and executor with a test kit's.
    #[cfg(feature = "test-kit")]
    #[doc(hidden)]
    pub fn edges(mut self, edges: crate::test_kit::Edges) -> ClientBuilder {
        self.place = TaskRunner::Kit(edges);
        self
    }

    /// Connects to the cell and opens a session. Has to be called within a tokio runtime.
    ///
    /// # Errors
    /// [`ConnectError`] distinguishes an unreachable cell from a wrong configuration.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let cell = self.cells.as_ref().map(|cells| cells.own().cell);
        let span = trace::span!("connect", cell = field::Empty, outcome = field::Empty);
        if let Some(cell) = cell {
            span.record("cell", field::display(cell));
        }
        // Box the future, because it contains a handshake and is large.
        let result = Box::pin(self.begin()).instrument(span.clone()).await;
        trace::outcome(&span, &result, "connected");
        result
    }

    async fn begin(self) -> Result<Client, ConnectError> {
        let mut settings = self.session.settle()?;
        settings.stays_open = self.connects_in_background && self.open_session;
        self.check_timeouts()?;
        let cells = self.cells.as_ref().ok_or_else(|| {
            let problem = "is missing: give `config`, `cells`, `config_file` or `config_from_env`";
            invalid("config", problem.to_owned())
        })?;
        let configs = cells.configs().iter();
        configs.clone().try_for_each(|it| self.place.check(it))?;
        let transport = match self.transport {
            Some(transport) => transport,
            None => cells.transport().unless_in_env()?,
        };
        if let [only] = cells.configs() {
            // One timeout covers both connecting to a node and opening the session.
            let until = self.place.clock().now().after(self.connect_timeout);
            let waits = !self.connects_in_background;
            let shared = self.start(only.clone(), transport, waits).await?;
            return new_session(shared, settings, waits && self.open_session, Some(until)).await;
        }
        let mut started = Vec::new();
        for config in configs {
            started.push(self.start(config.clone(), transport, false).await?);
        }
        new_sessions(cells.map().clone(), started, settings).await
    }

    /// Starts the background task for a cell. With `at_once`, also waits for the first connection.
    async fn start(
        &self,
        config: ClientConfig,
        transport: Transport,
        at_once: bool,
    ) -> Result<Arc<Shared>, ConnectError> {
        let (commands, receiver) = mpsc::unbounded_channel();
        let within = self.connect_timeout;
        let (clock, place) = (self.place.clock(), self.place.clone());
        let (cell, dial_history) = (config.cell, DialHistory::default());
        if self.connects_in_background {
            dial_history.report_untrusted_nodes();
        }
        let seen = dial_history.clone();
        let file = self.cells.as_ref().and_then(|cells| cells.file_of(cell));
        let expires_lost_sessions = self.expires_lost_sessions;
        let on_short_ttl = self.on_short_ttl;
        let is_unattended = self.connects_in_background && self.open_session;
        let opening = async move {
            let dialer = place.dialer(&config, transport)?.with_dial_history(seen);
            dialer.follow(file);
            let clock = place.clock();
            let mut endpoints = EndpointCore::new(config.nodes.clone(), rand::random());
            let first = match at_once {
                true => Some(first_link(&dialer, &clock, &mut endpoints, &config, within).await?),
                false => None,
            };
            let mut task = Task::new(receiver, clock, dialer, endpoints, within);
            task.report_short_ttl(on_short_ttl);
            if is_unattended {
                task.warn_unless_connected(within);
            }
            Ok((task.expiring_lost_sessions(expires_lost_sessions), first))
        };
        let runtime = self.place.clone().start(Box::pin(opening)).await?;
        let timeouts = (self.request_timeout, within);
        let shared = Shared::new(commands, cell, timeouts, clock, dial_history, runtime);
        #[cfg(feature = "test-kit")]
        let shared = match &self.place {
            TaskRunner::Real(_) => shared,
            TaskRunner::Kit(edges) => shared.reporting_to(edges.on_request.clone()),
        };
        Ok(Arc::new(shared))
    }
}

impl ClientBuilder {
    /// Returns where the background task will run, or `None` with a test kit.
    pub(crate) fn background_chosen(&self) -> Option<Background> {
        match self.place {
            TaskRunner::Real(background) => Some(background),
            #[cfg(feature = "test-kit")]
            TaskRunner::Kit(_) => None,
        }
    }

    fn check_timeouts(&self) -> Result<(), ConnectError> {
        let timeouts = [
            ("connect_timeout", self.connect_timeout),
            ("request_timeout", self.request_timeout),
        ];
        for (field, timeout) in timeouts {
            if timeout.is_zero() {
                let problem = "is zero, so every call would time out at once: set a longer time";
                return Err(invalid(field, problem.to_owned()));
            }
        }
        Ok(())
    }
}

/// Makes the first connection. Fails at once on an error that a retry cannot fix.
async fn first_link(
    dialer: &Dialer,
    clock: &Clock,
    endpoints: &mut EndpointCore,
    config: &ClientConfig,
    within: Duration,
) -> Result<Link, ConnectError> {
    let until = clock.now().after(within);
    dialer.keep_resolved(&config.nodes);
    loop {
        let plan = endpoints.plan();
        let round = async {
            clock.sleep(plan.delay).await;
            let dialer = dialer.clone();
            dialer.dial_any(plan).await
        };
        match clock.timeout(until.since(clock.now()), round).await {
            Some(Ok(link)) => return Ok(link),
            Some(Err(mut errors)) => {
                if let Some(lasting) = errors.lasting(config.cell) {
                    return Err(lasting);
                }
                endpoints.all_failed();
            }
            None => {
                let tried = dialer.dial_history().describe().unwrap_or_default();
                return Err(ConnectError::Unreachable { within, tried });
            }
        }
    }
}
