//! The name service of the private network. It knows one name, and can be slow or fail.

use std::cell::Cell;
use std::io;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use crate::chaos::name_server::{Answer, NameServer};

pub(super) const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);

/// The name of the database servers' machine.
pub(super) const NAME: &str = "db.test";

/// The running name server. It stops on drop.
pub(super) struct Resolver {
    /// The current answer, and its delay.
    setting: Rc<Cell<(Answer, Duration)>>,
    _server: NameServer,
}

impl Resolver {
    pub(super) async fn start() -> io::Result<Resolver> {
        let setting = Rc::new(Cell::new((Answer::NoSuchName, Duration::ZERO)));
        let current = Rc::clone(&setting);
        let starting = NameServer::start(ADDRESS, move |_, name| match current.get() {
            (_, delay) if name != NAME => (Answer::NoSuchName, delay),
            setting => setting,
        });
        Ok(Resolver {
            setting,
            _server: starting.await?,
        })
    }

    pub(super) fn answer(&self, answer: Answer, delay: Duration) {
        self.setting.set((answer, delay));
    }
}
