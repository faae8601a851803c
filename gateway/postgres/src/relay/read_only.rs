//! `unguarded = "read-only"`: sessions without a current ticket may only read. This also covers
//! objects that no trigger guards: other tables, sequences, definitions.
//!
//! Their transactions begin read-only through a session setting. Any client can change the setting,
//! so this is not a fence. It stops accidental writes, such as those of a paused holder, and
//! nothing else depends on it. Two rules close most ways around the setting:
//!
//! - One unit is in flight at a time, and before each the gateway corrects the setting if needed.
//! - A query is refused if it makes its transaction writable, or ends it and continues. The server
//!   reports neither.
//!
//! A session whose login has gone stale ends with the fence's error. If a client's very first query
//! asks whether the server accepts writes, it gets the server's own answer: the client has had no
//! chance to present a ticket, and would otherwise disconnect.

use gateway_core::limits::STATEMENT_LOOK_BYTES;
use gateway_core::net::buffer::Buffer;

use super::expected::Fate;
use super::inspection::statement_text;
use super::own_messages::Denial;
use super::transaction::{Status, Step};
use super::{Relay, Request, Wait};
use crate::wire::messages::{HEADER_BYTES, Header, frontend};
use crate::wire::statement;

/// The setting that makes transactions begin read-only.
pub(super) const SETTING: &str = "default_transaction_read_only";

/// Tracks whether one session may write to unguarded objects.
#[derive(Debug, Default)]
pub(super) struct ReadOnly {
    stage: Stage,
    /// The gateway has made the session read-only, and the server has reported no change since.
    is_closed: bool,
}

/// The progress of the client's current unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// The client has sent nothing yet.
    #[default]
    First,
    /// The client's first unit asks whether the server accepts writes, and may do nothing else.
    Asking,
    Unchecked,
    /// The fence has confirmed that the login's locks are current.
    Checked,
    /// The setting is correct for this unit.
    Running,
    /// The unit has ended a transaction, so further statements would run in another one.
    Ended,
}

impl ReadOnly {
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(super) fn end_unit(&mut self) {
        if self.stage != Stage::First {
            self.stage = Stage::Unchecked;
        }
    }

    /// Takes the fence's answer to [`Request::Check`].
    pub(super) fn checked(&mut self) {
        self.stage = Stage::Checked;
    }

    /// Records a ParameterStatus from the server.
    pub(super) fn reported(&mut self, body: &[u8]) {
        self.is_closed &= body.strip_prefix(SETTING.as_bytes()) != Some(b"\0off\0");
    }

    /// Whether a statement could write in a read-only session. `None` stands for a function call.
    fn refuses(&self, text: Option<&[u8]>) -> bool {
        match self.stage {
            Stage::Asking => !text.is_some_and(statement::asks_for_read_only),
            Stage::Ended => self.is_closed,
            _ => self.is_closed && text.is_none_or(statement::escapes),
        }
    }
}

impl Relay {
    /// Corrects the session's setting before a unit, and returns the denial of a request that could
    /// get around it.
    pub(super) fn enforce_read_only(&mut self, header: Header) -> Result<Option<Denial>, Wait> {
        let Some(read_only) = &mut self.read_only else {
            return Ok(None);
        };
        let text = next_text(&self.up, header);
        if read_only.stage == Stage::First && text.is_some_and(statement::asks_for_read_only) {
            read_only.stage = Stage::Asking;
        }
        if matches!(
            read_only.stage,
            Stage::First | Stage::Unchecked | Stage::Checked
        ) {
            self.correct_read_only()?;
            return self.enforce_read_only(header);
        }
        let has_code = text.is_some() || header.kind == frontend::FUNCTION_CALL;
        Ok((has_code && read_only.refuses(text)).then_some(Denial::ReadOnly))
    }

    /// Records that the client's next request goes to the server.
    pub(super) fn note_for_read_only(&mut self, header: Header) {
        if let Some(read_only) = &mut self.read_only
            && next_text(&self.up, header).is_some_and(statement::ends_transaction)
        {
            read_only.stage = Stage::Ended;
        }
    }

    /// Makes the session writable if it has a login whose locks are current, or else read-only.
    fn correct_read_only(&mut self) -> Result<(), Wait> {
        self.await_answers()?;
        let status = self.expected.transaction().status;
        let may_write = self.options.has_login;
        let Some(read_only) = &mut self.read_only else {
            return Ok(());
        };
        if may_write && status == Status::Outside && read_only.stage != Stage::Checked {
            return Err(Wait::Fence(Request::Check));
        }
        read_only.stage = Stage::Running;
        // Nothing can be set or written in a failed transaction.
        if status == Status::Failed || read_only.is_closed != may_write {
            return Ok(());
        }
        read_only.is_closed = !may_write;
        let text = match may_write {
            true => format!("reset {SETTING}"),
            false => format!("set session {SETTING} = on"),
        };
        self.run(&text, &[], Step::Nothing, &Fate::Aside);
        self.send_sync(Fate::Aside);
        Err(Wait::Server)
    }
}

/// Returns the inspected part of the SQL text in the client's next message.
fn next_text(up: &Buffer, header: Header) -> Option<&[u8]> {
    let end = header.total.min(HEADER_BYTES + STATEMENT_LOOK_BYTES);
    statement_text(header.kind, up.rest().get(HEADER_BYTES..end)?)
}
