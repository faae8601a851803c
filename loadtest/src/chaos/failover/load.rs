//! The clients that write throughout a run. Two of them compete for each lock, through different
//! gateways and with different kinds of tickets.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::database::{LOAD_LANES, Scope};
use super::writer::{Attempts, Grant, RETRY_PAUSE, Target, Writer};

/// TTL of sessions that are not meant to expire.
pub(super) const LONG_TTL: Duration = Duration::from_secs(30);

const WRITES_PER_GRANT: usize = 3;

/// Pause after each write. It keeps the load light, and limits the precision of reported times.
const WRITE_PAUSE: Duration = Duration::from_millis(60);

/// The running background writers. Dropping this value aborts them.
pub(super) struct Load {
    clients: JoinSet<()>,
    is_stopping: watch::Sender<bool>,
}

impl Load {
    /// Starts the clients on the current `LocalSet`.
    pub(super) fn start(target: &Target, attempts: &Attempts) -> Load {
        let (mut clients, is_stopping) = (JoinSet::new(), watch::Sender::new(false));
        for lane in 0..LOAD_LANES {
            for gateway in 0..2 {
                let scope = [Scope::Session, Scope::Transaction][(lane + gateway) % 2];
                let writer = Writer::new(target, gateway, scope, attempts);
                clients.spawn_local(work(target.clone(), lane, writer, is_stopping.subscribe()));
            }
        }
        Load {
            clients,
            is_stopping,
        }
    }

    /// Waits until every write in flight has been recorded.
    pub(super) async fn stop(&mut self) {
        self.is_stopping.send_replace(true);
        while self.clients.join_next().await.is_some() {}
    }
}

async fn work(target: Target, lane: usize, mut writer: Writer, is_stopping: watch::Receiver<bool>) {
    while !*is_stopping.borrow() {
        let Ok(session) = target.session(LONG_TTL).await else {
            sleep(RETRY_PAUSE).await;
            continue;
        };
        while !*is_stopping.borrow()
            && let Ok(mut grant) = Grant::acquire(&session, lane).await
        {
            for _ in 0..WRITES_PER_GRANT {
                writer.write(&grant).await;
                sleep(WRITE_PAUSE).await;
            }
            // Sometimes write after releasing the lock, so that the late write races the next
            // holder's admission.
            let writes_late = rand::random_bool(0.5);
            if !writes_late {
                writer.close_bound_connection().await;
            }
            grant.release().await;
            if writes_late {
                sleep(rand::random_range(Duration::ZERO..WRITE_PAUSE)).await;
                writer.write(&grant).await;
                writer.close_bound_connection().await;
            }
        }
    }
}
