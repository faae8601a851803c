//! Messages that the gateway sends to the server on the client's behalf, on the session's own
//! connection: refusals, settings, and the Sync for a unit that the client has left open. The
//! server raises the refusals, so that its transaction state and the number of its answers match
//! the client's expectations.

use std::io;

use tokio::io::AsyncReadExt;

use super::Relay;
use super::from_client::{Form, Why};
use super::idle::Transaction;
use super::read_only;
use crate::backend::postgres::wire::messages::{self, HEADER_BYTES};
use crate::fence::refusal::Refusal;
use crate::net::legs::End;
use crate::telemetry::Refused;

/// Whether the server is ready for the gateway to insert messages of its own.
pub(super) enum Turn {
    /// The gateway must wait, because the server has not answered all earlier messages.
    Wait,
    /// After an error, the server discards messages until the next Sync.
    Skipping,
    /// The relay cannot tell which message an answer belongs to.
    Unknown,
    Ready,
}

impl Relay {
    /// Refuses the intercepted message because of its SQL text. Returns `false` if the relay must
    /// first wait for earlier answers.
    pub(super) async fn refuse(
        &mut self,
        why: Why,
        total: usize,
        form: &Form,
    ) -> Result<bool, End> {
        if self.session.observes() {
            match why {
                Why::Prepared => self.session.client.refused_by_server(PREPARED),
                Why::Misplaced => self.session.client.refused(&MISPLACED, ""),
                Why::ReadOnly => {}
            }
            return Ok(self.pass_on(total, form));
        }
        let mut text = match self.read_only.stale().filter(|_| why == Why::ReadOnly) {
            Some(stale) => messages::raising_refusal(stale),
            None => refusal_text(why),
        };
        let open = self.idle.transaction() != Transaction::None;
        if why == Why::Prepared && *form == Form::Query && open {
            // Clients expect a failed PREPARE TRANSACTION to roll the transaction back.
            text.insert_str(0, "ROLLBACK; ");
        }
        let raised = self.raise(total, form, &text).await?;
        if raised && why == Why::Prepared {
            self.session.client.refused_by_server(PREPARED);
        }
        Ok(raised)
    }

    /// Makes the server raise an error in place of the intercepted message. For a Parse or Bind the
    /// error is raised at once, because the client may bind parameters and the raising statement
    /// has none. Returns `false` if the relay must wait, because answers in flight could be
    /// mistaken for answers to the gateway's messages.
    pub(super) async fn raise(
        &mut self,
        total: usize,
        form: &Form,
        text: &str,
    ) -> Result<bool, End> {
        if *form == Form::Query {
            self.replace(total, form, text).await?;
            return Ok(true);
        }
        match self.turn().await? {
            Turn::Wait => return Ok(false),
            Turn::Skipping => return Ok(self.pass_on(total, form)),
            // If answers cannot be matched to messages, just replace the message. The server will
            // report some error for the replacement.
            Turn::Unknown => return self.replace(total, form, text).await.map(|()| true),
            Turn::Ready => {}
        }
        if let Form::Parse(name) = form {
            self.from_client.forget(name);
        }
        self.from_client.take_out(total);
        self.idle.sent(b'P');
        // Use the unnamed statement, which no client keeps. A named one would leak, because the
        // server skips the Close that follows an error.
        let own = [
            messages::parse(b"", text),
            messages::bind(b"", b""),
            messages::execute(b""),
        ];
        self.injection.raises(own.len());
        self.legs.tell_server(&own.concat()).await?;
        Ok(true)
    }

    /// Sends the server another statement in place of the client's intercepted message.
    pub(super) async fn replace(
        &mut self,
        total: usize,
        form: &Form,
        text: &str,
    ) -> Result<(), End> {
        let (message, kind) = match form {
            Form::Query => (messages::query(text), b'Q'),
            Form::Parse(name) | Form::Bind(name) => (messages::parse(name, text), b'P'),
        };
        if let Form::Parse(name) = form {
            self.from_client.forget(name);
        }
        self.from_client.take_out(total);
        self.idle.sent(kind);
        self.legs.tell_server(&message).await
    }

    /// Asks the server for its outstanding answers, and returns whether the relay may continue.
    pub(super) async fn turn(&mut self) -> Result<Turn, End> {
        if !self.idle.can_be_answered() {
            self.flushed = false;
            return Ok(Turn::Unknown);
        }
        if !self.hear_answers().await? {
            return Ok(Turn::Wait);
        }
        match self.idle.is_skipping() {
            true => Ok(Turn::Skipping),
            false => Ok(Turn::Ready),
        }
    }

    /// Returns whether the server has answered every message and the answers have reached the
    /// client. Sends one Flush for the answers that the server buffers until a Sync.
    async fn hear_answers(&mut self) -> Result<bool, End> {
        let is_answered = self.idle.is_answered();
        if !is_answered && !self.flushed {
            self.flushed = true;
            self.legs.tell_server(&messages::message(b'H', b"")).await?;
        }
        let is_heard = is_answered && self.from_server.is_silent();
        self.flushed &= !is_heard;
        Ok(is_heard)
    }

    /// Sends a Sync to end a unit in which nothing was run, so that later statements start a new
    /// transaction and see all commits before the ticket's admission. Returns `false` if earlier
    /// answers must arrive first.
    pub(super) async fn end_unit(&mut self) -> Result<bool, End> {
        if !self.hear_answers().await? {
            return Ok(false);
        }
        self.idle.sent(b'S');
        self.legs.tell_server(&messages::message(b'S', b"")).await?;
        let state = self.hear_until_ready(|_, _| false).await?;
        self.idle.ready(state);
        self.injection.ready(self.idle.transaction());
        Ok(true)
    }

    /// Runs a statement of the gateway's on the idle session, and hides the answers from the
    /// client.
    pub(super) async fn run_aside(&mut self, statement: &str) -> Result<(), End> {
        let mut own = messages::own_statement(statement).concat();
        own.extend(messages::message(b'S', b""));
        self.legs.tell_server(&own).await?;
        let is_own = |kind, body: &[u8]| match kind {
            b'S' => body.starts_with(read_only::SETTING.as_bytes()),
            kind => b"123CD".contains(&kind),
        };
        self.hear_until_ready(is_own).await.map(drop)
    }

    /// Reads up to the next `ReadyForQuery`, and returns its transaction state. Forwards the
    /// messages that `is_own` rejects: notices, notifications and errors, including a server's
    /// reason for closing, belong to the client.
    async fn hear_until_ready(
        &mut self,
        mut is_own: impl FnMut(u8, &[u8]) -> bool,
    ) -> Result<u8, End> {
        let broken = |error: &str| End::ServerBroke(io::Error::other(error.to_owned()));
        loop {
            let buffer = &mut self.from_server.buffer;
            let header = messages::header(buffer.filled());
            let header = header.map_err(|error| broken(&error.to_string()))?;
            let whole = header.and_then(|header| buffer.filled().get(..header.total));
            let Some(message) = whole else {
                let room = buffer.room();
                if room.is_empty() {
                    return Err(broken(
                        "the server's reply to the gateway's own query is too long",
                    ));
                }
                match self.legs.server.read(room).await {
                    Ok(0) => return Err(End::Server),
                    Ok(read) => buffer.advance(read),
                    Err(error) => return Err(End::ServerBroke(error)),
                }
                continue;
            };
            let (kind, total) = (message.first().copied().unwrap_or_default(), message.len());
            let body = message.get(HEADER_BYTES..).unwrap_or_default();
            if kind == b'Z' {
                let state = body.first().copied();
                buffer.consume(total);
                return state.ok_or_else(|| {
                    broken("the server's ReadyForQuery message has no transaction status")
                });
            }
            let is_fatal = kind == b'E' && messages::is_fatal(body);
            if !is_own(kind, body) {
                self.legs.tell_client(message).await?;
            }
            buffer.consume(total);
            if is_fatal {
                self.from_server.note_fatal();
            }
        }
    }
}

/// The refusal for a ticket in an unsupported form.
const MISPLACED: Refusal = Refusal::Misplaced(
    "the accepted forms are SET LOCAL fence.ticket = '...', SELECT set_config('fence.ticket', $1, \
     true), and SET fence.ticket = '...' in a message of its own",
);

/// The refusal of prepared transactions. The server raises it, with a standard SQLSTATE.
const PREPARED: Refused = Refused {
    code: "0A000",
    resource: "",
    lock: "",
    text: "prepared transactions are refused on a database under guard",
};

fn refusal_text(why: Why) -> String {
    match why {
        Why::Misplaced => messages::raising_refusal(&MISPLACED),
        Why::Prepared => messages::raising(
            PREPARED.code,
            PREPARED.text,
            Some("A prepared transaction outlives the session whose ticket covers it."),
            "Commit in one phase.",
        ),
        Why::ReadOnly => messages::raising(
            "FN002",
            "this session has no ticket and may only read, and the statement could make it \
             writable",
            None,
            "Acquire a lock and present its ticket first: SET fence.ticket = '...'. To read, send \
             statements without DO, CALL and READ WRITE, and none after a COMMIT in the same \
             message.",
        ),
    }
}
