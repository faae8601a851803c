//! Takes the client's commands one at a time, and forwards or drops their packets. Pipelined
//! commands wait in the buffer until the previous answer is complete.

use gateway_core::admission::login::UserName;
use lockd_fence::refusal::Refusal;

use super::expected::{Sender, Turn};
use super::lifetime::{BEGIN, Input, Own, Step};
use super::scope::Scope;
use super::{Event, Phase, Position, Relay};
use crate::wire::command::{CHANGE_USER, Command, Look, PREPARE, QUERY, QUIT, Special, query};
use crate::wire::messages::{self, Refused};
use crate::wire::packet::{self, HEADER_BYTES, Header};
use crate::wire::proof::Proof;
use crate::wire::response::Response;
use crate::wire::statement::Effect;

impl Relay {
    /// Handles the client's next packet. Returns `false` if it has to wait.
    pub(super) fn read_client(&mut self) -> bool {
        let Some(header) = packet::header(self.up.rest()) else {
            return false;
        };
        let turn = self.expected.first().map(|entry| entry.turn);
        match (std::mem::take(&mut self.position), turn) {
            (Position::Dropping(why), _) => self.drop_packet(header, why),
            (Position::Continued, _) => self.forward_to_server(header),
            (Position::Between, Some(Turn::Server(_))) => return false,
            // Only an empty packet ends a file.
            (Position::Between, Some(Turn::File)) if header.payload > 0 => {
                self.forward_to_server(header);
            }
            (Position::Between, Some(Turn::File)) => self.end_turn(header, Response::Result),
            (Position::Between, Some(Turn::Authentication)) => {
                if let Some(proof) = &mut self.proof {
                    proof.note_answer(header.payload);
                }
                self.end_turn(header, Response::Authentication)
            }
            (Position::Between, None) => return self.read_command(header),
        }
        true
    }

    fn end_turn(&mut self, header: Header, response: Response) {
        self.forward_to_server(header);
        if let Some(entry) = self.expected.first_mut() {
            entry.turn = Turn::Server(response);
            entry.has_begun = true;
        }
    }

    fn forward_to_server(&mut self, header: Header) {
        if header.is_continued() {
            self.position = Position::Continued;
        }
        self.up.pass(header.total() as u64);
        if let Some(entry) = self.expected.first_mut() {
            entry.passed(header);
        }
    }

    /// Drops a packet of a refused command, and queues the error at the command's last packet.
    fn drop_packet(&mut self, header: Header, why: Option<Refused>) {
        self.up.discard(header.total() as u64);
        if header.is_continued() {
            self.position = Position::Dropping(why);
        } else if let Some(why) = why {
            if why == Refused::SessionTicket {
                self.phase = Phase::Dismissed(Refusal::SESSION_TICKET.to_string());
            }
            let sequence = header.sequence.wrapping_add(1);
            self.down.insert(&messages::refused(sequence, why));
        }
    }

    fn read_command(&mut self, header: Header) -> bool {
        if !self.is_idle() || self.is_backlogged() {
            return false;
        }
        let Some(command) = Command::read(header, self.up.rest(), self.options.dialect) else {
            return false;
        };
        self.scope.look_at(command);
        self.has_quit |= command.code() == Some(QUIT);
        if let Phase::Superseded(reason) = &self.phase {
            // The server has rolled back, and programs expect their clean-up to succeed.
            if command.code() == Some(QUERY)
                && self.prepared.effects(command).eq([Effect::Rollback])
            {
                self.drop_packet(header, None);
                let status = self.lifetime.transaction().status();
                self.down.insert(&packet::ok(1, status));
                return true;
            }
            let look = command.look(true);
            if self.is_holders_work(command, &look) {
                self.events.push_back(Event::Refused(reason.clone()));
            }
            let why = match look {
                Look::Silent => None,
                Look::Refuse(Refused::SessionTicket) => Some(Refused::SessionTicket),
                _ => Some(Refused::Login(reason.clone())),
            };
            self.drop_packet(header, why);
            return true;
        }
        let step = self.step_for(command);
        match &step {
            Step::Refuse(_) => self.prepared.refused(command),
            Step::Silent(true) | Step::Forward(..) => {
                self.prepared.sent(command);
                self.tenants.sent(command);
                if let (Some(proof), [CHANGE_USER, rest @ ..]) =
                    (&mut self.proof, command.payload())
                {
                    *proof = Proof::begin(rest);
                }
                if matches!(step, Step::Forward(..)) && self.registration().has_login() {
                    self.read_lock.sent(command);
                }
            }
            _ => {}
        }
        self.lifetime.handle(Input::Command(command, &step));
        self.take_step(header, step);
        self.apply_outputs();
        true
    }

    /// Whether a command shows that a holder is still at work. The pool of a finished holder may
    /// test or reset its connections, which must raise no alert.
    fn is_holders_work(&self, command: Command<'_>, look: &Look) -> bool {
        if let Look::Answered(_, Some(Special::Present(it))) = look {
            return !it.is_empty();
        }
        // A job whose preparation is refused never gets to the execution.
        let first = self.prepared.effects(command).next();
        command.code() == Some(PREPARE)
            || first.is_some_and(|it| it == Effect::Commit || command.may_use_table())
    }

    fn step_for(&self, command: Command<'_>) -> Step {
        if let Some(why) = self.lifetime.objection() {
            return Step::Refuse(why.clone());
        }
        let (response, special) = match self.look(command) {
            Look::Refuse(why) => return Step::Refuse(why),
            Look::Silent => return Step::Silent(!self.prepared.is_orphan(command)),
            Look::Answered(response, special) => (response, special),
        };
        if let Some(tenant) = self.tenants.unguarded_in(command)
            && self.prepared.effects(command).any(Effect::may_write)
        {
            return Step::Refuse(Refused::Unguarded(tenant));
        }
        if self.scope == Scope::Wanted {
            return Step::Precede(Own::SetScope);
        }
        self.lifetime
            .judge(command, response, special, &self.prepared)
    }

    /// Classifies a command by its form, and by the session's earlier commands.
    fn look(&self, command: Command<'_>) -> Look {
        let look = command.look(self.lifetime.transaction().has_backslash_escapes());
        match (look, command.payload()) {
            (Look::Answered(_, Some(Special::ChangeUser(name))), _)
                if name.user == self.options.own_account.as_bytes() =>
            {
                Look::Refuse(Refused::OwnAccount)
            }
            (Look::Answered(..), _) if self.prepared.is_orphan(command) => {
                Look::Refuse(Refused::NotPrepared)
            }
            // XA passes only as a query, because a prepared statement could run under tickets.
            (Look::Refuse(Refused::Xa), [QUERY, ..]) if self.lifetime.allows_xa() => {
                Look::Answered(Response::Result, None)
            }
            (look, _) => look,
        }
    }

    /// Moves the command's bytes as the step demands.
    fn take_step(&mut self, header: Header, step: Step) {
        match step {
            Step::Precede(_) | Step::Release | Step::Abandon(_) => {}
            Step::Replace { .. } | Step::Close(_) => {}
            Step::Dismiss(why) => self.drop_packet(header, Some(Refused::Tickets(why))),
            Step::Refuse(why) => self.drop_packet(header, Some(why)),
            Step::DeferBegin | Step::AnswerRepeated(_) | Step::Silent(false) => {
                self.drop_packet(header, None)
            }
            Step::Silent(true) => self.forward_to_server(header),
            Step::Forward(response, special, forecast) => {
                if self.lifetime.transaction().defers_begin() {
                    self.overwrite_with_begin(header);
                }
                self.expected.push(Sender::Client(forecast), response);
                match &special {
                    Some(Special::ChangeUser(name)) => self.forward_without_locks(header, name),
                    _ => self.forward_to_server(header),
                }
            }
        }
    }

    /// Forwards a change of user, without the locks in its user name. A command of several packets
    /// stays as it is, and the server knows no such user.
    fn forward_without_locks(&mut self, header: Header, name: &UserName) {
        let command = Command::read(header, self.up.rest(), self.options.dialect);
        let sent = command.map_or(0, |it| it.new_user().len());
        let prefix = sent.saturating_sub(name.user.len());
        if prefix == 0 || header.is_continued() {
            return self.forward_to_server(header);
        }
        let [low, middle, high, ..] = (header.payload - prefix).to_le_bytes();
        self.up
            .insert(&[low, middle, high, header.sequence, CHANGE_USER]);
        let replaced = HEADER_BYTES + 1 + prefix;
        self.up.discard(replaced as u64);
        self.up.pass((header.total() - replaced) as u64);
        if let Some(entry) = self.expected.first_mut() {
            entry.passed(header);
        }
    }

    /// Turns a repeated presentation into the deferred `BEGIN`, padded with spaces. The name of the
    /// ticket variable alone is longer than that statement.
    fn overwrite_with_begin(&mut self, header: Header) {
        let begin = query(BEGIN, self.options.dialect).into_iter();
        let packet = self.up.rest_mut();
        let payload = packet.iter_mut().skip(HEADER_BYTES).take(header.payload);
        for (byte, new) in payload.zip(begin.chain(std::iter::repeat(b' '))) {
            *byte = new;
        }
    }
}
