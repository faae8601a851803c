//! Turns refusals, ended sessions and the fence's reports into records of holders that were fenced
//! out, and counts and logs them.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::SystemTime;

use lockd_fence::refusal::Refusal;
use lockd_protocol::types::Token;
use serde::Deserialize;

use super::fenced_out::{Consequence, FencedOut, History, Side};
use super::who::shortened;
use super::{Refused, Telemetry, Who, pattern};
use crate::limits::FENCED_OUT_LOG_DELAY;
use crate::net::tasks;

/// A ticket that has become stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overtaken<'a> {
    pub(crate) lock: &'a str,
    pub(crate) token: Token,
    pub(crate) newer_token: Option<Token>,
}

/// One line of the report in which the fence's SQL describes the sessions that it has ended.
#[derive(Deserialize)]
struct EndedSession {
    lock: String,
    token: Option<u64>,
    newer_token: Option<u64>,
    outcome: Consequence,
    user: String,
    #[serde(default)]
    application: String,
    connection: u64,
}

impl<'a> Overtaken<'a> {
    /// Returns the ticket in one of the gateway's own refusals, if that ticket is stale.
    pub(super) fn of(refusal: &'a Refusal) -> Option<Overtaken<'a>> {
        let (lock, token, newer_token) = match refusal {
            Refusal::Stale {
                lock,
                presented,
                needed,
            } => (lock, *presented, *needed),
            Refusal::UnreachedToken { lock, presented } => (lock, *presented, None),
            _ => return None,
        };
        Some(Overtaken {
            lock: lock.as_str(),
            token,
            newer_token,
        })
    }

    /// Reads the tokens from an `FN001` that a server has sent. Its message was worded by the
    /// fence's SQL, or by a statement with which the gateway raises a refusal.
    pub(super) fn read(refused: Refused<'a>) -> Option<Overtaken<'a>> {
        if refused.code != "FN001" {
            return None;
        }
        let (rest, newer) = match refused.text.strip_prefix("stale ticket: token ") {
            Some(rest) => (rest, " was shown, "),
            None => {
                let (_, rest) = refused.text.rsplit_once(" was shown with token ")?;
                (rest, ", the fence needs ")
            }
        };
        let leading = |text: &str| text.split([' ', ',']).next()?.parse().ok().map(Token);
        Some(Overtaken {
            lock: refused.lock,
            token: leading(rest)?,
            newer_token: rest.split_once(newer).and_then(|(_, rest)| leading(rest)),
        })
    }
}

impl Telemetry {
    /// Records that a client of this gateway was fenced out.
    pub(crate) fn fenced_out(&self, who: &Who, ticket: Overtaken<'_>, outcome: Consequence) {
        if let Some(record) = self.note_client(who, ticket, outcome) {
            log(&record);
        }
    }

    /// Records a client that was fenced out, and returns the record if it should be logged.
    pub(super) fn note_client(
        &self,
        who: &Who,
        ticket: Overtaken<'_>,
        outcome: Consequence,
    ) -> Option<FencedOut> {
        let record = FencedOut {
            lock: ticket.lock.to_owned(),
            token: Some(ticket.token.to_string()),
            newer_token: ticket.newer_token.map(|token| token.to_string()),
            outcome,
            time: seconds_since_1970(),
            side: Side::Holder,
            client: Some(who.peer.to_string()),
            user: who.user.clone(),
            application: who.application.clone(),
            connection: None,
        };
        self.note(record.clone());
        self.history().take_for_log(&record, self.begun.elapsed())
    }

    /// Records the sessions that the fence has ended for this gateway. The report has one JSON
    /// object in each line.
    pub fn ended_by_fence(self: &Arc<Telemetry>, report: &str) {
        let sessions = report.lines().map(serde_json::from_str::<EndedSession>);
        let records: Vec<_> = sessions.flatten().map(FencedOut::from).collect();
        if records.is_empty() {
            return;
        }
        for record in &records {
            self.note(record.clone());
        }
        // If this gateway also relays a holder, the relay is about to log it with its address.
        let telemetry = Arc::clone(self);
        tasks::spawn(async move {
            tokio::time::sleep(FENCED_OUT_LOG_DELAY).await;
            for record in &records {
                let now = telemetry.begun.elapsed();
                let merged = telemetry.history().take_for_log(record, now);
                if let Some(merged) = merged {
                    log(&merged);
                }
            }
        });
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, record: FencedOut) {
        let (side, outcome, lock) = (record.side, record.outcome, record.lock.clone());
        if self.history().note(record) {
            let rules = self.rules();
            let locks = pattern(&rules, "", &lock);
            match outcome {
                // Only the lock service can tell a finished holder from a frozen one. The nodes'
                // metrics report the latter, whose lock has expired.
                Consequence::Disconnected => self.metrics.idle_holder(side, locks),
                _ => self.metrics.ended_holder(side, &lock, locks),
            }
        }
    }
}

impl From<EndedSession> for FencedOut {
    fn from(session: EndedSession) -> FencedOut {
        FencedOut {
            lock: session.lock,
            token: session.token.map(|token| token.to_string()),
            newer_token: session.newer_token.map(|token| token.to_string()),
            outcome: session.outcome,
            time: seconds_since_1970(),
            side: Side::Successor,
            client: None,
            user: shortened(session.user.as_bytes()),
            application: shortened(session.application.as_bytes()),
            connection: Some(session.connection),
        }
    }
}

pub(super) fn log(record: &FencedOut) {
    let elsewhere = match record.side {
        Side::Holder => "",
        Side::Successor if record.newer_token.is_none() => ", because its lock was lost",
        Side::Successor => "; the holder's own gateway logs the same token with its address",
    };
    tracing::warn!(
        lock = record.lock,
        token = record.token,
        newer_token = record.newer_token,
        client = record.client.as_deref().map(tracing::field::display),
        user = record.user,
        application = record.application,
        connection = record.connection,
        side = record.side.label(),
        "fenced out an old holder: {}{elsewhere}",
        record.outcome.in_words()
    );
}

fn seconds_since_1970() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed();
    since.map_or(0, |time| time.as_secs())
}

#[cfg(test)]
mod tests {
    use lockd_protocol::types::LockName;

    use super::*;

    #[test]
    fn tokens_are_read_from_each_wording_whatever_the_lock_is_called() {
        let lock = "a was shown with token 1, the fence needs 2";
        let stale = |needed| Refusal::Stale {
            lock: LockName::new(lock).unwrap(),
            presented: Token(5),
            needed,
        };
        let of_trigger = format!("stale ticket: token 5 was shown, 7 is needed, of lock {lock}");
        for (text, newer) in [
            (stale(Some(Token(7))).with_code(), Some(Token(7))),
            (stale(None).to_string(), None),
            (of_trigger, Some(Token(7))),
        ] {
            let refused = Refused {
                code: "FN001",
                resource: "",
                lock,
                text: &text,
            };
            let read = Overtaken::read(refused).unwrap();
            assert_eq!((read.token, read.newer_token), (Token(5), newer), "{text}");
        }
    }
}
