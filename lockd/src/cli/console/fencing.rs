//! Decides whether a database has admitted a holder's current token, from the marks that gateways
//! report. No I/O. Missing information yields [`Fencing::Unknown`], never an assurance.

use std::collections::BTreeMap;
use std::time::Duration;

use lockd_client::protocol::client::HolderSummary;
use lockd_protocol::client::runs::{Job, LoginUse};
use lockd_protocol::{LockName, Mode, Token};
use serde::Serialize;

use crate::limits::CONSOLE_UNADMITTED_HINT_AFTER;

const NO_ANSWER: &str = "a gateway does not answer";

/// The marks that one gateway has reported, by the lock name in tickets.
#[derive(Debug, Default)]
pub(super) struct Marks {
    pub(super) by_lock: BTreeMap<String, Mark>,
    /// Whether the gateway raises marks at the grant.
    pub(super) eager: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    pub(super) token: Token,
    /// Whether no write under a lower token is still in flight.
    pub(super) drained: bool,
    /// Whether the gateway knows that a client has presented this token.
    pub(super) presented: bool,
}

/// A gateway's address, with its marks or the reason why it did not report them.
#[derive(Debug)]
pub(super) struct Asked {
    pub(super) gateway: String,
    pub(super) marks: Result<Marks, String>,
}

/// The state of a holder's token. If gateways differ, the greatest state describes the holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fencing {
    /// The lock is shared, and gateways admit no ticket of a shared lock.
    Shared,
    NotAdmitted,
    Unknown,
    /// The token is the mark, but writes under lower tokens may be in flight.
    Admitting,
    Admitted,
    /// A database has a higher mark, and refuses the token.
    Stale,
}

/// The console's answer for one holder.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Verdict {
    state: Fencing,
    /// Explains an unknown state, and names the gateways that report the state if others differ.
    note: Option<String>,
    /// Whether the lock has been held for a while, and no database has admitted a token that it
    /// may be expected to see.
    hint: bool,
}

/// Returns the lock name in a holder's ticket, or `None` if no gateway admits that ticket.
pub(super) fn name_in_ticket(
    lock: &LockName,
    mode: Option<Mode>,
    holder: &HolderSummary,
) -> Option<LockName> {
    match mode? {
        Mode::Shared => None,
        Mode::Permit { .. } => lock.of_permit(holder.slot).ok(),
        _ => Some(lock.clone()),
    }
}

/// Combines the reports of all gateways about a holder, whose ticket has the lock name `name`.
pub(super) fn judge(
    name: Option<&LockName>,
    holder: &HolderSummary,
    job: Option<&Job>,
    asked: &[Asked],
) -> Verdict {
    let (state, note) = match name {
        Some(name) => combine(name.as_str(), holder.token, asked),
        None => (Fencing::Shared, None),
    };
    let hint = state == Fencing::NotAdmitted
        && is_old_enough_for_hint(holder)
        && !job.is_some_and(|job| needs_no_database(job, holder.token, asked));
    Verdict { state, note, hint }
}

pub(super) fn is_old_enough_for_hint(holder: &HolderSummary) -> bool {
    holder.age.map(|age| Duration::from(age.span)) >= Some(CONSOLE_UNADMITTED_HINT_AFTER)
}

/// Returns whether the token belongs to a run that is not expected at a database: its job does not
/// always connect, or it has no login and no earlier holder has left a mark.
fn needs_no_database(job: &Job, token: Token, asked: &[Asked]) -> bool {
    let mut answers = asked.iter().filter_map(|one| one.marks.as_ref().ok());
    let run = job.runs.first().filter(|run| run.token == token);
    run.is_some_and(|run| match run.login {
        LoginUse::NotGiven => !answers.any(|it| it.by_lock.contains_key(job.name.as_str())),
        _ => job.runs.iter().any(|it| it.login == LoginUse::Excused),
    })
}

fn combine(lock: &str, token: Token, asked: &[Asked]) -> (Fencing, Option<String>) {
    // Gateways may share a database, so an eager one may have raised a mark that another reports.
    let answers = || asked.iter().filter_map(|one| one.marks.as_ref().ok());
    let own = |marks: &Marks| {
        marks
            .by_lock
            .get(lock)
            .copied()
            .filter(|it| it.token == token)
    };
    let may_have_raised = |it: &Marks| it.eager && own(it).is_some();
    let doubt = if answers().filter_map(own).any(|mark| mark.presented) {
        None
    } else if answers().any(may_have_raised) {
        Some("eager fencing has raised the mark")
    } else {
        // A gateway that does not answer may be an eager one.
        (answers().count() < asked.len()).then_some(NO_ANSWER)
    };
    let at_gateway = |one: &Asked| match &one.marks {
        Ok(marks) => state_in(marks, lock, token, doubt),
        Err(_) => (Fencing::Unknown, Some(NO_ANSWER)),
    };
    let states: Vec<_> = asked.iter().map(at_gateway).collect();
    let Some((state, reason)) = states.iter().copied().max() else {
        return (Fencing::Unknown, Some("no gateway is configured".into()));
    };
    let agreeing = asked.iter().zip(&states).filter(|(_, it)| it.0 == state);
    let agreeing: Vec<&str> = agreeing.map(|(one, _)| one.gateway.as_str()).collect();
    let place = (agreeing.len() < asked.len()).then(|| format!("at {}", agreeing.join(", ")));
    (state, reason.map(str::to_owned).or(place))
}

/// Returns the state of a token at one gateway, with the reason if it is unknown. `doubt` says why
/// a mark with this token would not prove that its holder has presented it.
fn state_in(
    marks: &Marks,
    lock: &str,
    token: Token,
    doubt: Option<&'static str>,
) -> (Fencing, Option<&'static str>) {
    let state = match marks.by_lock.get(lock) {
        None => Fencing::NotAdmitted,
        Some(mark) if mark.token < token => Fencing::NotAdmitted,
        Some(mark) if mark.token > token => Fencing::Stale,
        Some(_) if doubt.is_some() => return (Fencing::Unknown, doubt),
        Some(mark) if !mark.drained => Fencing::Admitting,
        Some(_) => Fencing::Admitted,
    };
    (state, None)
}
