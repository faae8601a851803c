//! The operator's queue of nodes to replace. One replacement runs at a time, beside the faults.

use std::time::Duration;

use lockd_protocol::NodeId;
use tokio::task::spawn_local;

use super::Director;
use crate::chaos::reason;

/// Timeout for all pending replacements, after the last fault.
const JOINED_WITHIN: Duration = Duration::from_secs(90);

impl Director<'_> {
    /// Queues `old` for replacement by a new node.
    pub(super) fn replace(&mut self, old: NodeId) {
        if !self.leaving.contains(&old) && !self.stage.gone.contains(&old) {
            self.leaving.push_back(old);
        }
    }

    /// Records a finished replacement, and starts the next one.
    pub(super) async fn advance_replacements(&mut self) {
        if let Some(joining) = self.joining.take_if(|joining| joining.is_finished()) {
            self.leaving.pop_front();
            match joining.await.map_err(reason).and_then(|joined| joined) {
                Ok(joined) => self.broken.extend(self.stage.welcome(joined).err()),
                Err(why) => self.broken.push(format!("liveness: no node joined: {why}")),
            }
        }
        let (None, Some(&old)) = (&self.joining, self.leaving.front()) else {
            return;
        };
        // The operator replaces a node only after its automatic restarts have failed.
        if self.supervisor.as_ref().is_some_and(|it| it.is_trying(old)) {
            return;
        }
        match self.stage.replacement(old) {
            Ok(joining) => self.joining = Some(spawn_local(joining.run())),
            Err(why) => {
                self.leaving.pop_front();
                self.broken.push(why);
            }
        }
    }

    /// Starts the stopped nodes, because a replacement needs a quorum, and waits until all queued
    /// replacements have finished. Call this only after the faults that stop nodes have ended.
    pub(super) async fn finish_replacements(&mut self) {
        self.broken.extend(self.stage.start_nodes().err());
        let is_done = |director: &mut Self| director.leaving.is_empty();
        if !self.wait_for(JOINED_WITHIN, is_done).await {
            let seconds = JOINED_WITHIN.as_secs();
            let what = format!("liveness: no node joined within {seconds} s after the faults");
            self.broken.push(what);
            self.abandon_replacements().await;
        }
    }

    /// Cancels all queued replacements of nodes, and kills a node that is joining.
    pub(super) async fn abandon_replacements(&mut self) {
        self.leaving.clear();
        if let Some(joining) = self.joining.take() {
            joining.abort();
            // Dropping the task, or its result, kills the node's process.
            drop(joining.await);
        }
    }
}
