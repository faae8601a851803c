//! The session builder: settings, their validation, and opening the session.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::CellMap;
use lockd_protocol::client::{About, InvalidAbout, Labels};
use lockd_protocol::limits::{TTL_MAX_MS, TTL_MIN_MS};
use lockd_runtime::os::host_name;
use tokio::sync::oneshot;
use tracing::{Instrument as _, field};

use crate::client::Client;
use crate::core::Time;
use crate::error::ConnectError;
use crate::handle::command::{Command, SessionSettings, SlotId};
use crate::handle::{Current, Session, Shared};
use crate::routes::Routes;
use crate::trace;

const TTL_DEFAULT: Duration = Duration::from_secs(10);

/// Default number of renewals per TTL.
const RENEWALS_PER_TTL: u32 = 3;

impl Client {
    /// Returns a builder for another session over the same connection.
    pub fn session(&self) -> SessionBuilder {
        SessionBuilder {
            client: self.clone(),
            choice: SessionChoice::new(),
        }
    }
}

/// Settings of a further session over the connection of a client.
#[derive(Clone, Debug)]
#[must_use = "nothing happens until `open`"]
pub struct SessionBuilder {
    client: Client,
    choice: SessionChoice,
}

impl SessionBuilder {
    /// Sets how long the session lives without a renewal. See
    /// [`ClientBuilder::ttl`](crate::ClientBuilder::ttl).
    pub fn ttl(mut self, ttl: Duration) -> SessionBuilder {
        self.choice.ttl = ttl;
        self
    }

    /// Sets the interval between the session's renewals. See
    /// [`ClientBuilder::keepalive`](crate::ClientBuilder::keepalive).
    pub fn keepalive(mut self, keepalive: Duration) -> SessionBuilder {
        self.choice.keepalive = Some(keepalive);
        self
    }

    /// Describes the session to operators. See
    /// [`ClientBuilder::description`](crate::ClientBuilder::description).
    pub fn description(mut self, description: impl Into<String>) -> SessionBuilder {
        self.choice.description = Some(description.into());
        self
    }

    /// Adds a label that helps operators identify the session. See
    /// [`ClientBuilder::label`](crate::ClientBuilder::label).
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> SessionBuilder {
        self.choice.labels.insert(key.into(), value.into());
        self
    }

    /// Opens the session. With several [`Cells`](crate::Cells), one is opened in each when it is
    /// first needed.
    ///
    /// # Errors
    /// [`ConnectError::Invalid`], [`ConnectError::NoLeader`] or [`ConnectError::Refused`].
    pub async fn open(self) -> Result<Client, ConnectError> {
        let settings = self.choice.settle()?;
        if let Some(routes) = &self.client.routes {
            let sessions = routes.sessions.iter();
            let cells = sessions
                .map(|session| Arc::clone(&session.shared))
                .collect();
            return new_sessions(routes.map.clone(), cells, settings).await;
        }
        let shared = Arc::clone(&self.client.session.shared);
        new_session(shared, settings, true, None).await
    }
}

/// Settings of one session.
#[derive(Clone, Debug)]
pub(crate) struct SessionChoice {
    pub(crate) ttl: Duration,
    pub(crate) keepalive: Option<Duration>,
    pub(crate) description: Option<String>,
    pub(crate) labels: Labels,
}

impl SessionChoice {
    pub(crate) fn new() -> SessionChoice {
        SessionChoice {
            ttl: TTL_DEFAULT,
            keepalive: None,
            description: None,
            labels: Labels::new(),
        }
    }

    /// Validates the settings and fills in the defaults.
    pub(crate) fn settle(&self) -> Result<SessionSettings, ConnectError> {
        let range = Duration::from_millis(TTL_MIN_MS)..=Duration::from_millis(TTL_MAX_MS);
        if !range.contains(&self.ttl) {
            let problem = format!("is {:?}: it must lie in {range:?}", self.ttl);
            return Err(invalid("ttl", problem));
        }
        let keepalive = self.keepalive.unwrap_or(self.ttl / RENEWALS_PER_TTL);
        if keepalive.is_zero() || keepalive > self.ttl / 2 {
            let ttl = self.ttl;
            let problem = format!(
                "are {keepalive:?} and {ttl:?}: renew at least twice within the TTL, so set the \
                 keepalive to at most half of it"
            );
            return Err(invalid("keepalive and ttl", problem));
        }
        let description = self.description.clone();
        let about = About {
            description: description.unwrap_or_else(default_description),
            labels: self.labels.clone(),
        };
        about.check().map_err(|problem| {
            let field = match problem {
                InvalidAbout::Description => "description",
                _ => "label",
            };
            invalid(field, format!("is not allowed: {problem}"))
        })?;
        Ok(SessionSettings {
            ttl: self.ttl,
            keepalive,
            about,
            stays_open: false,
        })
    }
}

/// Creates a client of several cells, its own first, without waiting for any session to open.
pub(crate) async fn new_sessions(
    map: CellMap,
    cells: Vec<Arc<Shared>>,
    settings: SessionSettings,
) -> Result<Client, ConnectError> {
    let mut sessions = Vec::new();
    for cell in cells {
        let client = new_session(cell, settings.clone(), false, None).await?;
        sessions.push(client.session);
    }
    Ok(Client {
        session: Arc::clone(&sessions[0]),
        routes: Some(Arc::new(Routes::new(map, sessions))),
    })
}

/// Registers a new session with the background task. With `open`, also waits for the session to
/// open, up to `until` or the default timeout.
pub(crate) async fn new_session(
    shared: Arc<Shared>,
    settings: SessionSettings,
    open: bool,
    until: Option<Time>,
) -> Result<Client, ConnectError> {
    let span = trace::span!(
        "session",
        ttl = ?settings.ttl,
        description = %trace::bounded(&settings.about.description),
        outcome = field::Empty,
    );
    let result = begin_session(shared, settings, open, until)
        .instrument(span.clone())
        .await;
    trace::outcome(&span, &result, if open { "open" } else { "not needed yet" });
    result
}

async fn begin_session(
    shared: Arc<Shared>,
    settings: SessionSettings,
    open: bool,
    until: Option<Time>,
) -> Result<Client, ConnectError> {
    let slot = SlotId(shared.next_id());
    let current = Arc::new(Current::default());
    let within = shared.open_timeout;
    let session = Session::new(slot, Arc::clone(&shared), Arc::clone(&current));
    let (opener, opened) = oneshot::channel();
    let command = Command::NewSlot {
        slot,
        settings,
        current,
        opener: open.then_some(opener),
        until,
    };
    let no_leader = ConnectError::NoLeader { within };
    if shared.send(command).is_err() {
        return Err(no_leader);
    }
    if open {
        opened.await.unwrap_or(Err(no_leader))?;
    }
    Ok(Client::new(Arc::new(session)))
}

fn default_description() -> String {
    let program = std::env::current_exe().ok();
    let name = program.as_deref().and_then(Path::file_name);
    let name = name.and_then(|name| name.to_str()).unwrap_or("client");
    let short: String = name.chars().filter(|c| !c.is_control()).take(40).collect();
    format!("{short}[{}] on {}", std::process::id(), host_name())
}

pub(crate) fn invalid(field: &'static str, problem: String) -> ConnectError {
    ConnectError::Invalid { field, problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(change: impl FnOnce(&mut SessionChoice)) -> String {
        let mut choice = SessionChoice::new();
        change(&mut choice);
        choice.settle().unwrap_err().to_string()
    }

    #[test]
    fn the_defaults_are_allowed() {
        let settings = SessionChoice::new().settle().unwrap();
        assert_eq!(settings.ttl, TTL_DEFAULT);
        assert!(settings.keepalive < TTL_DEFAULT / 2);
        let place = format!("[{}] on {}", std::process::id(), host_name());
        assert!(settings.about.description.ends_with(&place));
    }

    #[test]
    fn settings_that_are_not_allowed_are_named() {
        assert!(problem(|c| c.ttl = Duration::from_millis(499)).contains("`ttl`"));
        assert!(problem(|c| c.ttl = Duration::from_secs(86_401)).contains("`ttl`"));
        let rare = problem(|c| c.keepalive = Some(Duration::from_secs(6)));
        assert!(rare.contains("`keepalive and ttl`"), "{rare}");
        let described = |text: String| problem(|c| c.description = Some(text));
        assert!(described("a\nb".into()).contains("`description`"));
        assert!(described("x".repeat(257)).contains("`description`"));
        let labelled =
            |key: &str, value: String| problem(|c| drop(c.labels.insert(key.to_owned(), value)));
        assert!(labelled("a b", String::new()).contains("`label` is not allowed: label \"a b\""));
        assert!(labelled("host", "x".repeat(200)).contains("label \"host\""));
    }
}
