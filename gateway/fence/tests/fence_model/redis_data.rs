//! A model of the Redis fence that lives in the data, with one lock and a gateway for each session.
//!
//! The fence's hash holds the mark. A *watch key* repeats the mark, and may vanish at any time. A
//! session watches that key, reads it, and sends a write as a transaction, which the server aborts
//! if the key was touched. The production code decides the steps of each admission.
//!
//! On a full server the write is a script instead, which compares the watch key's value, and the
//! replication history with the one before the session's admission.
//!
//! A session that clears its ticket keeps its admission and its `WATCH`. When it presents the
//! ticket again, one read of the hash replaces both the admission and the confirmation of the era.

use lockd_fence::admission::{Admission, Admitted, Era, Event, Step};
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};
use stateright::{Checker, HasDiscoveries, Model, Property};

const NO_STALE_WRITE: &str = "no write takes effect after a higher token was admitted";
const HOLDER_IS_SERVED: &str = "the current holder is never refused";
const NO_STALE_REUSE: &str = "no admission is reused after a higher token was admitted";
const WRITE_IS_RETRIED: &str = "a holder writes after its transaction was aborted";

/// The horizon of an era that no gateway has set yet.
const UNKNOWN: u8 = u8::MAX;

/// A deliberate bug in the relay or the admission, which the model checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    ReadsBeforeWatching,
    AcceptsMissingWatchKey,
    IgnoresWatchKeyValue,
    ReliesOnWatchAfterExec,
    OverlooksClientsUnwatch,
    KeepsExistingWatchKey,
    MarkIsEvictedAlone,
    EraSurvivesFailover,
    SkipsEraConfirmation,
    SweepKeepsEra,
    SweepKeepsHorizon,
    RefusesAfterAbort,
    ScriptIgnoresHistory,
    ReuseIgnoresMark,
    ReuseIgnoresEra,
    OverlooksBorrowersUnwatch,
}

/// A token and the era in which it was admitted.
type Mark = (u8, u8);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Fence {
    /// The Redis replication history in which the fence's era began.
    history: u8,
    era: u8,
    horizon: u8,
    mark: Option<Mark>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Data {
    fence: Option<Fence>,
    watch_key: Option<Mark>,
}

/// The next step of a session in the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Next {
    Acquire,
    Admit,
    BeginEra,
    Draw,
    SetHorizon(u8, u8),
    AskCell,
    Seed(u8),
    Watch,
    Read,
    ConfirmEra,
    /// The session's Redis transaction is in flight, and may arrive arbitrarily late.
    Exec,
    /// The client has cleared its ticket, and presents it again.
    Reuse {
        is_armed: bool,
    },
    Ended,
}

/// The server's view of a connection's `WATCH`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Watch {
    None,
    Clean,
    Touched,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Session {
    token: u8,
    era: u8,
    next: Next,
    admission: Admission,
    watch: Watch,
    was_aborted: bool,
    /// The replication history that the session's script expects.
    history: u8,
}

/// The number of times that each event may still occur in the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Bounds {
    key_losses: u8,
    hash_losses: u8,
    failovers: u8,
    sweeps: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    granted: u8,
    data: Data,
    /// The data of a lagging replica.
    replica: Data,
    history: u8,
    eras: u8,
    sessions: Vec<Session>,
    left: Bounds,
    /// The highest token whose holder was told that it is admitted.
    admitted: u8,
    stale_write: bool,
    stale_reuse: bool,
    holder_refused: bool,
    write_retried: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Step(usize),
    /// The client sends `UNWATCH`, `DISCARD` or a transaction of its own.
    Unwatch(usize),
    /// The client clears its ticket.
    Clear(usize),
    /// The client presents its ticket on a new connection.
    Reconnect(usize),
    /// The watch key expires or is evicted. `FLUSHALL` is modelled as this event together with
    /// `LoseHash`.
    LoseKey,
    LoseHash,
    Replicate,
    /// The replica's data replace the server's, and connections stay open.
    Failover,
    RaiseHorizon,
    RemoveMark,
}

#[derive(Clone, Copy)]
struct DataFence {
    sessions: usize,
    bounds: Bounds,
    bug: Option<Bug>,
    /// The server is out of memory, so writes are scripts.
    is_full: bool,
}

impl World {
    fn fence(&self) -> Option<Fence> {
        let fence = self.data.fence;
        fence.filter(|fence| fence.history == self.history)
    }

    fn set_watch_key(&mut self, value: Option<Mark>) {
        if std::mem::replace(&mut self.data.watch_key, value) != value {
            self.touch_watch_key();
        }
    }

    fn touch_watch_key(&mut self) {
        for session in &mut self.sessions {
            if session.watch == Watch::Clean {
                session.watch = Watch::Touched;
            }
        }
    }

    fn admit_again(&mut self, at: usize) {
        let session = &mut self.sessions[at];
        (session.admission, session.next) = (Admission::default(), Next::Admit);
        (session.watch, session.era) = (Watch::None, 0);
    }

    fn refuse(&mut self, at: usize) {
        self.holder_refused |= self.sessions[at].token == self.granted;
        self.admit_again(at);
        self.sessions[at].next = Next::Ended;
    }
}

impl DataFence {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn first_of_arming(&self) -> Next {
        match self.has(Bug::ReadsBeforeWatching) {
            true => Next::Read,
            false => Next::Watch,
        }
    }

    /// Performs a step of an admission, and lets the production code choose the next one.
    fn admission_step(&self, world: &mut World, at: usize) {
        let Session { token, next, .. } = world.sessions[at];
        let fence = world.fence();
        let event = match next {
            Next::Admit => Event::Admit(self.admit(world, at)),
            Next::BeginEra => {
                let fence = fence.unwrap_or_else(|| {
                    world.eras += 1;
                    Fence {
                        history: world.history,
                        era: world.eras,
                        horizon: UNKNOWN,
                        mark: world.data.fence.and_then(|fence| fence.mark),
                    }
                });
                world.data.fence = Some(fence);
                Event::EraBegun(Era(fence.era.into()))
            }
            Next::Draw => Event::Drawn(Token(world.granted.into())),
            Next::AskCell => Event::Granted(token == world.granted),
            Next::SetHorizon(era, to) => {
                if let Some(fence) = fence.filter(|fence| fence.era == era) {
                    let horizon = fence.horizon.min(to);
                    world.data.fence = Some(Fence { horizon, ..fence });
                }
                Event::Noted
            }
            Next::Seed(era) => {
                let is_unseeded = |fence: &Fence| fence.mark.is_none_or(|mark| mark.1 != era);
                if let Some(fence) = fence.filter(|it| it.era == era).filter(is_unseeded) {
                    let highest = fence.mark.map_or(token, |mark| mark.0.max(token));
                    let mark = Some((highest, era));
                    world.data.fence = Some(Fence { mark, ..fence });
                    world.set_watch_key(None);
                }
                Event::Noted
            }
            other => unreachable!("{other:?} is no step of an admission"),
        };
        let session = &mut world.sessions[at];
        session.next = match session.admission.next(event) {
            Step::Admit => Next::Admit,
            Step::BeginEra => Next::BeginEra,
            Step::DrawToken => Next::Draw,
            Step::SetHorizon(era, to) => Next::SetHorizon(era.0 as u8, to.0 as u8),
            Step::AskCell(_) => Next::AskCell,
            Step::Seed(era, _) => Next::Seed(era.0 as u8),
            Step::Admitted => {
                session.admission = Admission::default();
                world.admitted = world.admitted.max(token);
                self.first_of_arming()
            }
            Step::Refused(_) => return world.refuse(at),
            Step::Evict => unreachable!("Redis has no writers to wait for"),
        };
    }

    fn admit(&self, world: &mut World, at: usize) -> Admitted {
        let Some(fence) = world.fence() else {
            return Admitted::Unseeded;
        };
        let own = world.sessions[at].token;
        let (lock, token) = (LockName::new("a").expect("a valid name"), Token(own.into()));
        if let Some((needed, _)) = fence.mark.filter(|mark| mark.0 > own) {
            return Admitted::Stale {
                lock,
                presented: token,
                needed: Token(needed.into()),
            };
        }
        if fence.mark.is_none_or(|mark| mark.1 != fence.era) && own <= fence.horizon {
            return Admitted::Unknown(Era(fence.era.into()), VerifiedTicket { lock, token });
        }
        let mark = Some((own, fence.era));
        let overwrites = fence.mark != mark && !self.has(Bug::KeepsExistingWatchKey);
        if overwrites || world.data.watch_key.is_none() {
            world.set_watch_key(mark);
        }
        world.data.fence = Some(Fence { mark, ..fence });
        world.sessions[at].era = fence.era;
        Admitted::Done
    }

    fn step(&self, world: &mut World, at: usize) {
        let (fence, watch_key) = (world.fence(), world.data.watch_key);
        let reads_first = self.has(Bug::ReadsBeforeWatching);
        let session = &mut world.sessions[at];
        let is_aborted = match self.is_full {
            true => {
                watch_key != Some((session.token, session.era))
                    || session.history != world.history && !self.has(Bug::ScriptIgnoresHistory)
            }
            false => session.watch == Watch::Touched,
        };
        match session.next {
            Next::Acquire => {
                world.granted += 1;
                (session.token, session.next) = (world.granted, Next::Admit);
            }
            Next::Watch => {
                session.watch = Watch::Clean;
                session.next = match reads_first {
                    true => Next::ConfirmEra,
                    false => Next::Read,
                };
            }
            Next::Read => {
                let is_own = match watch_key {
                    None => self.has(Bug::AcceptsMissingWatchKey),
                    Some(_) if self.has(Bug::IgnoresWatchKeyValue) => true,
                    Some(value) => value == (session.token, session.era),
                };
                match (is_own, reads_first) {
                    (true, true) => session.next = Next::Watch,
                    (true, false) => session.next = Next::ConfirmEra,
                    (false, _) => world.admit_again(at),
                }
            }
            Next::ConfirmEra => {
                let is_current = fence.is_some_and(|fence| fence.era == session.era);
                match is_current || self.has(Bug::SkipsEraConfirmation) {
                    true => session.next = Next::Exec,
                    false => world.admit_again(at),
                }
            }
            Next::Exec if is_aborted => {
                session.history = if self.is_full { world.history } else { 0 };
                session.was_aborted = true;
                match self.has(Bug::RefusesAfterAbort) {
                    true => world.refuse(at),
                    false => world.admit_again(at),
                }
            }
            Next::Exec => {
                world.stale_write |= session.token < world.admitted;
                world.write_retried |= session.was_aborted;
                session.watch = Watch::None;
                if !self.has(Bug::ReliesOnWatchAfterExec) {
                    session.next = self.first_of_arming();
                }
            }
            Next::Reuse { is_armed } => self.reuse(world, at, is_armed),
            _ => self.admission_step(world, at),
        }
    }

    fn reuse(&self, world: &mut World, at: usize, is_armed: bool) {
        let Session { token, era, .. } = world.sessions[at];
        let has_mark = world.data.fence.and_then(|it| it.mark) == Some((token, era))
            || self.has(Bug::ReuseIgnoresMark);
        let has_era =
            world.fence().is_some_and(|it| it.era == era) || self.has(Bug::ReuseIgnoresEra);
        if !(has_mark && has_era) {
            return world.admit_again(at);
        }
        world.stale_reuse |= token < world.admitted;
        world.sessions[at].next = match is_armed {
            true => Next::Exec,
            false => self.first_of_arming(),
        };
    }

    fn raise_horizon(&self, world: &mut World) -> Option<()> {
        let mut fence = world.fence()?;
        if !self.has(Bug::SweepKeepsEra) {
            world.eras += 1;
            fence.era = world.eras;
        }
        if !self.has(Bug::SweepKeepsHorizon) {
            fence.horizon = fence.horizon.max(fence.mark?.0);
        }
        world.data.fence = Some(fence);
        Some(())
    }

    fn remove_mark(&self, world: &mut World) -> Option<()> {
        let fence = world.fence()?;
        let (token, era) = fence.mark?;
        let is_old = era != fence.era || self.has(Bug::SweepKeepsEra);
        let is_below = token <= fence.horizon || self.has(Bug::SweepKeepsHorizon);
        let mark = None;
        (is_old && is_below).then(|| world.data.fence = Some(Fence { mark, ..fence }))
    }
}

impl Model for DataFence {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let session = Session {
            token: 0,
            era: 0,
            next: Next::Acquire,
            admission: Admission::default(),
            watch: Watch::None,
            was_aborted: false,
            history: 0,
        };
        vec![World {
            granted: 0,
            data: Data::default(),
            replica: Data::default(),
            history: 0,
            eras: 0,
            sessions: vec![session; self.sessions],
            left: self.bounds,
            admitted: 0,
            stale_write: false,
            stale_reuse: false,
            holder_refused: false,
            write_retried: false,
        }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for (at, session) in world.sessions.iter().enumerate() {
            match session.next {
                // Sessions are interchangeable, so the model saves states by letting them acquire
                // the lock in order.
                Next::Acquire if at > world.granted.into() => {}
                Next::Ended => actions.push(Action::Reconnect(at)),
                Next::Exec => {
                    actions.extend([Action::Step(at), Action::Unwatch(at), Action::Reconnect(at)]);
                }
                Next::ConfirmEra => actions.extend([Action::Step(at), Action::Clear(at)]),
                Next::Reuse { .. } => actions.extend([Action::Step(at), Action::Unwatch(at)]),
                _ => actions.push(Action::Step(at)),
            }
        }
        let left = world.left;
        let faults = [
            (left.key_losses, Action::LoseKey),
            (left.hash_losses, Action::LoseHash),
            (left.failovers, Action::Replicate),
            (left.failovers, Action::Failover),
            (left.sweeps, Action::RaiseHorizon),
            (self.bounds.sweeps - left.sweeps, Action::RemoveMark),
        ];
        actions.extend(faults.iter().filter(|it| it.0 > 0).map(|it| it.1));
    }

    fn next_state(&self, before: &World, action: Action) -> Option<World> {
        let mut world = before.clone();
        match action {
            Action::Step(at) => self.step(&mut world, at),
            Action::Unwatch(at) => {
                let session = &mut world.sessions[at];
                session.watch = Watch::None;
                if let Next::Reuse { is_armed } = &mut session.next {
                    *is_armed &= self.has(Bug::OverlooksBorrowersUnwatch);
                } else if !self.has(Bug::OverlooksClientsUnwatch) {
                    session.next = self.first_of_arming();
                }
            }
            Action::Clear(at) => world.sessions[at].next = Next::Reuse { is_armed: true },
            Action::Reconnect(at) => world.admit_again(at),
            Action::LoseKey => {
                world.left.key_losses -= 1;
                world.set_watch_key(None);
            }
            Action::LoseHash => {
                world.left.hash_losses -= 1;
                let rest = world.data.fence.map(|it| Fence { mark: None, ..it });
                world.data.fence = rest.filter(|_| self.has(Bug::MarkIsEvictedAlone));
            }
            Action::Replicate => world.replica = world.data,
            Action::Failover => {
                world.left.failovers -= 1;
                world.history += u8::from(!self.has(Bug::EraSurvivesFailover));
                world.data.fence = world.replica.fence;
                world.set_watch_key(world.replica.watch_key);
                if world.left.failovers == 0 {
                    world.replica = Data::default();
                }
            }
            Action::RaiseHorizon => {
                world.left.sweeps -= 1;
                self.raise_horizon(&mut world)?;
            }
            Action::RemoveMark => self.remove_mark(&mut world)?,
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<DataFence>> {
        vec![
            Property::always(NO_STALE_WRITE, |_, world: &World| !world.stale_write),
            Property::always(NO_STALE_REUSE, |_, world: &World| !world.stale_reuse),
            Property::always(HOLDER_IS_SERVED, |_, world: &World| !world.holder_refused),
            Property::sometimes(WRITE_IS_RETRIED, |_, world: &World| world.write_retried),
        ]
    }
}

fn instance(sessions: usize, [key_losses, hash_losses, failovers, sweeps]: [u8; 4]) -> DataFence {
    let bounds = Bounds {
        key_losses,
        hash_losses,
        failovers,
        sweeps,
    };
    DataFence {
        sessions,
        bounds,
        bug: None,
        is_full: false,
    }
}

fn explore(model: DataFence, until: HasDiscoveries) -> impl Checker<DataFence> {
    let checker = model.checker().finish_when(until);
    checker.spawn_bfs().join()
}

#[test]
fn data_fence_passes_no_stale_write_in_any_order() {
    for model in [
        instance(2, [1, 1, 0, 1]),
        instance(2, [1, 0, 1, 1]),
        instance(2, [1, 1, 1, 0]),
        instance(3, [1, 0, 0, 0]),
        DataFence {
            is_full: true,
            ..instance(2, [1, 1, 1, 0])
        },
        DataFence {
            is_full: true,
            ..instance(2, [1, 0, 1, 1])
        },
    ] {
        let checker = explore(model, HasDiscoveries::AnyFailures);
        let states = checker.unique_state_count();
        println!("{:?}: {states} distinct states", model.bounds);
        checker.assert_properties();
    }
}

#[test]
fn each_planted_bug_breaks_the_data_fence() {
    for (bug, bounds, property) in [
        (Bug::ReadsBeforeWatching, [0; 4], NO_STALE_WRITE),
        (Bug::AcceptsMissingWatchKey, [1, 0, 0, 0], NO_STALE_WRITE),
        (Bug::IgnoresWatchKeyValue, [0; 4], NO_STALE_WRITE),
        (Bug::ReliesOnWatchAfterExec, [0; 4], NO_STALE_WRITE),
        (Bug::OverlooksClientsUnwatch, [0; 4], NO_STALE_WRITE),
        (Bug::KeepsExistingWatchKey, [0; 4], NO_STALE_WRITE),
        (Bug::MarkIsEvictedAlone, [0, 1, 0, 0], NO_STALE_WRITE),
        (Bug::EraSurvivesFailover, [0, 0, 1, 0], NO_STALE_WRITE),
        (Bug::SkipsEraConfirmation, [0, 0, 1, 0], NO_STALE_WRITE),
        (Bug::SweepKeepsEra, [0, 0, 0, 1], NO_STALE_WRITE),
        (Bug::SweepKeepsHorizon, [0, 0, 0, 1], NO_STALE_WRITE),
        (Bug::RefusesAfterAbort, [1, 0, 0, 0], HOLDER_IS_SERVED),
        (Bug::ScriptIgnoresHistory, [0, 0, 1, 0], NO_STALE_WRITE),
        (Bug::ReuseIgnoresMark, [0; 4], NO_STALE_REUSE),
        (Bug::ReuseIgnoresEra, [0, 0, 1, 0], NO_STALE_REUSE),
        (Bug::OverlooksBorrowersUnwatch, [0; 4], NO_STALE_WRITE),
    ] {
        let model = DataFence {
            bug: Some(bug),
            is_full: bug == Bug::ScriptIgnoresHistory,
            ..instance(3, bounds)
        };
        let checker = explore(model, HasDiscoveries::AnyOf([property].into()));
        let path = checker.discovery(property);
        let path = path.unwrap_or_else(|| panic!("{bug:?}: nothing breaks"));
        println!("{bug:?}: {:?}", path.into_actions());
    }
}
