//! Queues the test clients' requests to open a connection or spawn a task. A client may make one
//! while the simulated cell is polling it, so nothing here waits for the cell: the request is
//! queued, and the cell's thread is woken.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Wake;
use std::thread::Thread;

use lockd_client::test_kit::{Dial, OnRequest, Pipe, Spawn};
use lockd_protocol::NodeId;
use tokio::io::DuplexStream;

/// Bytes that may be in flight in one direction of a connection.
const BYTES_UNDER_WAY: usize = 256 * 1024;

pub(crate) fn address(node: NodeId) -> String {
    format!("test-node-{}:1", node.0)
}

/// Returns the id of the node that has this address.
fn node_at(address: &str) -> Option<NodeId> {
    let number = address.strip_prefix("test-node-")?.strip_suffix(":1")?;
    number.parse().ok().map(NodeId)
}

/// A client's background task.
pub(crate) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A connection that a client has just made.
pub(crate) struct Dialled {
    pub(crate) client: u64,
    pub(crate) node: NodeId,
    pub(crate) stream: DuplexStream,
    pub(crate) packets: Arc<AtomicU64>,
}

/// The state that the test cell shares with its clients: new connections and tasks, the clients
/// that are cut off, and the nodes that are paused.
#[derive(Default)]
pub(crate) struct Desk {
    pub(crate) dialled: Vec<Dialled>,
    pub(crate) spawned: Vec<Task>,
    pub(crate) cut: BTreeSet<u64>,
    pub(crate) paused: BTreeSet<NodeId>,
    pub(crate) stopped: bool,
}

/// The shared request queue, and the signal that wakes the driver.
pub(crate) struct Wires {
    desk: Mutex<Desk>,
    pub(crate) bell: Arc<Bell>,
}

/// Wakes the driver thread when there is work.
#[derive(Default)]
pub(crate) struct Bell {
    rung: AtomicBool,
    pub(crate) driver: Mutex<Option<Thread>>,
}

impl Bell {
    pub(crate) fn ring(&self) {
        self.rung.store(true, Ordering::SeqCst);
        let driver = self.driver.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(driver) = &*driver {
            driver.unpark();
        }
    }

    /// Whether the thread that drives the test cell was signalled to wake since the last call.
    pub(crate) fn was_rung(&self) -> bool {
        self.rung.swap(false, Ordering::SeqCst)
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Bell>) {
        self.ring();
    }
}

impl Wires {
    pub(crate) fn new() -> Arc<Wires> {
        Arc::new(Wires {
            desk: Mutex::default(),
            bell: Arc::default(),
        })
    }

    pub(crate) fn desk(&self) -> MutexGuard<'_, Desk> {
        self.desk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the dial function for one client.
    pub(crate) fn dial(self: &Arc<Wires>, client: u64) -> Dial {
        let wires = Arc::clone(self);
        Arc::new(move |address| {
            let node = node_at(address)?;
            let mut desk = wires.desk();
            if desk.cut.contains(&client) || desk.paused.contains(&node) {
                return None;
            }
            let (ours, theirs) = tokio::io::duplex(BYTES_UNDER_WAY);
            let packets = Arc::new(AtomicU64::new(0));
            desk.dialled.push(Dialled {
                client,
                node,
                stream: theirs,
                packets: Arc::clone(&packets),
            });
            drop(desk);
            wires.bell.ring();
            let stream = ours;
            Some(Pipe { stream, packets })
        })
    }

    /// Returns the function that spawns background tasks.
    pub(crate) fn spawn(self: &Arc<Wires>, on_request: OnRequest) -> Spawn {
        let wires = Arc::clone(self);
        Arc::new(move |task| {
            wires.desk().spawned.push(task);
            wires.bell.ring();
            on_request.0();
        })
    }

    pub(crate) fn cut(&self, client: u64, cut: bool) {
        let clients = &mut self.desk().cut;
        match cut {
            true => clients.insert(client),
            false => clients.remove(&client),
        };
    }

    pub(crate) fn pause(&self, node: NodeId, pause: bool) {
        let nodes = &mut self.desk().paused;
        match pause {
            true => nodes.insert(node),
            false => nodes.remove(&node),
        };
    }

    /// Tells the thread that drives the test cell to exit.
    pub(crate) fn stop(&self) {
        self.desk().stopped = true;
        self.bell.ring();
    }
}
