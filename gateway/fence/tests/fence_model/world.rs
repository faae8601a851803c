//! The whole system as a transition system: a cell that grants locks, clients that present tickets
//! and write, two gateways, the database, and the failures between them. Any step may be delayed,
//! and most may never happen.

use self::batches::Delivery;
use crate::database::{Backend, Call, Database, Form, Serving, Statement, Tickets, presented};
use crate::faults::Fault;
use crate::instance::{Bounds, Instance};
use crate::rules::Rule;
use crate::session::{Cell, Phase, Session};
use crate::transaction::Transaction;

mod batches;
mod transitions;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    pub(crate) cell: Cell,
    pub(crate) database: Database,
    pub(crate) clients: Vec<Client>,
    /// Calls that may still reach the database, although their gateway no longer waits for them.
    late: Vec<Call>,
    last_backend: Backend,
    left: Bounds,
    /// The highest token that was admitted, for each lock.
    admitted: Tickets,
    /// For each lock, the highest token under which any statement has run.
    done_under: Tickets,
    /// For each lock, the highest token whose mark was removed after its grant had ended.
    swept: Tickets,
    pub(crate) fault: Option<Fault>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    /// The client's latest grant.
    holds: Tickets,
    session: Option<Session>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The cell grants a client its locks; their previous holders lose them.
    Grant(usize),
    /// The client releases its locks and presents an empty set of tickets.
    Return(usize),
    Connect(usize, u8),
    Show(usize),
    /// The gateway performs the next step of an admission. With `true`, the reply is lost.
    Step(usize, bool),
    Write(usize),
    Commit(usize),
    Rollback(usize),
    /// The client reads under `REPEATABLE READ`, before or after it presents tickets.
    Snapshot(usize),
    /// The client's connection ends.
    HangUp(usize),
    /// The backend executes its next statement.
    Execute(Backend),
    /// A database backend exits, because it was terminated or its client has disconnected.
    End(Backend),
    GatewayCrashes(u8),
    /// The gateway's admin connection breaks with a command in flight.
    LinkBreaks(usize),
    /// A call reaches the database after its gateway has stopped waiting for it.
    Late(usize),
    /// The database restarts or fails over; this many unflushed commits survive.
    Restart(usize),
    RaiseFloor,
    /// A gateway sends the tickets of two clients in one call. If both indexes are equal, it sends
    /// one client's.
    Batch(usize, usize, Delivery),
    RaiseHorizon,
    RemoveMark(usize),
}

impl Instance {
    /// Disconnects the client. The gateway removes the client's tickets from the fence at some
    /// later time.
    fn leave(state: &mut State, client: usize) {
        let Some(session) = state.clients[client].session.take() else {
            return;
        };
        if let Some(serving) = state.database.backends.get_mut(&session.backend) {
            serving.hung_up = true;
        }
        if session.number > 0 && !session.by_pass {
            state.add_late(Call::Unregister {
                backend: session.backend,
                number: session.number,
            });
        }
    }

    fn step(&self, state: &mut State, client: usize, lost: bool) {
        let Some(mut session) = state.clients[client].session.take() else {
            return;
        };
        match session.call() {
            None => session.ask(&mut state.cell, self.rules),
            Some(call) => {
                if let Some(reply) = self.call(state, call).filter(|_| !lost) {
                    session.answered(reply);
                    if self.synchronous {
                        state.database.flush();
                    }
                }
            }
        }
        // A session whose database backend has exited is kept only to finish its admission.
        let gone = !state.database.backends.contains_key(&session.backend);
        let over = gone && matches!(session.phase, Phase::Free { .. });
        state.clients[client].session = (!over).then_some(session);
    }

    fn call(&self, state: &mut State, call: Call) -> Option<crate::database::Reply> {
        if let Call::Evict { tickets, .. } = call {
            self.look_at_victims(state, tickets, call);
        }
        if let Call::Admit { backend, .. } = call
            && !self.rules.on(Rule::AdmissionsCommitApart)
        {
            state.database.admit_within_transaction(backend);
        }
        let reply = state.database.call(call, self.form, self.rules)?;
        if let (Call::Admit { tickets, .. }, crate::database::Reply::Admitted(answer)) =
            (call, &reply)
            && *answer == lockd_fence::admission::Admitted::Done
        {
            for (lock, token) in presented(tickets) {
                state.admitted[lock] = state.admitted[lock].max(token);
            }
        }
        if let (Call::Batch(batch), crate::database::Reply::Batch(admitted)) = (call, &reply) {
            let entries = batch.iter().filter(|it| admitted.contains(&it.backend));
            for (lock, token) in entries.flat_map(|entry| presented(entry.tickets)) {
                state.admitted[lock] = state.admitted[lock].max(token);
            }
        }
        Some(reply)
    }

    /// Checks whether a call to the database would terminate a backend that has the newest tickets.
    fn look_at_victims(&self, state: &mut State, _tickets: Tickets, call: Call) {
        let mut trial = state.database.clone();
        trial.call(call, self.form, self.rules);
        let victims = trial.backends.iter().filter(|(backend, serving)| {
            serving.killed
                && state
                    .database
                    .backends
                    .get(backend)
                    .is_some_and(|it| !it.killed)
        });
        for (backend, _) in victims {
            if state.is_newest_holder(*backend) {
                state.fault = Some(Fault::ValidHolderEnded);
            }
        }
    }

    fn execute(&self, state: &mut State, backend: Backend) {
        let newest = state.is_newest_holder(backend);
        state.note_statement(backend);
        let serving = state.database.backends.get(&backend);
        let transaction = serving.map(|it| it.transaction.clone()).unwrap_or_default();
        let commits = serving.is_some_and(|it| it.queue.first() == Some(&Statement::Commit));
        let executed = state.database.execute(backend, self.form, self.rules);
        if commits && self.per_transaction {
            state.end_transaction(backend);
        }
        match executed {
            Ok(None) => {}
            Ok(Some(tickets)) => {
                if self.synchronous {
                    state.database.flush();
                }
                let beyond = |reached: Tickets| {
                    presented(tickets).any(|(lock, token)| reached[lock] > token)
                };
                state.database.record_commit(tickets);
                if transaction.misses_older_write(tickets) {
                    state.fault = Some(Fault::MissedWrite);
                }
                if beyond(state.done_under) {
                    state.fault = Some(Fault::EffectBehindRead);
                }
                if beyond(state.admitted) {
                    state.fault = Some(Fault::StaleEffect);
                }
            }
            Err(tickets) => {
                let same = |session: &Session| session.presented == tickets;
                let is_late = !transaction.sees(tickets, self.rules);
                if newest && !is_late && state.session_of(backend).is_some_and(same) {
                    state.fault = Some(Fault::ValidHolderRefused);
                }
            }
        }
    }

    /// Whether the newest holder is eventually admitted if there are no further failures.
    fn is_live(&self, state: &State) -> bool {
        let newest = |client: &Client| {
            client.holds != Tickets::default()
                && presented(client.holds).all(|(lock, token)| state.cell.granted[lock] == token)
        };
        let Some(newest) = state.clients.iter().position(newest) else {
            return true;
        };
        let mut state = state.clone();
        state.late.clear();
        for _ in 0..STEPS_TO_THE_END {
            self.settle_backends(&mut state);
            match state.clients[newest].session.as_ref() {
                None => self.connect(&mut state, newest, 0),
                Some(session) => match session.phase {
                    Phase::Free { admitted: true }
                        if session.presented == state.clients[newest].holds =>
                    {
                        return true;
                    }
                    Phase::Free { .. } if !state.is_idle(session.backend) => {
                        let backend = session.backend;
                        if let Some(serving) = state.database.backends.get_mut(&backend) {
                            serving.queue.push(Statement::Commit);
                        }
                    }
                    Phase::Free { .. } if session.presented == state.clients[newest].holds => {
                        Instance::leave(&mut state, newest);
                        state.late.clear();
                    }
                    Phase::Free { .. } => self.show(&mut state, newest),
                    _ => self.step(&mut state, newest, false),
                },
            }
        }
        false
    }

    fn settle_backends(&self, state: &mut State) {
        let backends: Vec<Backend> = state.database.backends.keys().copied().collect();
        for backend in backends {
            while !state.database.backends[&backend].queue.is_empty() {
                self.execute(state, backend);
            }
            if state.database.backends[&backend].is_ending() {
                state.end(backend);
            }
        }
    }

    fn connect(&self, state: &mut State, client: usize, gateway: u8) {
        state.last_backend += 1;
        let (backend, by_pass) = (state.last_backend, gateway >= self.passes_from);
        let serving = Serving {
            by_pass,
            ..Serving::default()
        };
        state.database.backends.insert(backend, serving);
        state.clients[client].session = Some(Session::new(gateway, backend, by_pass));
    }

    fn show(&self, state: &mut State, client: usize) {
        let (holds, cell) = (state.clients[client].holds, state.cell);
        if let Some(session) = &mut state.clients[client].session {
            session.show(holds, cell, self.rules);
        }
    }

    fn offer_client(&self, state: &State, at: usize, actions: &mut Vec<Action>) {
        let client = &state.clients[at];
        if state.left.grants > 0 {
            actions.push(Action::Grant(at));
        }
        let Some(session) = &client.session else {
            if state.left.connections > 0 {
                actions.extend((0..self.gateways).map(|gateway| Action::Connect(at, gateway)));
            }
            return;
        };
        let serving = state.database.backends.get(&session.backend);
        let Phase::Free { admitted } = session.phase else {
            let waits = session.call().is_some_and(|call| {
                state
                    .database
                    .clone()
                    .call(call, self.form, self.rules)
                    .is_none()
            });
            if !waits {
                actions.push(Action::Step(at, false));
                if state.left.losses > 0 {
                    actions.push(Action::Step(at, true));
                }
            }
            let spared = self.spares_admissions && session.phase != Phase::GivingBack;
            let breaks = state.left.losses > 0 && session.call().is_some() && !spared;
            if breaks && !self.rules.on(Rule::BrokenLinksAreEnded) {
                actions.push(Action::LinkBreaks(at));
            }
            if let Some(serving) = serving.filter(|_| !self.rules.on(Rule::HeldUntilAdmitted)) {
                self.offer_statements(state, at, serving, actions);
            }
            return;
        };
        let Some(serving) = serving else { return };
        let is_local = self.per_transaction && session.by_pass;
        let is_answered = is_local && serving.queue.is_empty();
        if is_answered && state.left.rollbacks > 0 {
            actions.push(Action::Rollback(at));
        }
        let is_fresh = serving.open.is_none() && serving.transaction.snapshot.is_none();
        if is_answered && is_fresh && state.left.snapshots > 0 {
            actions.push(Action::Snapshot(at));
        }
        let idle = is_answered
            || state.is_idle(session.backend)
            || !self.rules.on(Rule::PresentedWhenIdle);
        if idle && session.presented != client.holds && client.holds != Tickets::default() {
            actions.push(Action::Show(at));
        }
        if idle && admitted && state.left.returns > 0 {
            actions.push(Action::Return(at));
        }
        if session.presented != Tickets::default() {
            self.offer_statements(state, at, serving, actions);
        }
        if state.left.hang_ups > 0 {
            actions.push(Action::HangUp(at));
        }
    }

    fn offer_statements(
        &self,
        state: &State,
        at: usize,
        serving: &Serving,
        actions: &mut Vec<Action>,
    ) {
        let room = serving.queue.len() < 2 && !serving.hung_up;
        let commits = serving.queue.contains(&Statement::Commit);
        let has_tickets = !(commits && self.per_transaction && serving.by_pass);
        if room && has_tickets && state.left.writes > 0 {
            actions.push(Action::Write(at));
        }
        let writing = serving.open.is_some() || !serving.queue.is_empty();
        if room && writing && !commits && self.form == Form::Rows {
            actions.push(Action::Commit(at));
        }
    }
}

/// An upper bound on the number of steps that the model needs to complete an admission.
const STEPS_TO_THE_END: usize = 60;

impl Serving {
    fn is_ending(&self) -> bool {
        self.killed || self.hung_up && self.queue.is_empty()
    }
}

impl State {
    fn add_late(&mut self, call: Call) {
        if let Err(at) = self.late.binary_search(&call) {
            self.late.insert(at, call);
        }
    }

    /// Normalizes the state, so that states which differ only in irrelevant details are equal.
    fn forget_what_cannot_matter(&mut self) {
        if self.left.restarts == 0 {
            self.database.flush();
        }
        let database = &self.database;
        self.late.retain(|call| database.can_matter(*call));
    }

    fn end(&mut self, backend: Backend) {
        self.database.end(backend);
        for client in &mut self.clients {
            let free = |session: &Session| matches!(session.phase, Phase::Free { .. });
            let ended = |session: &Session| session.backend == backend && free(session);
            if client.session.as_ref().is_some_and(ended) {
                client.session = None;
            }
        }
    }

    /// Ends the snapshot and the per-transaction tickets of a backend in transaction mode.
    fn end_transaction(&mut self, backend: Backend) {
        if let Some(serving) = self.database.backends.get_mut(&backend) {
            serving.transaction = Transaction::default();
        }
        let sessions = self.clients.iter_mut().filter_map(|it| it.session.as_mut());
        let own = sessions.filter(|session| session.backend == backend && session.by_pass);
        own.for_each(Session::end_transaction);
    }

    fn backend_of(&self, client: usize) -> Option<Backend> {
        self.clients[client].session.as_ref().map(|it| it.backend)
    }

    fn session_of(&self, backend: Backend) -> Option<&Session> {
        let sessions = self
            .clients
            .iter()
            .filter_map(|client| client.session.as_ref());
        sessions
            .into_iter()
            .find(|session| session.backend == backend)
    }

    /// Records that a write also counts as a read under its client's tickets, unless the client was
    /// told that those tickets are refused.
    fn note_statement(&mut self, backend: Backend) {
        let Some(session) = self.session_of(backend) else {
            return;
        };
        let refused = matches!(
            session.phase,
            Phase::Free { admitted: false } | Phase::GivingBack
        );
        let serving = self.database.backends.get(&backend);
        if let Some(Statement::Write(tickets)) = serving.and_then(|it| it.queue.first())
            && *tickets == session.presented
            && !refused
        {
            for (lock, token) in presented(*tickets) {
                self.done_under[lock] = self.done_under[lock].max(token);
            }
        }
    }

    /// Whether the backend serves an admitted client whose tokens have not been superseded.
    fn is_newest_holder(&self, backend: Backend) -> bool {
        self.session_of(backend).is_some_and(|session| {
            session.phase == Phase::Free { admitted: true }
                && self.database.are_newest(session.presented, session.by_pass)
                && presented(session.presented).all(|(lock, token)| self.admitted[lock] <= token)
                && presented(session.presented).all(|(lock, token)| self.swept[lock] < token)
        })
    }

    /// Whether everything that was sent has been answered, and no transaction is open.
    fn is_idle(&self, backend: Backend) -> bool {
        let serving = self.database.backends.get(&backend);
        serving.is_some_and(|serving| serving.queue.is_empty() && serving.open.is_none())
    }

    fn send(&mut self, client: usize, statement: impl FnOnce(Tickets) -> Statement) {
        if let Some(session) = &self.clients[client].session
            && let Some(serving) = self.database.backends.get_mut(&session.backend)
        {
            serving.queue.push(statement(session.presented));
        }
    }
}
