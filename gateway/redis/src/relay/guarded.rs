//! Sends guarded writes when the fence uses watch keys: in transactions that the server aborts if a
//! watch key was touched after the connection has read it.
//!
//! `EXEC` ends every `WATCH`. So the commands that watch and read the keys again are pipelined
//! after each transaction, and the next transaction is sent only after their replies.

use std::io;
use std::time::{Duration, Instant};

use gateway_core::limits::{RELAY_BUFFER_BYTES, REQUEST_BYTES_MAX};
use gateway_core::net::legs::End;
use lockd_fence::refusal::Refusal;

use super::Relay;
use super::from_server::{Awaited, Stop};
use crate::fence::admin::OTHER_SERVER;
use crate::fence::data::{full, watch_key};
use crate::wire::request::Request;
use crate::wire::resp::{self, Value, status};

/// Maximum number of attempts to admit the tickets and run the transaction for one write, if its
/// watch keys keep vanishing.
const ATTEMPTS_MAX: u32 = 8;

/// Time between two attempts of a blocking command, which does not block in a transaction.
const POLL_PAUSE: Duration = Duration::from_millis(50);

const KEYS_VANISH: &str = "the fence's keys keep changing (does the server evict them?); nothing \
                           was written, so try again";

const NO_COPY: &str = "the transaction had to be repeated, but the gateway had no room for a copy \
                       of it; nothing was written, so try again";

/// The state of the gateway's `WATCH` on this connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Watch {
    #[default]
    None,
    /// A `WATCH` may be in effect on the connection, but no write may rely on it.
    Unsure,
    /// The connection has a `WATCH` on the watch keys, and their values, read afterwards, matched
    /// the session's last admission.
    Armed,
}

impl Watch {
    pub(super) fn unsure(self) -> Watch {
        match self {
            Watch::None => Watch::None,
            _ => Watch::Unsure,
        }
    }
}

/// A transaction of the client, from its `MULTI` on.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// When the transaction began, the connection was already watching the watch keys of its
    /// admitted tickets.
    is_armed: bool,
    /// The reason why the holder's tickets could not be admitted, or their watch keys not watched,
    /// before `MULTI`.
    refusal: Option<Refusal>,
    is_guarded: bool,
    /// The queued commands, kept to repeat them if a watch key aborts the transaction.
    commands: Vec<Request>,
    /// The length of those commands, and the memory that they take.
    bytes: usize,
    footprint: usize,
    has_forgotten: bool,
}

impl Transaction {
    pub(super) fn record(&mut self, request: &Request) {
        self.bytes = self.bytes.saturating_add(request.bytes().len());
        if self.bytes > REQUEST_BYTES_MAX {
            self.forget_commands();
        } else if self.is_armed && !self.has_forgotten {
            self.footprint += request.footprint();
            self.commands.push(request.clone());
        }
    }

    /// Returns the memory that counts against the budget. A buffer's worth is free.
    pub(super) fn footprint(&self) -> usize {
        self.footprint.saturating_sub(RELAY_BUFFER_BYTES)
    }

    /// Drops the copy of the commands. Only the client can then repeat the transaction.
    pub(super) fn forget_commands(&mut self) {
        (self.commands, self.footprint, self.has_forgotten) = (Vec::new(), 0, true);
    }
}

/// The form in which the client gets the replies of a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// The client gets one reply for each command, as if there were no transaction.
    Separate,
    /// The client gets the reply of a blocking command only if the command has found data.
    IfFound,
    /// The client gets all replies in one list, as the reply to its `EXEC`.
    List,
}

enum Outcome {
    /// The server executed the transaction, and the replies to its commands are relayed to the
    /// client.
    Executed,
    /// A blocking command found no data. Contains the null reply that the client gets if the
    /// command times out.
    NotFound(&'static [u8]),
    /// A watched key was touched, so the server aborted the transaction. Contains the server's null
    /// reply.
    Aborted(&'static [u8]),
    /// The transaction was not executed, because the server replied with this error.
    Failed(Value),
    Refused(Refusal),
}

impl Relay {
    /// Sends guarded writes that the client has sent outside a transaction.
    pub(super) async fn write_group(&mut self, writes: &[Request]) -> Result<(), End> {
        if writes.len() > 1
            && self.counts_replies()
            && matches!(
                self.execute(writes, Form::Separate).await?,
                Outcome::Executed
            )
        {
            return Ok(());
        }
        // One invalid command fails the whole transaction, but must not fail the other commands.
        for write in writes.chunks(1) {
            if self.synchronize().await? {
                let outcome = self.execute(write, Form::Separate).await?;
                self.conclude(outcome).await?;
            }
        }
        Ok(())
    }

    /// Repeats a blocking write until it finds data or its timeout has passed.
    pub(super) async fn write_when_ready(
        &mut self,
        write: &Request,
        timeout: Duration,
    ) -> Result<(), End> {
        let (begun, write) = (Instant::now(), std::slice::from_ref(write));
        while self.synchronize().await? {
            let outcome = self.execute(write, Form::IfFound).await?;
            let left = match timeout.is_zero() {
                true => POLL_PAUSE,
                false => timeout.saturating_sub(begun.elapsed()),
            };
            if left.is_zero() || !matches!(outcome, Outcome::NotFound(_)) {
                return self.conclude(outcome).await;
            }
            // Stop retrying the blocking command if the client disconnects, because an element
            // popped for that client would be lost.
            let departure = async {
                while !self.legs.client_ended() {
                    self.move_once().await?;
                }
                Err(End::Client)
            };
            if let Ok(ended) = tokio::time::timeout(left.min(POLL_PAUSE), departure).await {
                return ended;
            }
        }
        Ok(())
    }

    /// Handles the client's `MULTI`. A holder's connection first watches its watch keys, because
    /// `WATCH` is not allowed in a transaction.
    pub(super) async fn begin(&mut self, multi: &Request) -> Result<(), End> {
        if !self.synchronize().await? {
            return Ok(());
        }
        let mut transaction = Transaction::default();
        if !self.session.set.is_empty() {
            transaction.refusal = self.arm().await?.err();
            transaction.is_armed = transaction.refusal.is_none();
        }
        if !transaction.is_armed {
            self.unwatch().await?;
            self.forward(multi);
        } else if let Err(error) = self.open_transaction().await? {
            self.answer(&status(&error));
            return Ok(());
        } else {
            self.answer(b"+OK\r\n");
        }
        self.connection.transaction = Some(transaction);
        Ok(())
    }

    /// Forwards a guarded write within the client's transaction.
    pub(super) async fn queue_guarded(&mut self, write: &Request) -> Result<(), End> {
        let refusal = match &mut self.connection.transaction {
            Some(transaction) if transaction.is_armed => {
                transaction.is_guarded = true;
                self.forward(write);
                return Ok(());
            }
            Some(transaction) => transaction.refusal.clone(),
            None => None,
        };
        let refusal = refusal.unwrap_or_else(|| self.session.why_uncovered());
        self.refuse(&refusal).await
    }

    /// Handles the client's `EXEC`.
    pub(super) async fn commit(&mut self, exec: &Request) -> Result<(), End> {
        let transaction = self.connection.transaction.take().unwrap_or_default();
        let client_watched = std::mem::take(&mut self.connection.client_watches);
        if !transaction.is_armed || self.session.set.is_empty() {
            // Forward `EXEC` unchanged. If the session's tickets were dropped after `MULTI`, the
            // server will fail the transaction anyway.
            self.connection.watch = Watch::None;
            self.forward(exec);
            return Ok(());
        }
        self.send_exec();
        let outcome = match self.read_outcome(0, Form::List).await? {
            // The keys that the client watched may have changed, so only the client can retry the
            // transaction.
            Outcome::Aborted(null) if client_watched => match self.arm().await? {
                Err(refusal) if transaction.is_guarded => Outcome::Refused(refusal),
                _ => Outcome::Aborted(null),
            },
            Outcome::Aborted(_) if transaction.has_forgotten => {
                let refusal = self.arm().await?.err();
                let unavailable = || Refusal::Unavailable(NO_COPY.into());
                Outcome::Refused(refusal.unwrap_or_else(unavailable))
            }
            Outcome::Aborted(_) if transaction.is_guarded => {
                self.execute(&transaction.commands, Form::List).await?
            }
            Outcome::Aborted(_) => {
                self.unwatch().await?;
                self.attempt(&transaction.commands, Form::List).await?
            }
            outcome => outcome,
        };
        self.conclude(outcome).await
    }

    /// Sends the client the reply for a transaction's outcome. If the transaction was executed, the
    /// server's replies are relayed instead.
    async fn conclude(&mut self, outcome: Outcome) -> Result<(), End> {
        match outcome {
            Outcome::Executed => {}
            Outcome::NotFound(null) | Outcome::Aborted(null) => self.answer(null),
            Outcome::Failed(error) => self.answer(&status(&error)),
            Outcome::Refused(refusal) => return self.refuse(&refusal).await,
        }
        Ok(())
    }

    /// Executes guarded commands, and repeats them while the tickets are still current.
    async fn execute(&mut self, commands: &[Request], form: Form) -> Result<Outcome, End> {
        for _ in 0..ATTEMPTS_MAX {
            if let Err(refusal) = self.arm().await? {
                return Ok(Outcome::Refused(refusal));
            }
            let outcome = match (self.attempt(commands, form).await?, commands) {
                (Outcome::Failed(error), [command])
                    if form != Form::List && full::is_full(&error) && full::may_run(command) =>
                {
                    self.attempt_in_script(command, form, error).await?
                }
                (outcome, _) => outcome,
            };
            if !matches!(outcome, Outcome::Aborted(_)) {
                return Ok(outcome);
            }
        }
        Ok(Outcome::Refused(Refusal::Unavailable(KEYS_VANISH.into())))
    }

    /// Sends a write that a full server has refused to queue, with the error `is_full`.
    async fn attempt_in_script(
        &mut self,
        command: &Request,
        form: Form,
        is_full: Value,
    ) -> Result<Outcome, End> {
        let Some(era) = self.session.era() else {
            return Ok(Outcome::Failed(is_full));
        };
        let write = full::Write {
            tickets: self.session.set.tickets(),
            era,
            history: &self.connection.history,
            database: self.connection.database.as_deref(),
            is_resp3: self.from_server.is_resp3(),
        };
        self.send(&write.encode(command));
        let outcome = match self.read_executed(form, None).await? {
            Outcome::Failed(error) => match full::other_history(&error) {
                Some(history) => {
                    history.clone_into(&mut self.connection.history);
                    Outcome::Aborted(b"*-1\r\n")
                }
                // This user may not run the script, so the server's first answer stands.
                None => Outcome::Failed(is_full),
            },
            outcome => outcome,
        };
        if matches!(outcome, Outcome::Aborted(_)) {
            self.session.expire_admission();
        }
        Ok(outcome)
    }

    async fn attempt(&mut self, commands: &[Request], form: Form) -> Result<Outcome, End> {
        // If the server refused MULTI, commands pipelined after it would run unguarded. So a
        // connection's first MULTI is sent alone.
        let is_pipelined = self.connection.may_begin;
        if is_pipelined {
            self.send(MULTI);
        } else if let Err(error) = self.open_transaction().await? {
            return Ok(Outcome::Failed(error));
        }
        for command in commands {
            self.from_client.buffer.share_ahead(command.bytes());
        }
        self.send_exec();
        if is_pipelined && let Value::Error(error) = self.own_reply().await? {
            tracing::error!(
                error,
                "the server refused MULTI, so a write ran unguarded: its ticket was not checked; \
                 the connection is closed. Check the written data, and allow this user MULTI"
            );
            return Err(End::Dismissed(error));
        }
        self.read_outcome(commands.len(), form).await
    }

    async fn open_transaction(&mut self) -> Result<Result<(), Value>, End> {
        self.send(MULTI);
        let reply = self.own_reply().await?;
        self.connection.may_begin = !matches!(reply, Value::Error(_));
        Ok(self.connection.may_begin.then_some(()).ok_or(reply))
    }

    fn send_exec(&mut self) {
        self.send(b"*1\r\n$4\r\nEXEC\r\n");
        self.send_watch();
    }

    /// Reads the replies to `queued` commands, to `EXEC`, and to the commands that renew the
    /// `WATCH` afterwards.
    async fn read_outcome(&mut self, queued: usize, form: Form) -> Result<Outcome, End> {
        let mut cause = None;
        for _ in 0..queued {
            if let error @ Value::Error(_) = self.own_reply().await? {
                cause.get_or_insert(error);
            }
        }
        let outcome = self.read_executed(form, cause).await?;
        // Ignore a failure to renew the `WATCH`: the next write retries it and reports the error.
        let _ = self.read_watch().await?;
        if matches!(outcome, Outcome::Aborted(_)) {
            // Require a new admission after an aborted transaction: a watch key may have changed
            // and been rolled back, so its value proves nothing.
            self.connection.watch = Watch::Unsure;
            self.session.expire_admission();
        }
        Ok(outcome)
    }

    /// Reads the reply to `EXEC`. `cause` is the first error among the replies to queued commands.
    async fn read_executed(&mut self, form: Form, cause: Option<Value>) -> Result<Outcome, End> {
        let awaited = match form {
            Form::IfFound => Awaited::Found,
            _ => Awaited::Executed,
        };
        Ok(match self.own(awaited).await? {
            Stop::Executed(replies) => {
                if form == Form::List {
                    self.answer(format!("*{replies}\r\n").as_bytes());
                }
                self.from_client.count(replies);
                Outcome::Executed
            }
            Stop::NotFound(null) => Outcome::NotFound(null),
            Stop::Aborted(null) => Outcome::Aborted(null),
            Stop::Reply(error @ Value::Error(_)) => {
                Outcome::Failed(cause.filter(|_| form != Form::List).unwrap_or(error))
            }
            _ => return Err(out_of_step()),
        })
    }

    /// Ensures that the next transaction is aborted unless the session's tickets are still the
    /// newest admitted ones. Admits them again if their watch keys or their era are gone.
    pub(super) async fn arm(&mut self) -> Result<Result<(), Refusal>, End> {
        for _ in 0..ATTEMPTS_MAX {
            match Box::pin(self.session.renew_admission()).await {
                Ok(true) => self.connection.watch = self.connection.watch.unsure(),
                Ok(false) => {}
                Err(refusal) => return Ok(Err(refusal)),
            }
            if self.connection.watch != Watch::Armed {
                let unwatches = self.send_unwatch();
                self.send_watch();
                if unwatches {
                    self.own_reply().await?;
                }
                if let Err(error) = self.read_watch().await? {
                    let reason = format!(
                        "this connection cannot watch the fence's keys: {error}; check that its \
                         user may WATCH and read {{lockd:fence}}:*"
                    );
                    return Ok(Err(Refusal::Unavailable(reason)));
                }
            }
            match self.connection.watch {
                Watch::Armed => match Box::pin(self.session.confirm_era()).await {
                    Ok(true) => return Ok(Ok(())),
                    Ok(false) => {}
                    Err(error) => return Ok(Err(error.into())),
                },
                _ => self.session.expire_admission(),
            }
        }
        Ok(Err(Refusal::Unavailable(OTHER_SERVER.into())))
    }

    /// Prepares for the client's `WATCH`. A watch key that has expired by now must not make the
    /// client's transaction fail.
    pub(super) async fn renew_watch(&mut self) -> Result<(), End> {
        self.connection.watch = self.connection.watch.unsure();
        if self.session.set.is_empty() || self.arm().await?.is_err() {
            self.unwatch().await?;
        }
        Ok(())
    }

    /// Ends the gateway's `WATCH`, unless that would end the client's too.
    async fn unwatch(&mut self) -> Result<(), End> {
        if self.send_unwatch() {
            self.own_reply().await?;
        }
        Ok(())
    }

    fn send_unwatch(&mut self) -> bool {
        let connection = &mut self.connection;
        let is_due = connection.watch != Watch::None && !connection.client_watches;
        if is_due {
            connection.watch = Watch::None;
            self.send(b"*1\r\n$7\r\nUNWATCH\r\n");
        }
        is_due
    }

    /// Sends `WATCH` for the watch keys, and then reads their values. The `WATCH` stays in effect
    /// after a `SELECT` of another database.
    fn send_watch(&mut self) {
        let tickets = self.session.set.tickets().iter();
        let keys: Vec<String> = tickets.map(|ticket| watch_key(&ticket.lock)).collect();
        let (mut commands, database) = (Vec::new(), self.connection.database.as_deref());
        if database.is_some() {
            resp::encode(&mut commands, &["SELECT", "0"]);
        }
        for name in ["WATCH", "MGET"] {
            let words = [name].into_iter().chain(keys.iter().map(String::as_str));
            resp::encode(&mut commands, &words.collect::<Vec<_>>());
        }
        if let Some(database) = database {
            resp::encode(&mut commands, &["SELECT", database]);
        }
        self.connection.watch = Watch::Unsure;
        self.send(&commands);
    }

    /// Reads the replies to [`Relay::send_watch`], and returns the first error among them.
    async fn read_watch(&mut self) -> Result<Result<(), String>, End> {
        let selects = usize::from(self.connection.database.is_some());
        let mut replies = Vec::new();
        for _ in 0..2 + 2 * selects {
            replies.push(self.own_reply().await?);
        }
        if let [Value::Text(_), _, _, Value::Error(error)] = replies.as_slice() {
            let reason =
                format!("the gateway cannot select this connection's database again: {error}");
            return Err(End::Dismissed(reason));
        }
        for reply in &replies {
            if let Value::Error(error) = reply {
                return Ok(Err(error.clone()));
            }
        }
        let values = replies.get(selects + 1).map_or(&[][..], Value::items);
        if self.session.is_admitted_as(values) {
            self.connection.watch = Watch::Armed;
        }
        Ok(Ok(()))
    }
}

const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";

/// Builds the reason for ending a connection whose replies no longer match its commands.
pub(super) fn out_of_step() -> End {
    End::ServerBroke(io::Error::other(
        "the gateway cannot match the server's replies to this connection's commands",
    ))
}
