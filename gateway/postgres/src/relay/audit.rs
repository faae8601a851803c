//! Checks, before a statement is forwarded, that its tickets have their pins. A failure is a bug in
//! the gateway, and closes the connection.
//!
//! `pinning` decides from a few flags whether a pin is due. The audit reads none of them. It lists
//! the passes that were presented, and strikes out those that a pin statement covers. It shares
//! only the classification of statements and the transaction's status, so it cannot detect SQL
//! that was misread. Of a pin statement it sees the arguments, but not the conditions around them.
//!
//! A false alarm would end a correct job. So where only the server knows, as after a rollback to
//! one of several savepoints, the audit demands only the pins that are missing in every case.

use std::sync::Arc;

use gateway_core::limits::RELAY_BUFFER_BYTES;
use gateway_core::net::buffer::Buffer;

use super::transaction::{Status, Step};
use super::{Event, Relay};
use crate::limits::DEFERRED_PINS_MAX;
use crate::wire::messages;
use crate::wire::statement::control::Kind;

pub(super) const MISSING_PIN: &str =
    "the gateway was about to forward work without checking its ticket, which is a bug in lockd";

/// The pins that one transaction lacks.
#[derive(Clone, Debug, Default)]
pub(super) struct Audit {
    current: Level,
    /// The state that all savepoints of the transaction have in common.
    at_savepoints: Option<Level>,
    /// Whether the server will refuse an earlier step, and so skip the following ones.
    is_unreachable: bool,
}

/// The state that a rollback to a savepoint restores.
#[derive(Clone, Debug, Default)]
struct Level {
    unpinned: Vec<Unpinned>,
    has_pinned_session: bool,
    has_worked: bool,
}

#[derive(Clone, Debug)]
struct Unpinned {
    passes: Arc<str>,
    /// Whether the passes may be the value of `fence.ticket`, which each pin statement reads.
    is_in_setting: bool,
}

impl Audit {
    /// Whether a client's step may run. `session` has the passes that each transaction must pin.
    pub(super) fn allows(&self, step: Step, status: Status, session: Option<&str>) -> bool {
        let level = &self.current;
        match step {
            _ if self.is_unreachable || status == Status::Failed => true,
            Step::Run(Kind::End | Kind::Chain | Kind::TwoPhase) => {
                level.unpinned.is_empty() || !level.has_worked
            }
            _ if step.is_work() => {
                level.unpinned.is_empty() && (session.is_none() || level.has_pinned_session)
            }
            _ => true,
        }
    }

    /// Records a step that begins in `status`. `passes` are those of a [`Step::Ticket`], or the
    /// arguments of a [`Step::Pin`], one on each line.
    pub(super) fn apply(
        &mut self,
        step: Step,
        passes: Option<&Arc<str>>,
        status: Status,
        session: Option<&str>,
    ) {
        match step {
            Step::Nothing => {}
            Step::Run(Kind::End | Kind::Chain | Kind::TwoPhase) => *self = Audit::default(),
            Step::Run(Kind::RollbackTo) => match &self.at_savepoints {
                Some(level) => self.current.clone_from(level),
                None => self.is_unreachable = true,
            },
            _ if status == Status::Failed => self.is_unreachable = true,
            Step::Run(Kind::Savepoint) | Step::SavepointBeforePin => {
                match &mut self.at_savepoints {
                    Some(level) => level.intersect(&self.current),
                    None => self.at_savepoints = Some(self.current.clone()),
                }
            }
            Step::Pin => self.current.pin(passes.map_or("", |it| it), session),
            Step::Withdrawal(_) => self.current.unpinned.clear(),
            _ if step.changes_setting() => self.current.replace_setting(passes),
            _ => self.current.has_worked |= step.is_work(),
        }
    }
}

impl Level {
    fn replace_setting(&mut self, passes: Option<&Arc<str>>) {
        self.unpinned.retain(|it| Some(&it.passes) != passes);
        for earlier in &mut self.unpinned {
            earlier.is_in_setting = false;
        }
        // A correct relay pins before the list is this long.
        self.unpinned.truncate(DEFERRED_PINS_MAX);
        self.unpinned.extend(passes.map(|passes| Unpinned {
            passes: Arc::clone(passes),
            is_in_setting: true,
        }));
    }

    fn pin(&mut self, arguments: &str, session: Option<&str>) {
        let names = |passes: &str| arguments.lines().any(|it| it == passes);
        self.unpinned
            .retain(|it| !it.is_in_setting && !names(&it.passes));
        self.has_pinned_session |= session.is_some_and(|it| !it.is_empty() && names(it));
    }

    fn intersect(&mut self, other: &Level) {
        self.unpinned.retain_mut(|own| {
            let same = other.unpinned.iter().find(|it| it.passes == own.passes);
            own.is_in_setting |= same.is_some_and(|it| it.is_in_setting);
            same.is_some()
        });
        self.has_pinned_session |= other.has_pinned_session;
        self.has_worked &= other.has_worked;
    }
}

impl Relay {
    /// Ends the session, and drops all input that the server has not received.
    pub(super) fn fail_audit(&mut self) {
        self.up = Buffer::lazy(RELAY_BUFFER_BYTES);
        self.events.push_back(Event::MissingPin);
        let hint = "That work was not sent to the server. Connect again, and report the bug with \
                    the statements of the transaction.";
        let error = messages::fatal("XX000", MISSING_PIN, None, Some(hint));
        self.dismiss(&error, MISSING_PIN.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::super::expected::{Expected, Fate, Sent};
    use super::super::{Options, Passes, Phase, Quoting};
    use super::*;

    /// Whether the audit objects to these steps. `a` and `b` present, and `pin:a` names a pass.
    fn objects(steps: &str, session: Option<&str>) -> bool {
        let mut expected = Expected::default();
        expected.require_session_pin(session.map(String::from));
        for word in steps.split(' ') {
            let run = |kind| (Sent::Execute, Step::Run(kind), None);
            let (sent, step, passes) = match word {
                "begin" => run(Kind::Begin),
                "write" => run(Kind::Query),
                "commit" => run(Kind::End),
                "savepoint" => run(Kind::Savepoint),
                "undo" => run(Kind::RollbackTo),
                "reset" => run(Kind::ResetAll),
                "sync" => (Sent::Sync, Step::Nothing, None),
                "a" | "b" => (Sent::Execute, Step::Ticket, Some(word)),
                _ => (Sent::Execute, Step::Pin, word.strip_prefix("pin:")),
            };
            expected.push_with(sent, step, Fate::Forwarded, passes.map(Arc::from));
        }
        expected.lacks_pin()
    }

    #[test]
    fn work_and_its_commit_need_the_pin_of_each_ticket() {
        for (steps, session) in [
            ("a ? write", None),
            ("a b pin ? write", None),
            ("a reset pin ? write", None),
            ("write a ? sync", None),
            ("begin write a sync ? commit", None),
            ("begin a savepoint pin write undo ? write", None),
            ("b pin ? write", Some("a")),
            ("pin:a write sync ? write", Some("a")),
        ] {
            assert!(objects(&steps.replace("? ", ""), session), "{steps}");
            assert!(!objects(&steps.replace('?', "pin:a"), session), "{steps}");
        }
    }

    #[test]
    fn a_pooled_login_without_passes_is_closed() {
        let options = Options {
            shares_backend: true,
            has_login: true,
            ..Options::default()
        };
        let write = messages::query("delete from t");
        let mut relay = Relay::new(options, Quoting::default(), &write, b"");
        relay.start_with(Passes::default());
        relay.advance();
        let consequences = [
            relay.up.all_sent(),
            matches!(relay.phase(), Phase::Dismissed(_)),
            matches!(relay.poll_event(), Some(Event::MissingPin)),
            String::from_utf8_lossy(relay.down.cleared()).contains("XX000"),
        ];
        assert_eq!(consequences, [true; 4]);
    }
}
