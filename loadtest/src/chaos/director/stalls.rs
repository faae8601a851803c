//! Stalls the leader about once a second, too briefly for an election.
//!
//! A leader extends all sessions after a stall. If it extended them by too much, no session would
//! ever expire: a dead holder would keep its lock, and the pause after a restore would not end. So
//! a holder is killed meanwhile, and the stalls continue until another client has its lock.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use lockd_client::{Background, Client, Wait};
use lockd_protocol::NodeId;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Director, Fired};
use crate::chaos::freezer::is_frozen;
use crate::chaos::stage::{Stage, find_leader};
use crate::peer::Peer;
use crate::run::scene::holders::HoldersArgs;

/// The length of a leader's stall at the lowest severity. A node notices a stall of 250 ms, and its
/// followers start an election after 500 ms.
const STALL_MIN: Duration = Duration::from_millis(330);

/// Time between the end of a stall and the next one.
const BETWEEN_STALLS: Duration = Duration::from_millis(600);

/// TTL of the holder that is killed, long enough for several stalls.
const HOLDER_TTL: Duration = Duration::from_secs(3);

/// The prefix of the only lock of the holder that is killed. The lock's name is this prefix
/// followed by `/0`.
const LOCK_PREFIX: &str = "chaos/dead";

/// Timeout, after all other faults, for a restored cell to resume granting locks and for the killed
/// holder's session to expire.
const FREED_WITHIN: Duration = Duration::from_secs(45);

/// Time between two searches for the leader, and before a failed step is retried.
const RETRY: Duration = Duration::from_millis(500);

pub(super) struct Stalls {
    length: Duration,
    due: Instant,
    count: u32,
    seen: Rc<Seen>,
    /// The background tasks that record their observations in `seen`. They are aborted on drop.
    tasks: JoinSet<()>,
}

/// The observations of the background tasks that find the leader and wait for the killed holder's
/// lock.
#[derive(Default)]
struct Seen {
    leader: Cell<Option<NodeId>>,
    holder_died: Cell<bool>,
    lock_freed: Cell<bool>,
}

impl Stalls {
    pub(super) fn start(stage: &Stage, strength: u16) -> Stalls {
        let mut stalls = Stalls {
            length: STALL_MIN + Duration::from_micros(100) * u32::from(strength),
            due: Instant::now(),
            count: 0,
            seen: Rc::default(),
            tasks: JoinSet::new(),
        };
        stalls.start_check(stage);
        stalls
    }

    /// Restarts the check that a killed holder's lock is freed. In a restored cell, the check also
    /// proves that granting resumes, because the holder cannot get its lock before that.
    pub(super) fn start_check(&mut self, stage: &Stage) {
        (self.seen, self.tasks) = (Rc::default(), JoinSet::new());
        let config = stage.cell.client_config().to_owned();
        let (program, directory) = (stage.program.clone(), stage.directory.clone());
        let (tasks, seen) = (&mut self.tasks, &self.seen);
        tasks.spawn_local(follow_leader(config.clone(), Rc::clone(seen)));
        tasks.spawn_local(outlive_holder(program, directory, config, Rc::clone(seen)));
    }

    /// Stalls the leader if that is due. No other fault begins or ends meanwhile, so resuming the
    /// leader cannot cut another pause short.
    pub(super) async fn stall_if_due(&mut self, stage: &mut Stage) {
        let leader = self
            .seen
            .leader
            .get()
            .filter(|_| Instant::now() >= self.due);
        let Some(process) = leader.and_then(|leader| stage.cell.process(leader)) else {
            return;
        };
        if process.is_paused() || is_frozen(process.pid()) {
            return;
        }
        if process.pause().is_ok() {
            sleep(self.length).await;
            self.count += 1;
        }
        // Resuming fails only if the node has exited, which is detected elsewhere.
        let _ = process.resume();
        self.due = Instant::now() + BETWEEN_STALLS;
    }
}

impl Director<'_> {
    /// Continues to stall the leader until the killed holder's lock is free.
    pub(super) async fn end_stalls(&mut self) -> Fired {
        let is_freed = |director: &mut Self| {
            let stalls = director.stalls.as_ref();
            stalls.is_none_or(|stalls| stalls.seen.lock_freed.get())
        };
        let freed = self.wait_for(FREED_WITHIN, is_freed).await;
        let stalls = self
            .stalls
            .take()
            .ok_or("the leader's stalls had not begun")?;
        let (count, length) = (stalls.count, stalls.length.as_millis());
        if !freed {
            let what = match (stalls.seen.holder_died.get(), self.restore) {
                (true, _) => "a dead holder's lock was not freed",
                (false, Some(_)) => "the restored cell granted no lock",
                (false, None) => "no lock was granted",
            };
            self.broken.push(format!(
                "liveness: {what} within {} s after the other faults, while the leader stalled \
                 {count} times for {length} ms",
                FREED_WITHIN.as_secs()
            ));
        }
        match count {
            0 => Err("no running node was the leader".to_owned()),
            _ => Ok(format!("the leader stalled {count} times for {length} ms")),
        }
    }
}

async fn follow_leader(config: PathBuf, seen: Rc<Seen>) {
    loop {
        // Keep the last known leader if none is found: a stalled leader may miss the status query,
        // and still lead afterwards.
        if let Some(leader) = find_leader(&config).await {
            seen.leader.set(Some(leader));
        }
        sleep(RETRY).await;
    }
}

/// Kills a process that holds a lock, and then acquires that lock.
async fn outlive_holder(program: PathBuf, directory: PathBuf, config: PathBuf, seen: Rc<Seen>) {
    let holder = HoldersArgs {
        peer: Peer::Lockd,
        clients: 1,
        connections: 1,
        ttl: HOLDER_TTL,
        prefix: LOCK_PREFIX.to_owned(),
        first: 0,
    };
    let cell = [config.display().to_string()];
    // The process is dropped, and so killed, as soon as it holds the lock.
    while holder.start(&program, &directory, &cell).await.is_err() {
        sleep(RETRY).await;
    }
    seen.holder_died.set(true);
    while acquire(&config).await.is_none() {
        sleep(RETRY).await;
    }
    seen.lock_freed.set(true);
}

/// Waits a limited time for the killed holder's lock. Each call reads the nodes' addresses again.
async fn acquire(config: &Path) -> Option<()> {
    let builder = Client::builder().config_file(config).ok()?;
    let builder = builder.ttl(HOLDER_TTL).request_timeout(HOLDER_TTL);
    let client = builder.background(Background::CallersRuntime).connect();
    let client = client.await.ok()?;
    let lock = client.lock(format!("{LOCK_PREFIX}/0").as_str());
    let guard = lock.wait(Wait::For(2 * HOLDER_TTL)).acquire().await;
    guard.ok().map(drop)
}
