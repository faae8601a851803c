//! Drives the real [`Relay`] through every order of a client's commands, the fence's answers and
//! handovers. Each instance has a few commands, and is explored until no new state appears.
//!
//! The relay exchanges real packets with the models of a `server` and a `client`, and asks the
//! model of the `fence`. The client knows from the manual alone which locks must fence its work.
//! [`Fault`] lists the checks.
//!
//! A successor is admitted at the first moment at which the connection is not bound by its lock. It
//! never kills the connection here: `gateway/fence/tests/fence_model/ending.rs` covers that.

mod client;
mod fence;
mod instances;
mod server;

use std::collections::{HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use gateway_core::net::buffer::Buffer;
use lockd_fence::refusal::Refusal;

use self::client::{Client, Statement};
use self::fence::{Fence, Locks};
use self::server::Server;
use super::lifetime::Input;
use super::{Options, Phase, Relay, Request};
use crate::wire::packet::{self, HEADER_BYTES};
use crate::wire::response::AUTOCOMMIT;

/// The size of the relay's buffers, which are copied at each step.
const BUFFER_BYTES: usize = 128;

#[derive(Debug, PartialEq, Eq)]
enum Fault {
    /// A write under a lock was committed after the admission of that lock's successor.
    StaleWrite,
    /// A write ran although its ticket had been refused, or lost in a deadlock.
    UnfencedWrite,
    /// A commit was acknowledged although the gateway had rolled its writes back in silence.
    LostWrite,
    /// A ticket that has ended still binds later work, or causes its refusal.
    LeakedTicket,
    /// An answer reports no transaction, so a driver would skip the commit that ends the ticket.
    HiddenTransaction,
    /// A login has kept its server connection after its successor's admission.
    SurvivingLogin,
    /// A session has continued after a stale ticket or a ticket for the session, so its client
    /// would write unfenced.
    SurvivingSession,
    /// The client's EOF could have reached the server before its last command.
    EarlyEof,
    /// The server would not learn of its client's departure during a statement.
    HiddenEof,
    /// A session that was ended while held has forwarded input, or has not reported an error.
    HeldInput,
    /// The relay has given up, or has left a command unanswered.
    Broken(String),
}

/// The bounds of one search.
#[derive(Clone, Default)]
struct Instance {
    statements: Vec<&'static Statement>,
    /// The locks that may change hands.
    contended: &'static str,
    /// The lock in the user name or the start-up ticket, or an empty string.
    login: &'static str,
    /// The number of requests that may fail because the fence is unavailable.
    outages: u8,
    is_mysql: bool,
    /// Whether the term can end, so that the shell holds the client's commands.
    has_stalls: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Send(&'static Statement),
    /// The server continues a procedure that has returned rows.
    Resume,
    Answer,
    Outage,
    /// A successor raises the mark of this lock.
    Overtake(Locks),
    /// The gateway notices a raised mark.
    Yield,
    /// The time for which a registration is kept has passed.
    Expire,
    /// The term ends.
    Stall,
    /// The tickets of a held session are confirmed in a new term.
    Confirm,
    /// A held session reaches its limit, or is refused.
    GiveUp,
}

#[derive(Clone)]
struct World {
    relay: Relay,
    client: Client,
    server: Server,
    fence: Fence,
    /// Whether the relay would have forwarded an EOF that followed the client's latest command.
    would_have_closed: bool,
    is_stalled: bool,
}

impl Instance {
    /// Visits all reachable states, and panics with a shortest path to the first fault.
    fn check(&self) {
        let first = World::new(self);
        let mut seen = HashSet::from([first.fingerprint()]);
        let mut queue = VecDeque::from([(first, Vec::new())]);
        let (mut has_fenced_write, mut has_handover) = (false, false);
        while let Some((world, path)) = queue.pop_front() {
            has_fenced_write |= !world.server.uncommitted().is_empty();
            has_handover |= !world.fence.admitted().is_empty();
            for action in world.actions(self) {
                let mut next = world.clone();
                if let Err(fault) = next.apply(action) {
                    panic!("{fault:?} after {path:?}, at {action:?}");
                }
                if seen.insert(next.fingerprint()) {
                    queue.push_back((next, [&path[..], &[action]].concat()));
                }
            }
        }
        println!("{} states", seen.len());
        assert!(has_fenced_write && has_handover, "the instance is vacuous");
    }
}

impl World {
    fn new(instance: &Instance) -> World {
        let options = Options {
            is_mariadb: !instance.is_mysql,
            ..Options::default()
        };
        let login = Locks::of(instance.login);
        let fence = Fence::new(login, instance.outages);
        let mut relay = Relay::new(options, AUTOCOMMIT, b"", b"");
        (relay.up, relay.down) = (Buffer::new(BUFFER_BYTES), Buffer::new(BUFFER_BYTES));
        relay.start_with(fence.registration());
        World {
            relay,
            client: Client::new(login),
            server: Server::default(),
            fence,
            would_have_closed: true,
            is_stalled: false,
        }
    }

    fn actions(&self, instance: &Instance) -> Vec<Action> {
        let (relay, fence) = (&self.relay, &self.fence);
        if let Phase::Dismissed(_) = relay.phase {
            return Vec::new();
        }
        let current = Locks::of(instance.contended).without(fence.raised());
        if self.is_held() {
            let handovers = current.each().map(Action::Overtake);
            return handovers.chain([Action::Confirm, Action::GiveUp]).collect();
        }
        let is_asking = matches!(relay.phase, Phase::Asking(_));
        let possible = [
            (instance.has_stalls && !self.is_stalled, Action::Stall),
            (self.server.is_running(), Action::Resume),
            (is_asking, Action::Answer),
            (is_asking && fence.may_fail(), Action::Outage),
            (relay.may_yield() && fence.notice().is_some(), Action::Yield),
            (
                relay.may_yield() && relay.lifetime.is_keeping(),
                Action::Expire,
            ),
        ];
        let mut actions = Vec::from_iter(possible.iter().filter(|it| it.0).map(|it| it.1));
        actions.extend(current.each().map(Action::Overtake));
        // A command that is sent earlier only waits in the buffer until this moment.
        if !is_asking && !self.client.is_waiting() {
            actions.extend(instance.statements.iter().copied().map(Action::Send));
        }
        actions
    }

    fn apply(&mut self, action: Action) -> Result<(), Fault> {
        match action {
            Action::Send(statement) => {
                self.would_have_closed = false;
                feed(&mut self.relay.up, &self.client.send(statement));
            }
            Action::Resume => self.run_server()?,
            Action::Answer => self.answer(true),
            Action::Outage => self.answer(false),
            Action::Overtake(lock) => self.fence.raise(lock),
            Action::Yield => self.relay.yield_to_successor(self.fence.notice().unwrap()),
            Action::Expire => self.relay.handle(Input::KeepingExpired),
            Action::Stall => self.is_stalled = true,
            Action::Confirm => self.is_stalled = false,
            Action::GiveUp => return self.give_up(),
        }
        self.settle()?;
        let is_superseded = self.fence.admitted().intersects(self.client.login());
        match &self.relay.phase {
            Phase::Broken(reason) => Err(Fault::Broken(reason.clone())),
            Phase::Asking(_) | Phase::Dismissed(_) => Ok(()),
            _ if self.client.must_be_dismissed(&self.server) => Err(Fault::SurvivingSession),
            _ if self.is_held() => Ok(()),
            _ if self.server.is_running() && !self.would_have_closed => Err(Fault::HiddenEof),
            _ if is_superseded && !self.server.is_closed() => Err(Fault::SurvivingLogin),
            _ if self.client.is_waiting() && !self.server.is_running() => {
                Err(Fault::Broken("no answer".into()))
            }
            _ => Ok(()),
        }
    }

    fn is_held(&self) -> bool {
        let has_input = !self.relay.up.all_sent() && self.relay.runs_clients_command();
        self.is_stalled && has_input && !self.fence.bound().is_empty()
    }

    fn give_up(&mut self) -> Result<(), Fault> {
        self.relay
            .refuse_held_input(&Refusal::Unavailable("silence".into()));
        self.relay.advance();
        let answer = take(&mut self.relay.down);
        match (&answer[..], self.relay.up.all_sent()) {
            ([_, _, _, 1, packet::ERR, ..], true) => Ok(()),
            _ => Err(Fault::HeldInput),
        }
    }

    /// Moves packets until the next step at which another party's action could make a difference.
    fn settle(&mut self) -> Result<(), Fault> {
        loop {
            self.relay.advance();
            self.relay.events.clear();
            let answer = take(&mut self.relay.down);
            if let Some(last) = payloads(&answer).last()
                && !self.server.is_running()
            {
                self.client.answered(last, &mut self.server, &self.fence)?;
            }
            if self.is_held() {
                return Ok(());
            }
            let commands = take(&mut self.relay.up);
            let is_clients = |command| self.client.operations_of(command).is_some();
            if self.would_have_closed && payloads(&commands).any(is_clients) {
                return Err(Fault::EarlyEof);
            }
            self.would_have_closed |= self.relay.may_close_server();
            for command in payloads(&commands) {
                self.server.start(command, &self.client)?;
                self.run_server()?;
            }
            match self.relay.phase {
                Phase::Asking(Request::Keep { .. }) => self.answer(true),
                _ if commands.is_empty() => return Ok(()),
                _ => {}
            }
        }
    }

    fn run_server(&mut self) -> Result<(), Fault> {
        let answer = self.server.run(&self.client, &mut self.fence)?;
        feed(&mut self.relay.down, &answer);
        Ok(())
    }

    fn answer(&mut self, is_available: bool) {
        if let Phase::Asking(request) = &self.relay.phase {
            let answer = self.fence.answer(request, is_available);
            self.relay.answer(answer, self.fence.registration());
        }
    }

    /// Identifies a state. The relay's part is its debug output, which includes every new field.
    fn fingerprint(&self) -> u64 {
        let (relay, mut hasher) = (&self.relay, DefaultHasher::new());
        format!(
            "{:?}",
            (&relay.phase, relay.expected.first(), &relay.lifetime)
        )
        .hash(&mut hasher);
        (relay.up.filled(), relay.down.filled()).hash(&mut hasher);
        (self.is_stalled, relay.up.cleared()).hash(&mut hasher);
        (&self.client, &self.server, &self.fence).hash(&mut hasher);
        (self.would_have_closed && self.client.is_waiting()).hash(&mut hasher);
        hasher.finish()
    }
}

fn feed(buffer: &mut Buffer, bytes: &[u8]) {
    assert_eq!(buffer.push(bytes), bytes.len());
}

fn take(buffer: &mut Buffer) -> Vec<u8> {
    let mut bytes = Vec::new();
    while !buffer.all_sent() {
        bytes.extend_from_slice(buffer.cleared());
        buffer.sent(buffer.cleared().len());
    }
    bytes
}

fn payloads(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let first = bytes.split_off(..packet::header(bytes)?.total())?;
        first.get(HEADER_BYTES..)
    })
}
