//! The model for `stateright`: initial states, enabled actions, transitions and properties.

use stateright::{Model, Property};

use super::batches::Delivery;
use super::{Action, Client, State};
use crate::database::{Call, Database, LOCKS, Statement, Tickets, presented};
use crate::faults::{Fault, LIVE};
use crate::instance::Instance;
use crate::rules::Rule;
use crate::session::{Cell, Phase, Session};

impl Model for Instance {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State {
            cell: Cell::default(),
            database: Database::new(self.forgetful),
            clients: vec![Client::default(); self.wants.len()],
            late: Vec::new(),
            last_backend: 0,
            left: self.bounds,
            admitted: Tickets::default(),
            done_under: Tickets::default(),
            swept: Tickets::default(),
            fault: None,
        };
        for (client, gateway) in (0..self.wants.len()).zip((0..self.gateways).cycle()) {
            self.connect(&mut state, client, gateway);
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.fault.is_some() {
            return;
        }
        for client in 0..state.clients.len() {
            self.offer_client(state, client, actions);
        }
        for (backend, serving) in &state.database.backends {
            if !serving.queue.is_empty() {
                actions.push(Action::Execute(*backend));
            }
            if serving.is_ending() {
                actions.push(Action::End(*backend));
            }
        }
        if state.left.crashes > 0 {
            actions.extend((0..self.gateways).map(Action::GatewayCrashes));
        }
        actions.extend((0..state.late.len()).map(Action::Late));
        if state.left.restarts > 0 {
            actions.extend((0..=state.database.volatile()).map(Action::Restart));
        }
        if state.left.floors > 0 {
            actions.push(Action::RaiseFloor);
        }
        self.offer_batches(state, actions);
        if state.left.sweeps > 0 {
            actions.push(Action::RaiseHorizon);
        }
        if state.left.sweeps < self.bounds.sweeps {
            actions.extend((0..LOCKS).map(Action::RemoveMark));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Grant(client) => {
                next.left.grants -= 1;
                let mut holds = Tickets::default();
                let mut wants = self.wants[client];
                if self.alternates {
                    wants = &wants[usize::from(next.left.grants) % wants.len()..][..1];
                }
                for lock in wants {
                    next.cell.last += 1;
                    holds[*lock] = next.cell.last;
                    next.cell.granted[*lock] = next.cell.last;
                }
                next.clients[client].holds = holds;
            }
            Action::Return(client) => {
                next.left.returns -= 1;
                let none = Tickets::default();
                for (lock, token) in presented(next.clients[client].holds) {
                    if next.cell.granted[lock] == token {
                        next.cell.granted[lock] = 0;
                    }
                }
                next.clients[client].holds = none;
                if let Some(session) = &mut next.clients[client].session {
                    session.show(none, Cell::default(), self.rules);
                }
            }
            Action::Connect(client, gateway) => {
                next.left.connections -= 1;
                self.connect(&mut next, client, gateway);
            }
            Action::Show(client) => self.show(&mut next, client),
            Action::Step(client, lost) => {
                next.left.losses -= u8::from(lost);
                self.step(&mut next, client, lost);
            }
            Action::Write(client) => {
                next.left.writes -= 1;
                next.send(client, Statement::Write);
            }
            Action::Commit(client) => next.send(client, |_| Statement::Commit),
            Action::Rollback(client) => {
                next.left.rollbacks -= 1;
                let backend = next.backend_of(client)?;
                next.database.roll_back(backend);
                next.end_transaction(backend);
            }
            Action::Snapshot(client) => {
                next.left.snapshots -= 1;
                let backend = next.backend_of(client)?;
                next.database.take_snapshot(backend);
            }
            Action::HangUp(client) => {
                next.left.hang_ups -= 1;
                Instance::leave(&mut next, client);
            }
            Action::Execute(backend) => self.execute(&mut next, backend),
            Action::End(backend) => next.end(backend),
            Action::GatewayCrashes(gateway) => {
                next.left.crashes -= 1;
                for client in 0..next.clients.len() {
                    let session = next.clients[client].session.clone();
                    if let Some(session) = session.filter(|it| it.gateway == gateway) {
                        Instance::leave(&mut next, client);
                        next.late.retain(|call| {
                            !matches!(call, Call::Unregister { backend, .. }
                                if *backend == session.backend)
                        });
                        session
                            .call()
                            .into_iter()
                            .for_each(|call| next.add_late(call));
                    }
                }
            }
            Action::LinkBreaks(client) => {
                next.left.losses -= 1;
                let session = next.clients[client].session.as_ref();
                if let Some(call) = session.and_then(Session::call) {
                    next.add_late(call);
                }
            }
            Action::Late(at) => {
                let call = next.late.remove(at);
                self.call(&mut next, call)?;
            }
            Action::Restart(keep) => {
                next.left.restarts -= 1;
                next.database.crash(keep, self.rules);
                next.late.clear();
                for client in &mut next.clients {
                    // After the database restarts, only sessions with an admission in progress
                    // survive: the gateway continues it on new connections.
                    client.session = client
                        .session
                        .take()
                        .filter(|session| matches!(session.phase, Phase::Admitting { .. }));
                }
            }
            Action::RaiseFloor => {
                next.left.floors -= 1;
                let granted = next.cell.granted.into_iter().filter(|token| *token > 0);
                let to = granted.min().unwrap_or(next.cell.last + 1);
                next.database.raise_floor(to, self.rules);
            }
            Action::Batch(first, second, delivery) => {
                let gateway = self.send_batch(&mut next, [first, second], delivery)?;
                if delivery == Delivery::Abandoned {
                    return self.next_state(&next, Action::GatewayCrashes(gateway));
                }
            }
            Action::RaiseHorizon => self.raise_horizon(&mut next),
            Action::RemoveMark(lock) => self.remove_mark(&mut next, lock)?,
        }
        next.forget_what_cannot_matter();
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Instance>> {
        macro_rules! holds {
            ($($fault:ident),*) => {
                vec![
                    $(Property::always(Fault::$fault.property(), |_: &Instance, state: &State| {
                        state.fault != Some(Fault::$fault)
                    }),)*
                    Property::always(LIVE, |world: &Instance, state: &State| {
                        !world.lively || state.fault.is_some() || world.is_live(state)
                    }),
                ]
            };
        }
        holds![
            StaleEffect,
            EffectBehindRead,
            ValidHolderRefused,
            ValidHolderEnded,
            MissedWrite
        ]
    }
}

impl Instance {
    fn raise_horizon(&self, state: &mut State) {
        state.left.sweeps -= 1;
        let sessions = state.clients.iter().flat_map(|client| &client.session);
        let admitting = sessions.filter(|it| matches!(it.call(), Some(Call::Admit { .. })));
        let admitting: Vec<_> = admitting.map(|session| session.backend).collect();
        let to = state.cell.last;
        state.database.raise_horizon(to, &admitting, self.rules);
    }

    /// Removes a lock's mark. The query to the cell needs no separate step in the model, because an
    /// ended grant never becomes current again.
    fn remove_mark(&self, state: &mut State, lock: usize) -> Option<()> {
        let token = state.database.remove_mark(lock, self.rules)?;
        if state.cell.granted[lock] == token {
            return (!self.rules.on(Rule::SweepsSpareHolders)).then_some(());
        }
        state.swept[lock] = state.swept[lock].max(token);
        Some(())
    }
}
