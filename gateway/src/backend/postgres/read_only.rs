//! `unguarded = "read-only"`: sessions without a current ticket may only read. This also covers
//! objects that no trigger guards: other tables, sequences, definitions. Bookkeeping only; no I/O.
//!
//! Their transactions begin read-only, by a setting of the session. Any client can change the
//! setting, so this is not a fence. It stops accidental writes, such as those of a holder that was
//! paused, and nothing else depends on it. Two rules close most ways by which a session gets out of
//! it:
//!
//! - One unit is under way at a time, and before each the gateway corrects the setting if needed.
//! - A query is refused if it makes its transaction writable, or ends it and goes on. The server
//!   reports neither.
//!
//! A session whose tickets have gone stale is refused with the fence's own code, not with the
//! setting's. If a client's very first query asks whether the server takes writes, it gets the
//! server's own answer: it has had no chance to show a ticket, and would otherwise disconnect.

use super::statement;
use crate::fence::refusal::Refusal;

/// The setting by which transactions begin read-only.
pub(super) const SETTING: &str = "default_transaction_read_only";

/// What one session may do beyond guarded tables.
#[derive(Debug, Default)]
pub(super) struct ReadOnly {
    /// Whether anything is done about it at all.
    on: bool,
    may_write: bool,
    /// The gateway has made it read-only, and the server has not said otherwise since.
    closed: bool,
    /// The setting is right for the unit that begins.
    settled: bool,
    /// The unit under way has ended a transaction: what follows would be in another one.
    ended: bool,
    /// The session has done something already, so there may be statements whose text is not known.
    begun: bool,
    /// The unit under way is the client's first question.
    asks: bool,
    /// Why its tickets count no more.
    stale: Option<Refusal>,
}

impl ReadOnly {
    pub(super) fn new(on: bool) -> ReadOnly {
        ReadOnly {
            on,
            ..ReadOnly::default()
        }
    }

    /// Whether anything is done about it at all.
    pub(super) fn is_on(&self) -> bool {
        self.on
    }

    /// Whether the gateway has made the session read-only.
    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Whether the setting has to be seen to before a unit begins.
    pub(super) fn is_due(&self) -> bool {
        self.on && !self.settled
    }

    /// Whether a unit that begins with this text asks whether the server takes writes, and is the
    /// first. The answer is the server's own, as it was before anything was set.
    pub(super) fn asks(&mut self, text: Option<&[u8]>) -> bool {
        self.asks = !self.begun && text.is_some_and(statement::asks_for_read_only);
        self.begun = true;
        self.asks
    }

    /// A unit begins. What is known of the one before counts no more.
    pub(super) fn begin_unit(&mut self) {
        (self.settled, self.ended) = (false, false);
    }

    /// Whether a statement with this text is refused, or a function call, which has none.
    pub(super) fn refuses(&mut self, text: Option<&[u8]>) -> bool {
        if self.asks {
            // The setting is not seen to, so nothing else may follow in the unit.
            return !text.is_some_and(statement::asks_for_read_only);
        }
        let escapes = |text| self.ended || statement::escapes(text);
        if self.closed && text.is_none_or(escapes) {
            return true;
        }
        self.ended |= text.is_some_and(statement::ends_transaction);
        false
    }

    /// Whether the session may write is decided for each transaction.
    pub(super) fn decide(&mut self, may_write: bool) {
        self.may_write = may_write;
    }

    /// Its tickets count no more.
    pub(super) fn lost(&mut self, refusal: Refusal) {
        self.stale = Some(refusal).filter(|refusal| matches!(refusal, Refusal::Stale { .. }));
    }

    /// Why its tickets count no more, if they are stale.
    pub(super) fn stale(&self) -> Option<&Refusal> {
        self.stale.as_ref()
    }

    /// What the client gets in place of an error with these fields, if that is about the setting
    /// and the session's tickets are stale.
    pub(super) fn in_place_of(&self, fields: &[u8]) -> Option<&Refusal> {
        const CODE: &[u8] = b"\0C25006\0";
        let is_setting = self.closed && fields.windows(CODE.len()).any(|part| part == CODE);
        self.stale.as_ref().filter(|_| is_setting)
    }

    /// The client has shown tickets, whatever became of them.
    pub(super) fn shown(&mut self) {
        self.stale = None;
    }

    /// What the server has to be told for that, if anything. The session is idle. `failed`: so is
    /// its transaction, in which nothing can be set, and nothing be written.
    pub(super) fn settle(&mut self, failed: bool) -> Option<String> {
        self.settled = true;
        if failed || self.closed != self.may_write {
            return None;
        }
        self.closed = !self.may_write;
        Some(if self.may_write {
            // What the client, its role or its database has wished for.
            format!("reset {SETTING}")
        } else {
            format!("set session {SETTING} = on")
        })
    }

    /// The server reports a setting.
    pub(super) fn reported(&mut self, body: &[u8]) {
        if body == [SETTING.as_bytes(), b"\0off\0"].concat() {
            self.closed = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_is_put_back_when_the_client_has_changed_it_and_lifted_with_a_ticket() {
        let mut read_only = ReadOnly::new(true);
        assert!(read_only.is_due());
        let on = "set session default_transaction_read_only = on";
        assert_eq!(read_only.settle(false).as_deref(), Some(on));
        assert!(!read_only.is_due());
        read_only.begin_unit();
        assert!(read_only.is_due());
        assert_eq!(read_only.settle(false), None);
        read_only.reported(b"default_transaction_read_only\0off\0");
        assert_eq!(read_only.settle(false).as_deref(), Some(on));
        read_only.decide(true);
        let lift = read_only.settle(false);
        assert_eq!(lift.as_deref(), Some("reset default_transaction_read_only"));
        assert!(!read_only.refuses(Some(b"call p()")));
        assert!(!ReadOnly::new(false).is_due());
    }

    #[test]
    fn the_first_question_is_answered_by_the_server_and_nothing_follows_it() {
        let question = Some(&b"show transaction_read_only"[..]);
        let mut read_only = ReadOnly::new(true);
        assert!(read_only.asks(question));
        read_only.begin_unit();
        assert!(!read_only.refuses(question));
        assert!(read_only.refuses(Some(b"update t set v = 1")) && read_only.refuses(None));
        assert!(
            !read_only.asks(question),
            "statements may be prepared by now"
        );
        read_only.settle(false);
        assert!(!read_only.refuses(Some(b"select 1")));
    }

    #[test]
    fn a_stale_session_is_told_that_and_not_which_setting_keeps_it_out() {
        let stale = Refusal::Stale {
            lock: lockd_protocol::types::LockName::new("a").unwrap(),
            shown: lockd_protocol::types::Token(5),
            needed: None,
        };
        let error = b"SERROR\0C25006\0Mcannot execute UPDATE in a read-only transaction\0\0";
        let mut read_only = ReadOnly::new(true);
        read_only.settle(false);
        assert_eq!(read_only.in_place_of(error), None);
        read_only.lost(Refusal::Unavailable("later".into()));
        assert_eq!(read_only.in_place_of(error), None);
        read_only.lost(stale.clone());
        assert_eq!(read_only.in_place_of(error), Some(&stale));
        assert_eq!(read_only.in_place_of(b"SERROR\0C42601\0M25006\0\0"), None);
        read_only.shown();
        assert_eq!(read_only.in_place_of(error), None);
    }

    #[test]
    fn behind_the_end_of_a_transaction_nothing_follows_in_its_unit() {
        let mut read_only = ReadOnly::new(true);
        read_only.settle(false);
        read_only.begin_unit();
        assert!(!read_only.refuses(Some(b"commit")));
        assert!(read_only.refuses(Some(b"select 1")) && read_only.refuses(None));
        read_only.begin_unit();
        assert!(!read_only.refuses(Some(b"select 1")));
    }
}
