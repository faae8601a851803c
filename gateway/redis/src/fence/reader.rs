//! The pipelined connection that reads the fence for sessions that reuse an admission.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::wire::link::{Batch, Link};
use crate::wire::pipeline::{Pipeline, Replies};

/// The connection on which all sessions check their kept admissions. It is opened on first use.
#[derive(Default)]
pub(super) struct Reader(Mutex<Connection>);

#[derive(Default)]
struct Connection {
    pipeline: Option<Pipeline>,
    /// The run ID of the server process on which the gateway admits tickets.
    run_id: String,
}

impl Reader {
    /// Records the server that a new connection for admissions has reached. An address may lead to
    /// a new primary while the old one still answers on open connections.
    pub(super) fn follow(&self, link: &Link) {
        self.connection().run_id.clone_from(&link.run_id);
    }

    /// Sends commands, on a connection from `open` if there is none yet.
    pub(super) async fn call(
        &self,
        open: impl FnOnce() -> Pipeline,
        commands: Batch,
    ) -> Option<Replies> {
        let replies = self.pipeline(open).call(commands).await?;
        let mut connection = self.connection();
        if connection.run_id != *replies.run_id {
            connection.pipeline = None;
            return None;
        }
        Some(replies)
    }

    fn pipeline(&self, open: impl FnOnce() -> Pipeline) -> Pipeline {
        let mut connection = self.connection();
        connection.pipeline.take_if(|it| it.is_closed());
        connection.pipeline.get_or_insert_with(open).clone()
    }

    fn connection(&self) -> MutexGuard<'_, Connection> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
