//! Keeps the records of runs away from nodes of earlier releases, which would stop at them.
//!
//! A peer's connection shows whether it can read them. The leader proposes the first record only
//! while it hears all members, and all can. The state remembers that record, so a dead member stops
//! no later run. From then on an older node cannot join, and no node exchanges messages with it.

use lockd_protocol::client::runs::JobChange;
use lockd_protocol::client::{Outcome, ReconfigureRefusal, Refusal};
use lockd_protocol::{LockName, NodeId, SessionId};

use super::Core;
use super::clients::ConnectionId;

impl Core {
    /// Records whether the peer on a new connection can read the records of runs. Call this before
    /// any message passes on that connection.
    pub fn peer_connected(&mut self, node: NodeId, reads_runs: bool) {
        let is_changed = match reads_runs {
            true => self.outdated.remove(&node),
            false => self.outdated.insert(node),
        };
        if is_changed && self.is_shut_out(node) {
            tracing::warn!(
                peer = %node,
                "ignoring a node whose release cannot read the runs that `lockd once` has \
                 recorded: upgrade that node"
            );
        }
    }

    /// Returns whether a peer could not read this node's log.
    pub(super) fn is_shut_out(&self, node: NodeId) -> bool {
        self.outdated.contains(&node) && self.log_has_runs()
    }

    /// Refuses a joining node that could not read the log.
    pub(super) fn check_release(&self, node: NodeId) -> Result<(), ReconfigureRefusal> {
        match self.is_shut_out(node) {
            false => Ok(()),
            true => Err(ReconfigureRefusal::Invalid(format!(
                "node {node} runs an earlier release, which cannot read the runs that `lockd once` \
                 has recorded: upgrade that node, and repeat the command"
            ))),
        }
    }

    /// Returns the answer to a change of a job's record, if the change must stay out of the log.
    pub(super) fn screen_job_change(
        &mut self,
        connection: ConnectionId,
        session: SessionId,
        lock: &LockName,
        change: &JobChange,
    ) -> Option<Outcome> {
        if *change == JobChange::Forget {
            self.audit(connection, &format!("forget the job {lock:?}"));
            if !self.clients.is_operator(connection) {
                let what = "forget a job".to_owned();
                return Some(Outcome::Refused(Refusal::NotOperator { what }));
            }
        }
        let refusal = match change {
            _ if self.log_has_runs() => return None,
            // An earlier leader may have proposed this very request.
            _ if !self.is_established() => Refusal::Busy,
            JobChange::Start { token, .. } if self.state.may_record(session, lock, *token) => {
                self.unready_members()?
            }
            JobChange::Start { .. } | JobChange::End { .. } => return Some(Outcome::NotHeld),
            JobChange::Forget => Refusal::NoJob(lock.clone()),
        };
        Some(Outcome::Refused(refusal))
    }

    fn log_has_runs(&self) -> bool {
        let is_proposed = self.leading.as_ref().is_some_and(|it| it.has_proposed_run);
        is_proposed || self.state.records_runs()
    }

    fn unready_members(&self) -> Option<Refusal> {
        let heard = self.heard_members();
        let members = self.membership.members.iter().map(|id| NodeId(id.0));
        let (outdated, mut silent): (Vec<_>, Vec<_>) =
            members.partition(|id| self.outdated.contains(id));
        silent.retain(|id| !heard.contains(id));
        let is_ready = outdated.is_empty() && silent.is_empty();
        (!is_ready).then_some(Refusal::NotUpgraded { outdated, silent })
    }
}
