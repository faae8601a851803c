//! Reads a snapshot of the fence's state, which `hash` describes, and decides whether it can be
//! trusted. Builds commands and parses replies; does no I/O.

use gateway_core::net::upstream::CallError;
use lockd_fence::admission::{Admitted, Era};
use lockd_fence::set::TicketSet;
use lockd_fence::{TokenOrder, standing};
use lockd_protocol::types::{LockName, Token};

use super::data;
use super::mark::{Damaged, Eras, Mark};
use super::seal_user::{REVOKED_SEAL, SEAL_USER, installed_rules, sealed};
use crate::config::RedisConfig;
use crate::rules::FENCE_KEY;
use crate::wire::link::{Batch, field, refused, was_promoted};
use crate::wire::resp::Value;

/// The error when a gateway's guard rules differ from the installed ones. Such a gateway admits no
/// holder, who could otherwise write keys that only the installed rules guard.
pub(crate) const OTHER_RULES: &str =
    "the server has other rules (`free`, `[[guard]]`) installed than this gateway's configuration";

/// The advice for an operator whose gateway has other guard rules than the server: see
/// [`OTHER_RULES`].
pub(crate) const OTHER_RULES_REMEDY: &str =
    "reload the gateway with the installed rules, or run `gateway install`";

/// Returns the field of the fence's hash that holds a lock's mark.
pub(crate) fn mark_field(lock: &LockName) -> String {
    format!("m:{lock}")
}

/// A snapshot of the fence's state.
pub(crate) struct State {
    /// The server's run ID and replication ID.
    pub(super) run: String,
    /// The era and its horizon. `None` if the hash is missing or not trusted.
    pub(crate) era: Option<(Era, Token)>,
    /// The eras stored in the fence's Redis hash, even if the gateway does not trust that hash.
    pub(crate) eras: Option<Eras>,
    /// The server was promoted, or the fence's hash was replaced, since the era began. Holders that
    /// were admitted here may have been superseded on another server.
    pub(crate) is_superseded: bool,
    /// The server reports a replication ID, without which a failover may go unnoticed.
    pub(crate) has_history: bool,
    pub(crate) marks: Vec<Option<Mark>>,
    pub(super) seals: Both,
    pub(crate) rules: Both,
}

/// A value that is stored twice in Redis: in the fence's hash and in the access list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Both {
    pub(super) hash: Option<String>,
    pub(crate) user: Option<String>,
}

impl Both {
    pub(crate) fn differ(&self) -> bool {
        self.hash.is_some() && self.hash != self.user
    }
}

impl State {
    /// Fails if the guard rules installed in the server differ from this gateway's.
    pub(crate) fn require_rules(&self, config: &RedisConfig) -> Result<(), CallError> {
        let installed = self.rules.user.as_ref();
        if installed.is_some_and(|rules| *rules != config.rules) {
            let text = format!("{OTHER_RULES}: {OTHER_RULES_REMEDY}");
            return Err(CallError::Unsupported(text));
        }
        Ok(())
    }

    /// Whether this gateway's guard rules are installed, and all registrations follow them.
    pub(crate) fn has_rules(&self, config: &RedisConfig) -> bool {
        self.require_rules(config).is_ok() && !self.rules.differ()
    }

    /// Returns the reason why a set of tickets cannot be admitted now, given the marks of its
    /// locks, or `None` if it can.
    pub(crate) fn obstacle(&self, set: &TicketSet, marks: &[Option<Mark>]) -> Option<Admitted> {
        let Some((era, horizon)) = self.era else {
            return Some(Admitted::Unseeded);
        };
        set.tickets().iter().zip(marks).find_map(|(ticket, mark)| {
            let mark = mark.as_ref();
            let stale = standing(mark.map(|mark| mark.token), ticket.token);
            if let TokenOrder::Stale { needed } = stale {
                return Some(Admitted::Stale {
                    lock: ticket.lock.clone(),
                    presented: ticket.token,
                    needed,
                });
            }
            let whole = mark.is_some_and(|mark| mark.era == era);
            (!whole && ticket.token <= horizon).then(|| Admitted::Unknown(era, ticket.clone()))
        })
    }

    /// Whether the seal has been invalidated, and no era has begun since.
    pub(crate) fn is_revoked(&self) -> bool {
        self.seals.user.as_deref() == Some(REVOKED_SEAL)
    }
}

/// The commands that read the fence's state with the marks of some locks.
pub(super) struct Reading {
    /// The fields of the fence's hash that the last command reads.
    pub(super) fields: Vec<String>,
    is_in_data: bool,
}

impl Reading {
    pub(super) fn of(locks: &[&LockName], is_in_data: bool) -> Reading {
        let mut fields = Vec::from(["run", "era", "horizon", "seal", "rules"].map(str::to_owned));
        fields.extend(locks.iter().map(|lock| mark_field(lock)));
        Reading { fields, is_in_data }
    }

    /// Adds the commands, which must be the last ones of the batch.
    pub(super) fn add_to(&self, batch: &mut Batch) {
        batch.add(&["INFO", "replication"]);
        if !self.is_in_data {
            batch.add(&["ACL", "GETUSER", SEAL_USER]);
        }
        let mut words = vec!["HMGET", FENCE_KEY];
        words.extend(self.fields.iter().map(String::as_str));
        batch.add(&words);
    }

    /// Parses the replies of the server process `run_id`. Returns `None` if it is a replica.
    pub(super) fn parse(
        &self,
        run_id: &str,
        replies: Vec<Value>,
    ) -> Result<Option<State>, CallError> {
        let is_in_data = self.is_in_data;
        let info = replies.iter().nth_back(if is_in_data { 1 } else { 2 });
        let info = info.and_then(Value::text).unwrap_or_default();
        // Check the server's role before any other error, because a replica that is loading its
        // primary's data refuses HMGET.
        if field(info, "role").is_some_and(|role| role != "master") {
            return Ok(None);
        }
        replies.iter().try_for_each(refused)?;
        let was_promoted = was_promoted(info);
        let replication_id = field(info, "master_replid");
        let has_history = replication_id.is_some();
        let run = format!("{run_id} {}", replication_id.unwrap_or(""));
        let user = replies.iter().nth_back(1).filter(|_| !is_in_data);
        let (seal, rules) = (user.and_then(sealed), user.and_then(installed_rules));
        let Some(Value::Array(values)) = replies.into_iter().next_back() else {
            return Err(CallError::Failed(
                "the server's reply to HMGET is not a list".into(),
            ));
        };
        let mut values = values.into_iter();
        let written = values.next();
        let number = |value: Option<Value>| value?.text()?.parse::<i64>().ok();
        let eras = values.next().and_then(|value| Eras::parse(value.text()?));
        let horizon = number(values.next());
        let mut both = |user| {
            let hash = values
                .next()
                .and_then(|value| Some(value.text()?.to_owned()));
            let hash = hash.filter(|text| !text.is_empty());
            Both { hash, user }
        };
        let (mut seals, mut rules) = (both(seal), both(rules));
        if is_in_data {
            if seals.hash.take().is_some_and(|seal| seal != data::SEAL) {
                let text = format!("{}: {}", data::OTHER_FENCE, data::OTHER_FENCE_REMEDY);
                return Err(CallError::Unsupported(text));
            }
            rules.user.clone_from(&rules.hash);
        }
        let written = written.as_ref().and_then(Value::text);
        let is_same_process = |written: &str| written.split(' ').next() == run.split(' ').next();
        // A backup through replication changes Redis's replication ID without changing the data, so
        // a new ID alone does not end the era. A fence of the first release has no seals to prove
        // that the data is unchanged.
        let is_continuous = written.is_some_and(|written| {
            written == run || is_same_process(written) && !was_promoted && seals.hash.is_some()
        });
        let is_superseded = match written {
            Some(_) => !is_continuous || seals.differ(),
            None => was_promoted,
        };
        let era = match (eras, horizon) {
            (Some(eras), Some(horizon)) if is_continuous && seals.hash == seals.user => {
                let horizon = u64::try_from(horizon).unwrap_or(u64::MAX);
                Some((eras.current(), Token(horizon)))
            }
            _ => None,
        };
        Ok(Some(State {
            run,
            era,
            eras,
            is_superseded: is_superseded && !is_in_data,
            has_history,
            marks: parse_marks(values, eras)?,
            seals,
            rules,
        }))
    }
}

fn parse_marks(
    values: impl Iterator<Item = Value>,
    eras: Option<Eras>,
) -> Result<Vec<Option<Mark>>, CallError> {
    let mark = |value: Value| match value {
        Value::Nil => Ok(None),
        value => Ok(Some(
            Mark::parse(value.text().unwrap_or_default())?.within(eras),
        )),
    };
    let marks: Result<_, Damaged> = values.map(mark).collect();
    marks.map_err(|error| CallError::Failed(error.to_string()))
}
