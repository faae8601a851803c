//! The configurations that the model checker explores, and their bounds.

use paxos::{Membership, NodeId, Planted};

use crate::faults::Fault;

/// The bounds within which the checker explores every behaviour of the nodes.
#[derive(Clone, Debug)]
pub(crate) struct Instance {
    pub(crate) name: &'static str,
    /// For each epoch, the node that owns the first ballot, the second, and so on. Nodes differ
    /// only in their ballots and memberships, so a few such lists cover all cases.
    pub(crate) ballots: Vec<Vec<u64>>,
    /// The voters of the first epoch.
    pub(crate) first: Membership,
    /// The voters of the second epoch, if the model lets a leader change the membership.
    pub(crate) next: Option<Membership>,
    /// The model's limit on unprompted or repeated requests for decided entries.
    pub(crate) asks: u8,
    /// The model's limit on snapshots that nodes take of their own state.
    pub(crate) snapshots: u8,
    /// The last slot for which a leader in the model may propose a command.
    pub(crate) slots: u64,
    /// The number of different commands that the model may propose for one slot.
    pub(crate) values: u8,
    pub(crate) crashes: u8,
    pub(crate) confirms: u8,
    pub(crate) heartbeats: u8,
    /// Whether the model's disk writes are durable at once, so that none is ever in flight.
    pub(crate) instant_disks: bool,
    /// Whether node 1's disk writes take time even if the other nodes' writes are durable at once.
    pub(crate) first_disk_slow: bool,
    /// Whether the model drops rejections, and heartbeats that carry no leadership check.
    pub(crate) quiet: bool,
    /// Whether the model keeps a new leader's first message to nodes that have not promised,
    /// although `quiet` drops heartbeats. The message is empty, and its answer reveals the entries
    /// that such a node lacks.
    pub(crate) greetings: bool,
    /// Limits each message to one entry instead of all available ones.
    pub(crate) one_entry_per_message: bool,
    /// Whether the search skips a state if another differs only by more messages in flight.
    pub(crate) reduced: bool,
    pub(crate) planted: Option<Planted>,
    /// Whether the checker reports only violations that users would notice.
    pub(crate) outcomes_only: bool,
}

impl Instance {
    /// Builds an instance with this membership and these ballots, and no faults.
    pub(crate) fn new(name: &'static str, first: Membership, ballots: Vec<Vec<u64>>) -> Instance {
        Instance {
            name,
            ballots,
            first,
            next: None,
            asks: 0,
            snapshots: 0,
            slots: 0,
            values: 1,
            crashes: 0,
            confirms: 0,
            heartbeats: 0,
            instant_disks: false,
            first_disk_slow: false,
            quiet: false,
            greetings: false,
            one_entry_per_message: false,
            reduced: false,
            planted: None,
            outcomes_only: false,
        }
    }

    pub(crate) fn reduced(self) -> Instance {
        Instance {
            reduced: true,
            ..self
        }
    }

    /// Returns all nodes of the model, whether they are members or not.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let memberships = self.next.iter().chain([&self.first]);
        let all = memberships.flat_map(|membership| &membership.members);
        let last = all.max().copied().unwrap_or_default();
        (1..=last.0).map(NodeId).collect()
    }

    /// If a planted bug makes nodes break promises, the checker cannot tell which messages can have
    /// no more effect, and keeps them all.
    pub(crate) fn keeps_dead_messages(&self) -> bool {
        let keeps_promises = [
            Planted::AskedAfterStop,
            Planted::EchoAfterStop,
            Planted::ConfirmAfterStop,
            Planted::ProposalAfterStop,
            Planted::EpochOnUndecidedStop,
            Planted::EpochNotDurable,
        ];
        self.planted
            .is_some_and(|bug| !keeps_promises.contains(&bug))
    }

    pub(crate) fn minds(&self, fault: Fault) -> bool {
        !self.outcomes_only || fault.is_outcome()
    }
}
