//! A model of the database and its fence: the functions of `fence.sql`, each as one transaction,
//! and the triggers' checks of a write.
//!
//! There are two forms. With *rows*, as in PostgreSQL and MariaDB, a write locks its registrations
//! until its transaction ends, and an advance waits for those locks. With *atomic*, as in Redis,
//! commands take effect one at a time, and an advance revokes the rights of lower tokens at once.
//!
//! With rows, a backend may be *told* its tickets, as in PostgreSQL's transaction mode. Such a
//! backend has no registration; its writes lock the one shared by all sessions with that ticket.

use std::collections::BTreeMap;

use lockd_fence::admission::{Admitted, Era};
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::{LockName, Token};

use self::batch::Batch;
use crate::rules::{Rule, Rules};
use crate::transaction::{EagerFence, Transaction};

pub(crate) mod batch;
mod sweep;

pub(crate) const LOCKS: usize = 2;

/// A token for each lock, or 0 for none. Sessions present these, and writes are sent under them.
pub(crate) type Tickets = [u8; LOCKS];

/// The number of a connection in the modelled database. No number is used twice.
pub(crate) type Backend = u8;

/// The way in which the modelled database fences writes: by row locks, or by atomic commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Rows,
    Atomic,
}

/// A statement that a client has sent and the backend has not executed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Statement {
    /// A write, and the tickets that its sender means to write under.
    Write(Tickets),
    Commit,
}

/// A request on the gateway's own connection to the database. Each request is one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Call {
    Admit {
        backend: Backend,
        tickets: Tickets,
        number: u8,
        by_pass: bool,
    },
    Batch(Batch),
    Evict {
        backend: Backend,
        tickets: Tickets,
    },
    BeginEra,
    SetHorizon {
        era: i64,
        horizon: u8,
    },
    Seed {
        era: i64,
        lock: u8,
        token: u8,
    },
    Unregister {
        backend: Backend,
        number: u8,
    },
}

/// The database's reply to a gateway's call.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Admitted(Admitted),
    /// The database connections that a batch has admitted.
    Batch(Vec<Backend>),
    Era(Era),
    Done,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Mark {
    pub(crate) token: u8,
    drained: u8,
    era: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Row {
    token: u8,
    stale: bool,
    number: u8,
}

/// A backend's pending statements and open transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Serving {
    pub(crate) queue: Vec<Statement>,
    /// The tickets under which the open transaction has written.
    pub(crate) open: Option<Tickets>,
    /// The database backend was told to terminate, but is still running.
    pub(crate) killed: bool,
    /// The client has disconnected.
    pub(crate) hung_up: bool,
    /// Each write on this connection names its tickets, as it does behind a transaction pooler.
    pub(crate) by_pass: bool,
    pub(crate) transaction: Transaction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Boot {
    era: i64,
    horizon: u8,
}

impl Serving {
    /// Whether the open transaction has written under this lock and token, and so has locked their
    /// row in the fence.
    fn writes_under(&self, (lock, token): (u8, u8)) -> bool {
        let open = self.open.filter(|_| self.by_pass).unwrap_or_default();
        open[usize::from(lock)] == token
    }
}

/// The modelled database: the fence's tables, the connections, and the commits that a crash may
/// lose.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Database {
    pub(crate) marks: [Mark; LOCKS],
    rows: BTreeMap<(Backend, u8), Row>,
    /// Pairs of lock and token under which connections behind a transaction pooler may write.
    pub(crate) epochs: EagerFence,
    pub(crate) backends: BTreeMap<Backend, Serving>,
    boot: Option<Boot>,
    /// The era that an admission read too early. Used only if the rule
    /// `TheHorizonIsReadUnderTheLock` is off.
    outdated_boots: BTreeMap<Backend, Boot>,
    last_era: i64,
    floor: u8,
    /// The marks and the floor before each commit that a crash may lose, the oldest first.
    volatile: Vec<([Mark; LOCKS], u8)>,
}

impl Database {
    /// Creates a freshly installed fence, or, if `forgetful`, one whose server has since restarted.
    pub(crate) fn new(forgetful: bool) -> Database {
        let installed = Boot { era: 1, horizon: 0 };
        Database {
            marks: [Mark::default(); LOCKS],
            rows: BTreeMap::new(),
            epochs: EagerFence::new(),
            backends: BTreeMap::new(),
            boot: (!forgetful).then_some(installed),
            outdated_boots: BTreeMap::new(),
            last_era: 1,
            floor: 0,
            volatile: Vec::new(),
        }
    }

    /// Makes all commits so far durable.
    pub(crate) fn flush(&mut self) {
        self.volatile.clear();
    }

    /// How many commits a crash may lose.
    pub(crate) fn volatile(&self) -> usize {
        self.volatile.len()
    }

    /// Ends every backend, empties the unlogged tables, and undoes all but `keep` of the unflushed
    /// commits.
    pub(crate) fn crash(&mut self, keep: usize, rules: Rules) {
        if let Some((marks, floor)) = self.volatile.get(keep) {
            (self.marks, self.floor) = (*marks, *floor);
        }
        self.volatile.clear();
        self.backends.clear();
        self.rows.clear();
        self.epochs.clear();
        if rules.on(Rule::EraEndsWithTheServer) {
            self.boot = None;
        }
    }

    /// Executes a client's next statement. Returns `Ok` with tickets if a write under them takes
    /// effect, and `Err` if the write is refused and the transaction rolled back.
    pub(crate) fn execute(
        &mut self,
        backend: Backend,
        form: Form,
        rules: Rules,
    ) -> Result<Option<Tickets>, Tickets> {
        let own: Vec<Row> = self.rows_of(backend).map(|(_, row)| *row).collect();
        let epochs = &self.epochs;
        let known =
            |tickets| presented(tickets).all(|(lock, token)| epochs.contains(&(lock as u8, token)));
        let Some(serving) = self.backends.get_mut(&backend) else {
            return Ok(None);
        };
        match serving.queue.remove(0) {
            Statement::Write(tickets) => {
                let passes = match serving.by_pass {
                    true => known(tickets) && serving.transaction.sees(tickets, rules),
                    false => own.iter().any(|row| !row.stale),
                };
                if !passes {
                    serving.open = None;
                    return Err(tickets);
                }
                match form {
                    Form::Rows => {
                        serving.open = Some(tickets);
                        Ok(None)
                    }
                    Form::Atomic => Ok(Some(tickets)),
                }
            }
            Statement::Commit => {
                let written = serving.open.take();
                let kept = rules.on(Rule::WritesLockTheirRows)
                    && rules.on(Rule::AdmissionsCommitApart)
                    && rules.on(Rule::BatchesYieldToWriters)
                    && (!serving.by_pass || rules.on(Rule::AdvanceWaitsForWriters));
                if let Some(tickets) = written.filter(|_| kept) {
                    // The writer's rows in the fence must still exist, because any call that
                    // removes them waits for this commit.
                    let held = serving.by_pass && known(tickets) || !own.is_empty();
                    assert!(held, "rows of an open transaction do not go");
                }
                Ok(written)
            }
        }
    }

    pub(crate) fn end(&mut self, backend: Backend) {
        self.backends.remove(&backend);
    }

    fn rows_of(&self, backend: Backend) -> impl Iterator<Item = (u8, &Row)> {
        let range = self.rows.range((backend, 0)..=(backend, u8::MAX));
        range.map(|((_, lock), row)| (*lock, row))
    }

    /// Whether this backend's open transaction has locked its rows in the fence, so that a change
    /// of them would wait.
    fn is_locked(&self, backend: Backend, rules: Rules) -> bool {
        let open = self
            .backends
            .get(&backend)
            .is_some_and(|it| it.open.is_some());
        open && rules.on(Rule::WritesLockTheirRows)
    }

    /// Executes a gateway's call in the modelled database. Returns `None` if the call would have to
    /// wait for a writer.
    pub(crate) fn call(&mut self, call: Call, form: Form, rules: Rules) -> Option<Reply> {
        Some(match call {
            Call::Admit { backend, .. } if self.is_admitting_elsewhere(backend) => return None,
            Call::Admit {
                backend,
                tickets,
                number,
                by_pass,
            } => {
                let registered = (!by_pass).then_some((backend, number));
                Reply::Admitted(self.admit(registered, tickets, form, rules))
            }
            Call::Batch(batch) => Reply::Batch(self.admit_many(batch, rules)),
            Call::Evict { backend, tickets } => {
                self.evict(backend, tickets, rules);
                Reply::Done
            }
            Call::BeginEra => Reply::Era(self.begin_era()),
            Call::SetHorizon { era, horizon } => {
                if let Some(boot) = self.boot.as_mut().filter(|boot| boot.era == era) {
                    boot.horizon = boot.horizon.min(horizon);
                }
                Reply::Done
            }
            Call::Seed { era, lock, token } => {
                let boot = self.boot.filter(|boot| boot.era == era);
                let boot = match rules.on(Rule::AnswersAreOfTheEra) {
                    true => boot,
                    false => self.boot,
                };
                if let Some(boot) = boot {
                    self.note();
                    let mark = &mut self.marks[usize::from(lock)];
                    mark.token = mark.token.max(token);
                    mark.era = boot.era;
                }
                Reply::Done
            }
            Call::Unregister { backend, number } => {
                if self.is_locked(backend, rules) && self.rows_of(backend).next().is_some() {
                    return None;
                }
                let named = rules.on(Rule::GivingBackNamesTheRegistration);
                self.rows
                    .retain(|(of, _), row| *of != backend || named && row.number > number);
                Reply::Done
            }
        })
    }

    /// Saves the state that a crash would restore. Called before a commit.
    fn note(&mut self) {
        let now = (self.marks, self.floor);
        if self.volatile.last() != Some(&now) {
            self.volatile.push(now);
        }
    }

    fn begin_era(&mut self) -> Era {
        if let Some(boot) = self.boot {
            return Era(boot.era);
        }
        self.rows.clear();
        self.epochs.clear();
        self.last_era += 1;
        let (era, horizon) = (self.last_era, u8::MAX);
        self.boot = Some(Boot { era, horizon });
        Era(era)
    }

    /// Raises the floor and removes the marks below it, as one transaction. Only earlier revisions
    /// of the fence did so, but the floors that they have stored still count.
    pub(crate) fn raise_floor(&mut self, to: u8, rules: Rules) {
        self.note();
        if rules.on(Rule::MarksAreRemovedBelowTheFloor) {
            self.floor = self.floor.max(to);
        }
        for mark in &mut self.marks {
            if mark.token < to {
                *mark = Mark::default();
            }
        }
        let free = self.epochs.iter().copied().filter(|epoch| {
            epoch.1 < to
                && !self
                    .backends
                    .values()
                    .any(|serving| serving.writes_under(*epoch))
        });
        let free: Vec<_> = free.collect();
        self.epochs.retain(|epoch| !free.contains(epoch));
    }

    /// Admits tickets, either for one backend or, without `registered`, for all backends behind a
    /// transaction pooler.
    fn admit(
        &mut self,
        registered: Option<(Backend, u8)>,
        tickets: Tickets,
        form: Form,
        rules: Rules,
    ) -> Admitted {
        // Backends are numbered from 1, so the default of 0 matches none of them.
        let (backend, number) = registered.unwrap_or_default();
        let Some(boot) = self.outdated_boots.remove(&backend).or(self.boot) else {
            return Admitted::Unseeded;
        };
        let mut advances = false;
        for (lock, presented) in presented(tickets) {
            let mark = self.marks[lock];
            let needed = mark.token.max(self.floor);
            if needed > presented && rules.on(Rule::LowerTokensAreStale) {
                self.rows.retain(|(of, _), _| *of != backend);
                return Admitted::Stale {
                    lock: name(lock),
                    presented: Token(presented.into()),
                    needed: Token(needed.into()),
                };
            }
            if mark.era != boot.era && presented <= boot.horizon {
                let presented = VerifiedTicket {
                    lock: name(lock),
                    token: Token(presented.into()),
                };
                return Admitted::Unknown(Era(boot.era), presented);
            }
            advances |= (mark.token, mark.drained, mark.era) != (presented, presented, boot.era);
        }
        if registered.is_some() && !self.backends.contains_key(&backend) {
            return Admitted::Gone;
        }
        let below = self.below(backend, tickets, rules);
        let waits = below.iter().any(|(of, _)| self.is_locked(*of, rules))
            || rules.on(Rule::WritesLockTheirRows) && !self.passes_below(tickets, rules).is_empty();
        if advances && waits && form == Form::Rows && rules.on(Rule::AdvanceWaitsForWriters) {
            // Raise the marks although older writers are still busy, so that no session can be
            // admitted with a lower token.
            self.note();
            for (lock, presented) in presented(tickets) {
                let mark = &mut self.marks[lock];
                if mark.token < presented {
                    (mark.token, mark.era) = (presented, boot.era);
                }
            }
            return Admitted::Busy;
        }
        if advances {
            self.advance(tickets, &below, boot.era, rules);
        }
        self.rows.retain(|(of, _), _| *of != backend);
        for (lock, token) in presented(tickets) {
            if registered.is_none() {
                self.epochs.insert((lock as u8, token));
                continue;
            }
            let row = Row {
                token,
                stale: false,
                number,
            };
            self.rows.insert((backend, lock as u8), row);
        }
        Admitted::Done
    }

    /// Revokes the write rights of lower tokens, and records that none of their writes is in flight
    /// any more.
    fn advance(&mut self, tickets: Tickets, below: &[(Backend, u8)], era: i64, rules: Rules) {
        self.note();
        for ((of, lock), row) in &mut self.rows {
            let whole = rules.on(Rule::WhatIsStaleIsStaleAsAWhole);
            row.stale |= below.iter().any(|(b, l)| b == of && (whole || l == lock));
        }
        if !rules.on(Rule::WhatIsStaleIsStaleAsAWhole) {
            self.rows.retain(|_, row| !row.stale);
        }
        if rules.on(Rule::AdvanceTakesRights) {
            self.epochs
                .retain(|(lock, token)| *token >= tickets[usize::from(*lock)]);
        }
        for (lock, token) in presented(tickets) {
            self.marks[lock] = Mark {
                token,
                drained: token,
                era,
            };
        }
    }

    /// Returns the other backends that were admitted with a lower token of one of these locks, each
    /// with that lock.
    fn below(&self, backend: Backend, tickets: Tickets, rules: Rules) -> Vec<(Backend, u8)> {
        if !rules.on(Rule::AdvanceTakesRights) {
            return Vec::new();
        }
        let rows = self.rows.iter();
        rows.filter(|((of, lock), row)| {
            *of != backend && !row.stale && row.token < tickets[usize::from(*lock)]
        })
        .map(|((of, lock), _)| (*of, *lock))
        .collect()
    }

    /// Returns the backends behind a transaction pooler whose open transaction has written under a
    /// lower token.
    fn passes_below(&self, tickets: Tickets, rules: Rules) -> Vec<Backend> {
        let below = |serving: &Serving| {
            let open = serving.open.filter(|_| serving.by_pass).unwrap_or_default();
            presented(open).any(|(lock, token)| token < tickets[lock])
        };
        let backends = self.backends.iter();
        let victims = backends.filter(|(_, serving)| below(serving));
        match rules.on(Rule::AdvanceTakesRights) {
            true => victims.map(|(backend, _)| *backend).collect(),
            false => Vec::new(),
        }
    }

    fn evict(&mut self, backend: Backend, tickets: Tickets, rules: Rules) {
        let mut closed = tickets;
        for (lock, token) in closed.iter_mut().enumerate() {
            if *token != self.marks[lock].token && rules.on(Rule::OnlyTheClosedAreEvicted) {
                *token = 0;
            }
        }
        let registered = self.below(backend, closed, rules);
        let by_pass = self.passes_below(closed, rules);
        for of in registered.into_iter().map(|(of, _)| of).chain(by_pass) {
            if let Some(serving) = self.backends.get_mut(&of)
                && serving.open.is_some()
            {
                serving.killed = true;
            }
        }
    }

    /// Whether a gateway's call can still have an effect if it reaches the database late.
    pub(crate) fn can_matter(&self, call: Call) -> bool {
        match call {
            // An admission has no effect for a backend that has exited.
            Call::Admit {
                backend, by_pass, ..
            } => by_pass || self.backends.contains_key(&backend),
            Call::Unregister { backend, .. } => {
                self.backends.contains_key(&backend) || self.rows_of(backend).next().is_some()
            }
            Call::Batch(_)
            | Call::Evict { .. }
            | Call::BeginEra
            | Call::SetHorizon { .. }
            | Call::Seed { .. } => true,
        }
    }

    /// Whether these tickets have the highest tokens that the fence knows. The floor counts only
    /// for backends behind a transaction pooler (`by_pass`); other backends keep their tokens until
    /// a newer holder is admitted.
    pub(crate) fn are_newest(&self, tickets: Tickets, by_pass: bool) -> bool {
        let floor = if by_pass { self.floor } else { 0 };
        presented(tickets).all(|(lock, token)| self.marks[lock].token.max(floor) <= token)
    }
}

/// Returns the presented locks with their tokens.
pub(crate) fn presented(tickets: Tickets) -> impl Iterator<Item = (usize, u8)> {
    let all = tickets.into_iter().enumerate();
    all.filter(|(_, token)| *token > 0)
}

pub(crate) fn name(lock: usize) -> LockName {
    let names = ["a", "b"];
    LockName::new(names[lock]).expect("a name")
}
