//! `unguarded = "read-only"`: sessions without a current ticket may only read. This also covers
//! objects that no trigger guards: other tables, sequences, definitions. Bookkeeping only; no I/O.
//!
//! Their transactions begin read-only through a session setting. Any client can change the setting,
//! so this is not a fence. It stops accidental writes, such as those of a paused holder, and
//! nothing else depends on it. Two rules close most ways around the setting:
//!
//! - One unit is in flight at a time, and before each the gateway corrects the setting if needed.
//! - A query is refused if it makes its transaction writable, or ends it and continues. The server
//!   reports neither.
//!
//! A session whose tickets have gone stale is refused with the fence's error code, not with the
//! setting's. If a client's very first query asks whether the server accepts writes, it gets the
//! server's own answer: the client has had no chance to present a ticket, and would otherwise
//! disconnect.

use crate::backend::postgres::wire::statement;
use crate::fence::refusal::Refusal;

/// The setting that makes transactions begin read-only.
pub(crate) const SETTING: &str = "default_transaction_read_only";

/// Tracks whether one session may write to unguarded objects.
#[derive(Debug, Default)]
pub(crate) struct ReadOnly {
    /// Whether `unguarded = "read-only"` applies to this session.
    on: bool,
    may_write: bool,
    /// The gateway has made the session read-only, and the server has reported no change since.
    closed: bool,
    /// Whether the session's read-only setting is already correct for the next unit of messages.
    settled: bool,
    /// The current unit has ended a transaction, so further statements would run in another one.
    ended: bool,
    /// Whether the client has begun a unit of messages before, so that it may have prepared
    /// statements whose text is unknown.
    begun: bool,
    /// The current unit is the client's first, and asks whether the server accepts writes.
    asks: bool,
    /// The refusal that showed the session's tickets to be stale.
    stale: Option<Refusal>,
}

impl ReadOnly {
    pub(crate) fn new(on: bool) -> ReadOnly {
        ReadOnly {
            on,
            ..ReadOnly::default()
        }
    }

    /// Whether `unguarded = "read-only"` applies to this session.
    pub(crate) fn is_on(&self) -> bool {
        self.on
    }

    /// Whether the gateway has made the session read-only.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Whether the session's read-only setting must be checked before the next unit of messages.
    pub(crate) fn is_due(&self) -> bool {
        self.on && !self.settled
    }

    /// Whether this text begins the session's first unit and asks whether the server accepts
    /// writes. Such a query runs before the gateway makes the session read-only.
    pub(crate) fn asks(&mut self, text: Option<&[u8]>) -> bool {
        self.asks = !self.begun && text.is_some_and(statement::asks_for_read_only);
        self.begun = true;
        self.asks
    }

    /// Resets the state that applies to one unit of messages, when the next unit begins.
    pub(crate) fn begin_unit(&mut self) {
        (self.settled, self.ended) = (false, false);
    }

    /// Whether to refuse a statement with this text, because it could write in a read-only session.
    /// `None` stands for a function call.
    pub(crate) fn refuses(&mut self, text: Option<&[u8]>) -> bool {
        if self.asks {
            // The session has not been made read-only yet, so this unit may contain nothing but the
            // question whether the server accepts writes.
            return !text.is_some_and(statement::asks_for_read_only);
        }
        let escapes = |text| self.ended || statement::escapes(text);
        if self.closed && text.is_none_or(escapes) {
            return true;
        }
        self.ended |= text.is_some_and(statement::ends_transaction);
        false
    }

    /// Records whether the session's next transaction may write.
    pub(crate) fn decide(&mut self, may_write: bool) {
        self.may_write = may_write;
    }

    /// Records why the session's tickets are no longer valid, if the reason is staleness.
    pub(crate) fn lost(&mut self, refusal: Refusal) {
        self.stale = Some(refusal).filter(|refusal| matches!(refusal, Refusal::Stale { .. }));
    }

    /// Returns the refusal if the session's tickets are stale.
    pub(crate) fn stale(&self) -> Option<&Refusal> {
        self.stale.as_ref()
    }

    /// Returns the refusal that replaces an error with these fields, if the error is caused by the
    /// read-only setting and the session's tickets are stale.
    pub(crate) fn in_place_of(&self, fields: &[u8]) -> Option<&Refusal> {
        const CODE: &[u8] = b"\0C25006\0";
        let is_setting = self.closed && fields.windows(CODE.len()).any(|part| part == CODE);
        self.stale.as_ref().filter(|_| is_setting)
    }

    /// Records that the client has presented tickets, whether or not they were admitted.
    pub(crate) fn presented(&mut self) {
        self.stale = None;
    }

    /// Returns the statement that corrects the session's read-only setting, if one is needed. The
    /// session must be idle. If its transaction has `failed`, nothing can be set or written in it.
    pub(crate) fn settle(&mut self, failed: bool) -> Option<String> {
        self.settled = true;
        if failed || self.closed != self.may_write {
            return None;
        }
        self.closed = !self.may_write;
        Some(if self.may_write {
            // Reset the read-only setting to the default of the client, its role or its database.
            format!("reset {SETTING}")
        } else {
            format!("set session {SETTING} = on")
        })
    }

    /// Records a ParameterStatus from the server.
    pub(crate) fn reported(&mut self, body: &[u8]) {
        if body == [SETTING.as_bytes(), b"\0off\0"].concat() {
            self.closed = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_only_is_restored_until_a_ticket_lifts_it() {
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
    fn the_first_writability_query_passes_alone() {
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
    fn a_stale_refusal_replaces_the_read_only_error() {
        let stale = Refusal::Stale {
            lock: lockd_protocol::types::LockName::new("a").unwrap(),
            presented: lockd_protocol::types::Token(5),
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
        read_only.presented();
        assert_eq!(read_only.in_place_of(error), None);
    }

    #[test]
    fn statements_after_commit_in_a_unit_are_refused() {
        let mut read_only = ReadOnly::new(true);
        read_only.settle(false);
        read_only.begin_unit();
        assert!(!read_only.refuses(Some(b"commit")));
        assert!(read_only.refuses(Some(b"select 1")) && read_only.refuses(None));
        read_only.begin_unit();
        assert!(!read_only.refuses(Some(b"select 1")));
    }
}
