//! The behaviour of a node after its removal from the cell.

use std::collections::BTreeSet;

use crate::core::Core;
use crate::interface::Output;
use crate::message::Body;
use crate::types::{Epoch, NodeId};

/// Sends `Removed` to `node`, but only once this replica's current membership is durable. The
/// removed node may shut down permanently on that message, so this replica must not forget the new
/// epoch in a restart. A removed node that gets no answer retries.
#[cfg_attr(feature = "sim", planted::bugs)]
pub(crate) fn tell(core: &mut Core, node: NodeId) {
    if core.acceptor.durable().promised().epoch >= core.epoch() {
        core.send(node, Body::Removed);
    }
}

/// The state of a removed node, which stays until enough members know of its removal. It keeps
/// asking them for entries like any learner, and informed members answer `Removed`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Removal {
    /// The peers that have told this node that it is removed.
    known_to: BTreeSet<NodeId>,
    retired: bool,
}

impl Removal {
    pub(crate) fn begin(core: &mut Core, epoch: Epoch) -> Removal {
        core.output(Output::Removed(epoch));
        Removal {
            known_to: BTreeSet::new(),
            retired: false,
        }
    }

    /// Records that `peer` has told this node that it is removed.
    pub(crate) fn said_by(&mut self, core: &mut Core, peer: NodeId) {
        self.known_to.insert(peer);
        let members = core.peers.iter();
        let enough = members.filter(|member| self.known_to.contains(member));
        if core.quorum.is_accepted_by(enough.count()) {
            self.retire(core);
        }
    }

    pub(crate) fn retire(&mut self, core: &mut Core) {
        if !std::mem::replace(&mut self.retired, true) {
            core.output(Output::Retired);
        }
    }
}
