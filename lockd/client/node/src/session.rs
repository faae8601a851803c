//! A session with a cell, and the acquisition of locks in it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use lockd_client::{
    AcquireError, Cells, Client, ClientBuilder, ConfigError, LockBuilder, LockGuard, Mode, Wait,
    blocking,
};
use napi::bindgen_prelude::{Either, Uint8Array};
use napi_derive::napi;

use crate::cancellation::Cancellation;
use crate::election::{Leader, Observer};
use crate::failure::{Code, Failure, outcome, span};
use crate::held::{Held, bytes};
use crate::who::Who;

/// A client's settings. Times are in milliseconds, as everywhere in JavaScript.
#[napi(object, object_to_js = false)]
pub struct Settings {
    pub ttl: Option<f64>,
    pub description: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub connect_timeout: Option<f64>,
    pub request_timeout: Option<f64>,
    pub connect_in_background: Option<bool>,
}

#[napi(object, object_from_js = false)]
pub struct State {
    pub has_session: bool,
    pub trouble: Option<String>,
}

#[napi(object, object_to_js = false)]
pub struct Options {
    pub wait: Option<f64>,
    pub metadata: Option<Either<String, Uint8Array>>,
    pub owner: Option<String>,
    pub reentries: Option<u32>,
    pub barging: Option<bool>,
    pub delay_after_expiry: Option<f64>,
    pub at_most: Option<f64>,
}

/// The source of a client's configuration: a file, or the value of `LOCKD_IDENTITY`. The JavaScript
/// side reads the environment, because worker threads and test runners have their own copy of it.
#[napi(object, object_to_js = false)]
pub struct Source {
    pub file: Option<PathBuf>,
    pub identity: Option<String>,
}

impl Source {
    fn load(self) -> Result<Cells, ConfigError> {
        match self.file {
            Some(file) => Cells::load(file),
            None => Cells::from_identity(&self.identity.unwrap_or_default()),
        }
    }
}

impl Settings {
    /// Checks the settings, and returns a function that applies them.
    pub(crate) fn checked(
        self,
    ) -> Result<impl FnOnce(ClientBuilder) -> ClientBuilder + Send, Failure> {
        let optional = |name, value: Option<f64>| value.map(|it| span(name, it)).transpose();
        let ttl = optional("ttl", self.ttl)?;
        let connect_timeout = optional("connectTimeout", self.connect_timeout)?;
        let request_timeout = optional("requestTimeout", self.request_timeout)?;
        Ok(move |mut builder: ClientBuilder| {
            if let Some(ttl) = ttl {
                builder = builder.ttl(ttl);
            }
            if let Some(description) = self.description {
                builder = builder.description(description);
            }
            for (key, value) in self.labels.into_iter().flatten() {
                builder = builder.label(key, value);
            }
            if let Some(timeout) = connect_timeout {
                builder = builder.connect_timeout(timeout);
            }
            if let Some(timeout) = request_timeout {
                builder = builder.request_timeout(timeout);
            }
            if self.connect_in_background == Some(true) {
                builder = builder.connect_in_background();
            }
            builder
        })
    }
}

/// Connects to the cell and opens a session.
#[napi]
pub async fn connect(source: Source, settings: Settings) -> Either<Session, Failure> {
    outcome(open(source, settings).await.map(Session))
}

async fn open(source: Source, settings: Settings) -> Result<Client, Failure> {
    let builder = Client::builder().cells(source.load()?);
    let builder = settings.checked()?(builder);
    Ok(builder.connect().await?)
}

#[napi]
pub struct Session(Client);

impl Session {
    pub(crate) fn new(client: Client) -> Session {
        Session(client)
    }

    fn acquisition(&self, names: String, builder: LockBuilder) -> Acquisition {
        Acquisition {
            client: self.0.clone(),
            builder,
            names,
            cancellation: Cancellation::default(),
        }
    }
}

#[napi]
impl Session {
    #[napi]
    pub fn lock(&self, name: String, shared: bool) -> Acquisition {
        let builder = match shared {
            true => self.0.rw_lock(&name).read(),
            false => self.0.lock(&name),
        };
        self.acquisition(name, builder)
    }

    #[napi]
    pub fn semaphore(&self, name: String, permits: u32) -> Acquisition {
        let builder = self.0.semaphore(&name, permits).acquire();
        self.acquisition(name, builder)
    }

    #[napi]
    pub fn all_of(&self, exclusive: Vec<String>, shared: Vec<String>) -> Acquisition {
        let names = [&exclusive[..], &shared].concat().join(" and ");
        self.acquisition(names, self.0.all_of(wants(exclusive, shared)))
    }

    #[napi]
    pub fn any_of(&self, exclusive: Vec<String>, shared: Vec<String>) -> Acquisition {
        let names = [&exclusive[..], &shared].concat().join(" or ");
        self.acquisition(names, self.0.any_of(wants(exclusive, shared)))
    }

    #[napi]
    pub async fn leader(&self, election: String) -> Either<Option<Leader>, Failure> {
        let leader = self.0.election(election).leader().await;
        let leader = leader.map(|leader| leader.map(Leader::from));
        outcome(leader.map_err(Failure::from))
    }

    #[napi]
    pub fn observe(&self, election: String) -> Observer {
        Observer::new(self.0.election(election).observe())
    }

    #[napi]
    pub async fn who(&self, name: String) -> Either<Who, Failure> {
        let detail = self.0.who(name).await.map_err(Failure::from);
        outcome(detail.map(|detail| detail.map(Who::from).unwrap_or_default()))
    }

    #[napi]
    pub fn state(&self) -> State {
        State {
            has_session: self.0.session_id().is_some(),
            trouble: self.0.trouble(),
        }
    }

    /// Reloads the client's configuration from its source.
    #[napi]
    pub async fn reload(&self, source: Source) -> Either<(), Failure> {
        let cells = source.load();
        let reloaded = cells.and_then(|cells| self.0.reload_cells(cells));
        outcome(reloaded.map_err(Failure::from))
    }

    #[napi]
    pub async fn close(&self) {
        self.0.clone().close().await;
    }

    /// Closes the session synchronously, for an exiting program that can no longer await.
    #[napi]
    pub fn close_within(&self, milliseconds: u32) {
        let client = self.0.clone();
        let within = Duration::from_millis(milliseconds.into());
        let closed = async { tokio::time::timeout(within, client.close()).await };
        // Ignore a timeout of the close: the session then ends with its lease.
        let _ = blocking::Client::from(self.0.clone()).wait(closed);
    }
}

fn wants(exclusive: Vec<String>, shared: Vec<String>) -> impl Iterator<Item = (String, Mode)> {
    let exclusive = exclusive.into_iter().map(|name| (name, Mode::Exclusive));
    exclusive.chain(shared.into_iter().map(|name| (name, Mode::Shared)))
}

/// A prepared acquisition of one or more locks, which has not started yet.
#[napi]
pub struct Acquisition {
    client: Client,
    builder: LockBuilder,
    /// The lock names, for error messages.
    names: String,
    cancellation: Cancellation,
}

impl Acquisition {
    async fn granted(&self, options: Options) -> Result<LockGuard, Failure> {
        let wait = match options.wait {
            None => Wait::Forever,
            Some(0.0) => Wait::Try,
            Some(wait) => Wait::For(span("wait", wait)?),
        };
        let mut builder = self.builder.clone().wait(wait);
        if let Some(metadata) = &options.metadata {
            builder = builder.metadata(bytes(metadata));
        }
        if let Some(owner) = options.owner {
            builder = builder.reentrant(owner, options.reentries.unwrap_or(1));
        }
        if options.barging == Some(true) {
            builder = builder.barging();
        }
        if let Some(delay) = options.delay_after_expiry {
            builder = builder.delay_after_expiry(span("delayAfterExpiry", delay)?);
        }
        if let Some(limit) = options.at_most {
            // JavaScript has checked that the limit is positive, so only a huge one fails here.
            builder = builder.at_most(span("atMost", limit).unwrap_or(Duration::MAX));
        }
        builder
            .acquire()
            .await
            .map_err(|error| match (error, wait) {
                (AcquireError::TimedOut, Wait::For(span)) => {
                    let text = format!("{} did not become free within {span:?}", self.names);
                    Failure::new(Code::TimedOut, text)
                }
                (error @ AcquireError::Unavailable { .. }, _) => match self.client.trouble() {
                    Some(trouble) => Failure::new(Code::Retry, format!("{error} ({trouble})")),
                    None => error.into(),
                },
                (error, _) => error.into(),
            })
    }
}

#[napi]
impl Acquisition {
    #[napi]
    pub async fn acquire(&self, options: Options) -> Either<Held, Failure> {
        let guard = self.cancellation.or(self.granted(options)).await;
        outcome(guard.map(Held::new))
    }

    #[napi]
    pub fn cancel(&self) {
        self.cancellation.cancel();
    }
}
