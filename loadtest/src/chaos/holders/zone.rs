//! The names of the nodes, served with a separate fault for each asking machine.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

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
