//! One node of the test cell: the real node logic, with a log that is kept only in memory.

use std::collections::BTreeMap;

use lockd_core::node::clients::ConnectionId;
use lockd_core::node::compaction::CompactionBounds;
use lockd_core::node::history::HistoryBounds;
use lockd_core::node::quota::Quotas;
use lockd_core::node::replay::Replay;
use lockd_core::node::{Core, Load, Settings};
use lockd_protocol::client::ClientFrame;
use lockd_protocol::ticket::Signer;
use lockd_protocol::{CellId, NodeId};
use paxos::{Config, Entry, Membership, Message, Recovered, Replica, Slot, Time, Timing};

use crate::KitError;

/// A node of an in-memory cell. Its log is never compacted, because tests are too short to need it.
pub(crate) struct Node {
    core: Core,
    log: BTreeMap<Slot, Entry>,
}

impl Node {
    pub(crate) fn new(
        cell: CellId,
        node: NodeId,
        membership: Membership,
        signer: Signer,
        now: Time,
    ) -> Result<Node, KitError> {
        let config = Config {
            node: paxos::NodeId(node.0),
            seeds: Vec::new(),
            timing: Timing::default(),
            seed: node.0,
        };
        let replica = Replica::new(config, Recovered::fresh(membership), now)
            .map_err(|error| KitError::Cell(error.to_string()))?;
        let settings = Settings {
            cell,
            node,
            signer,
            compaction: CompactionBounds {
                entries: u64::MAX,
                bytes: u64::MAX,
            },
            quotas: Quotas::default(),
            history: HistoryBounds::default(),
        };
        Ok(Node {
            core: Core::new(settings, replica, Replay::default(), now),
            log: BTreeMap::new(),
        })
    }

    pub(crate) fn leads(&self) -> bool {
        self.core.is_established()
    }

    pub(crate) fn next_turn(&self) -> Time {
        self.core.next_turn()
    }

    pub(crate) fn join(&mut self, client: u64) -> ConnectionId {
        self.core.operator_joined(format!("client {client}"))
    }

    pub(crate) fn leave(&mut self, connection: ConnectionId) {
        self.core.client_left(connection);
    }

    pub(crate) fn hear_client(&mut self, now: Time, from: ConnectionId, frame: ClientFrame) {
        self.core.client_frame(now, from, frame);
    }

    pub(crate) fn hear_peer(&mut self, now: Time, from: NodeId, message: Message) {
        self.core.peer_message(now, from, message);
    }

    /// Takes the bytes to be written to a client.
    pub(crate) fn take_outgoing(&mut self, connection: ConnectionId) -> Vec<u8> {
        let outgoing = self.core.take_outgoing(connection, Vec::new());
        outgoing.map_or_else(Vec::new, |outgoing| outgoing.bytes)
    }

    /// Processes all pending input. Returns the messages for peers, and whether any work was done.
    ///
    /// # Panics
    /// If the core reports a fatal error, which would be a bug in lockd.
    pub(crate) fn turn(&mut self, now: Time) -> (Vec<(NodeId, Message)>, bool) {
        let work = self.core.turn(now).expect("nothing here is ever faulty");
        let mut moved = !work.messages.is_empty();
        for batch in work.writes {
            moved = true;
            if let Some(from) = batch.truncate_from {
                self.log.retain(|slot, _| *slot < from);
            }
            let entries = batch.entries.into_iter().map(|entry| (entry.slot, entry));
            self.log.extend(entries);
            self.core.persisted(now, batch.id);
        }
        for load in work.loads {
            moved = true;
            let entries = self.read(load);
            self.core.loaded(now, load.id, entries);
        }
        (work.messages, moved)
    }

    fn read(&self, load: Load) -> Vec<Entry> {
        let mut bytes = 0;
        let wanted = self.log.range(load.first..=load.last);
        let fits = |(_, entry): &(&Slot, &Entry)| {
            let first = bytes == 0;
            bytes += entry.payload.len() + 64;
            first || bytes <= load.bytes_max
        };
        wanted
            .take_while(fits)
            .map(|(_, entry)| entry.clone())
            .collect()
    }
}
