//! The clients that currently use tickets through this gateway. The database keeps stale holders
//! out, but knows only connections; this module knows the clients behind them.

use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use lockd_fence::set::TicketSet;
use serde::{Deserialize, Serialize};

use super::who::Who;

/// A connected client that has admitted tickets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Carrier {
    /// The client's address or process.
    pub client: String,
    /// The user name that the client has given.
    pub user: String,
    /// The application name that the client reports.
    pub application: String,
    pub tickets: Vec<Carried>,
}

/// The lock and token of a ticket that a client currently uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Carried {
    pub lock: String,
    pub token: String,
}

/// The connections that have admitted tickets, shared by the worker threads. The list is bounded by
/// the number of connections.
#[derive(Default)]
pub(super) struct Carriers {
    entries: DashMap<u64, (Who, TicketSet)>,
    next: AtomicU64,
}

impl Carriers {
    pub(super) fn enter(&self, who: &Who, set: &TicketSet) -> u64 {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.entries.insert(number, (who.clone(), set.clone()));
        number
    }

    pub(super) fn leave(&self, number: u64) {
        self.entries.remove(&number);
    }

    /// Returns up to `most` clients that have admitted tickets, oldest first.
    pub(super) fn list(&self, most: usize) -> Vec<Carrier> {
        let mut numbers: Vec<u64> = self.entries.iter().map(|entry| *entry.key()).collect();
        numbers.sort_unstable();
        let entries = numbers.iter().filter_map(|number| self.entries.get(number));
        entries.take(most).map(|entry| carrier(&entry)).collect()
    }
}

fn carrier((who, set): &(Who, TicketSet)) -> Carrier {
    let carried = set.tickets().iter().map(|ticket| Carried {
        lock: ticket.lock.to_string(),
        token: ticket.token.to_string(),
    });
    Carrier {
        client: who.peer.to_string(),
        user: who.user.clone(),
        application: who.application.clone(),
        tickets: carried.collect(),
    }
}
