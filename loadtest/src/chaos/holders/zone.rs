//! The names of the nodes, served with a separate fault for each asking machine.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::plan::DnsFault;
use crate::chaos::name_server::{Answer, NameServer};
use crate::chaos::network::address;
use crate::chaos::network::links::Host;

pub(super) struct Zone {
    state: Rc<RefCell<State>>,
    _server: NameServer,
}

#[derive(Default)]
struct State {
    names: BTreeMap<String, Ipv4Addr>,
    /// The fault of each asker, and the number of queries that it has affected.
    faults: BTreeMap<IpAddr, (DnsFault, u64)>,
    /// The old address of each name that has moved, and the time until which it is served.
    cached: BTreeMap<String, (Ipv4Addr, Instant)>,
    stale_answers: u64,
}

impl Zone {
    pub(super) async fn start() -> io::Result<Zone> {
        let state = Rc::new(RefCell::new(State::default()));
        let shared = Rc::clone(&state);
        let starting = NameServer::start(address(Host::Stage), move |asker, name| {
            shared.borrow_mut().answer(asker, name)
        });
        Ok(Zone {
            state,
            _server: starting.await?,
        })
    }

    pub(super) fn add(&self, name: String, host: Host) {
        self.state.borrow_mut().names.insert(name, address(host));
    }

    /// Moves the names of a machine to another. Answers keep the old address for `cached_for`.
    pub(super) fn relocate(&self, from: Host, to: Host, cached_for: Duration) {
        let State { names, cached, .. } = &mut *self.state.borrow_mut();
        for (name, current) in names.iter_mut().filter(|it| *it.1 == address(from)) {
            cached.insert(name.clone(), (*current, Instant::now() + cached_for));
            *current = address(to);
        }
    }

    /// Forgets the old addresses, and returns the number of queries that got one.
    pub(super) fn end_caching(&self) -> u64 {
        let mut state = self.state.borrow_mut();
        state.cached.clear();
        std::mem::take(&mut state.stale_answers)
    }

    pub(super) fn begin(&self, asker: Host, fault: DnsFault) {
        let faults = &mut self.state.borrow_mut().faults;
        faults.insert(address(asker).into(), (fault, 0));
    }

    /// Ends a machine's fault, and returns the number of queries that it affected.
    pub(super) fn end(&self, asker: Host) -> u64 {
        let faults = &mut self.state.borrow_mut().faults;
        let ended = faults.remove(&IpAddr::from(address(asker)));
        ended.map_or(0, |(_, met)| met)
    }
}

impl State {
    fn answer(&mut self, asker: IpAddr, name: &str) -> (Answer, Duration) {
        if let Some((old, _)) = self.cached.get(name).filter(|it| Instant::now() < it.1) {
            self.stale_answers += 1;
            return (Answer::Address(*old), Duration::ZERO);
        }
        let Some(right) = self.names.get(name).copied().map(Answer::Address) else {
            return (Answer::NoSuchName, Duration::ZERO);
        };
        let Some((fault, met)) = self.faults.get_mut(&asker) else {
            return (right, Duration::ZERO);
        };
        *met += 1;
        match *fault {
            DnsFault::Silent => (Answer::Silence, Duration::ZERO),
            DnsFault::Fails => (Answer::ServerFailure, Duration::ZERO),
            DnsFault::Denies => (Answer::NoSuchName, Duration::ZERO),
            DnsFault::Slow(delay) => (right, delay),
        }
    }
}
