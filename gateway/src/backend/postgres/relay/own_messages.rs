//! Messages that the gateway sends to the server on the client's behalf, on the session's own
//! connection: refusals that the server raises, so that its transaction state and the number of its
//! answers are what the client expects; settings; and the end of a unit that the client has left
//! open.

use std::io;

use tokio::io::AsyncReadExt;

use super::super::from_client::{Form, Why};
use super::super::idle::Transaction;
use super::super::messages::{self, HEADER_BYTES, Severity};
use super::super::read_only;
use super::Relay;
use crate::fence::refusal::Refusal;
use crate::net::legs::End;
use crate::telemetry::Refused;

/// The state of the server when the relay wants to add messages of its own.
pub(super) enum Turn {
    /// Answers are outstanding.
    Wait,
    /// The server discards messages until the next Sync.
    Skipping,
    /// The relay cannot tell which message an answer belongs to.
    Unknown,
    Ready,
}

impl Relay {
    /// Refuses the message at the front because of its text. `false`: not yet.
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
            // A server that cannot prepare a transaction ends it, and clients know that.
            text.insert_str(0, "ROLLBACK; ");
        }
        let raised = self.raise(total, form, &text).await?;
        if raised && why == Why::Prepared {
            self.session.client.refused_by_server(PREPARED);
        }
        Ok(raised)
    }

    /// Has the server raise an error in place of the message at the front. That of a Parse or Bind
    /// comes at once: its client may bind parameters, and what raises errors has none. `false`: not
    /// yet, because answers under way could not be told from those to our own.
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
            // The server will report some error for the replacement.
            Turn::Unknown => return self.replace(total, form, text).await.map(|()| true),
            Turn::Ready => {}
        }
        if let Form::Parse(name) = form {
            self.from_client.forget(name);
        }
        self.from_client.take_out(total);
        self.idle.sent(b'P');
        // The unnamed statement, which no client keeps. A named one would stay: the server does not
        // get to close it behind an error.
        let own = [
            messages::parse(b"", text),
            messages::bind(b"", b""),
            messages::execute(b""),
        ];
        self.injection.raises(own.len());
        self.legs.tell_server(&own.concat()).await?;
        Ok(true)
    }

    /// Sends the server another statement in place of the message at the front.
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

    /// Whether the server has answered all that it got, and the client has heard it. Asks it once
    /// to say what it keeps back until a Sync.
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

    /// Ends a unit in which nothing was run, so that what follows is in a transaction of its own
    /// and sees what was committed before a ticket was admitted. `false`: not yet.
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

    /// A newer holder has been admitted while the client waits in a transaction. If that has locked
    /// rows of a guarded table, the session ends, or the newer holder's writes would wait for it.
    /// One that has failed cannot be asked, and ends in any case.
    pub(super) async fn give_way(&mut self) -> Result<(), End> {
        if !self.waits_in_transaction() || !self.from_server.is_silent() {
            return Ok(());
        }
        let can_be_asked = self.idle.transaction() == Transaction::Open;
        if can_be_asked && !self.run_aside(HOLDS_ROWS).await? {
            self.is_harmless = true;
            return Ok(());
        }
        let text = "terminating connection: its transaction may have rows locked, and a newer \
                    holder of its lock has been admitted";
        let hint = "Stop: a newer holder was admitted. Connect and acquire it again.";
        let error = messages::error(Severity::Fatal, "57P01", text, None, Some(hint));
        self.legs.tell_client(&error).await?;
        Err(End::Told(text.to_owned()))
    }

    /// Has the server run a statement of the gateway's own, whose answers go no further. The
    /// session is idle. Returns whether the statement's one row says `true`.
    pub(super) async fn run_aside(&mut self, statement: &str) -> Result<bool, End> {
        let mut own = own_statement(statement).concat();
        own.extend(messages::message(b'S', b""));
        self.legs.tell_server(&own).await?;
        let mut says_true = false;
        let is_own = |kind, body: &[u8]| {
            says_true |= kind == b'D' && body.ends_with(b"t");
            match kind {
                b'S' => body.starts_with(read_only::SETTING.as_bytes()),
                kind => b"123CD".contains(&kind),
            }
        };
        self.hear_until_ready(is_own).await?;
        Ok(says_true)
    }

    /// Passes on what the server says up to the next `ReadyForQuery`, but for that and for what is
    /// the gateway's own: notices, notifications and errors are the client's, and a server that
    /// ends says why. Returns the transaction's state.
    async fn hear_until_ready(
        &mut self,
        mut is_own: impl FnMut(u8, &[u8]) -> bool,
    ) -> Result<u8, End> {
        let broken = |error: &str| End::ServerBroke(io::Error::other(error.to_owned()));
        let buffer = &mut self.from_server.buffer;
        loop {
            let header = messages::header(buffer.filled());
            let header = header.map_err(|error| broken(&error.to_string()))?;
            let whole = header.and_then(|header| buffer.filled().get(..header.total));
            let Some(message) = whole else {
                let room = buffer.room();
                if room.is_empty() {
                    return Err(broken("a message is too long for an answer to the gateway"));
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
                return state.ok_or_else(|| broken("ReadyForQuery has no state"));
            }
            if !is_own(kind, body) {
                self.legs.tell_client(message).await?;
            }
            buffer.consume(total);
        }
    }
}

/// Builds the messages that run a statement of the gateway's own. Each has one answer, besides
/// rows.
pub(super) fn own_statement(statement: &str) -> [Vec<u8>; 6] {
    [
        // Left over from one that was cancelled, perhaps.
        messages::close_statement(STATEMENT),
        messages::parse(STATEMENT, statement),
        messages::bind(STATEMENT, STATEMENT),
        messages::execute(STATEMENT),
        messages::close_portal(STATEMENT),
        messages::close_statement(STATEMENT),
    ]
}

/// Prepared statement and portal of what is run aside. Named, because the client may still need its
/// unnamed ones.
const STATEMENT: &[u8] = b"lockd_setting";

/// Whether a session has written to a guarded table in its transaction, or locked rows there.
const HOLDS_ROWS: &str = "
    select exists (select from pg_catalog.pg_locks l
      join pg_catalog.pg_trigger g on g.tgrelid = l.relation and g.tgname = 'fence_guard'
     where l.pid = pg_catalog.pg_backend_pid() and l.locktype = 'relation'
       and l.mode not in ('AccessShareLock', 'SIReadLock'))";

/// A ticket in a form in which it cannot be taken.
const MISPLACED: Refusal = Refusal::Misplaced(
    "the accepted forms are SET LOCAL fence.ticket = '...', SELECT set_config('fence.ticket', $1, \
     true), and SET fence.ticket = '...' in a message of its own",
);

/// Told by the server, with a code that is not the fence's own.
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
            "without a ticket this session may only read, and this could make it write",
            None,
            "Acquire a lock and show its ticket first: SET fence.ticket = '...'. To read, send \
             statements without DO, CALL and READ WRITE, and nothing behind a COMMIT.",
        ),
    }
}
