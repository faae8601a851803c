//! The session contract on a real cell: how long silent sessions really live, and which waiters are
//! notified when the holder of a lock with ten thousand waiters dies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use lockd_protocol::client::{
    About, Acquire, ClientFrame, EndReason, NodeFrame, Operation, Outcome, Query, Wait,
};
use lockd_protocol::limits::{CLIENT_ALPN, TTL_MAX_MS};
use lockd_protocol::{LockName, Millis, Mode, Nonce, Sequence, SessionId};

use crate::nodes::Nodes;
use crate::support::{Raw, dial_with};

/// The number of sessions whose lifetimes are measured at the same time.
const MEASURED: u64 = 200;

/// Attempts at one measurement, because a stall of the machine makes renewals late.
const ATTEMPTS: usize = 5;

/// The number of sessions that wait for the same lock.
const WAITERS: u64 = 10_000;

/// The number of connections over which the waiting sessions are spread.
const CONNECTIONS: u64 = 4;

/// A running cell, and the address at which its leader serves clients.
struct Leader {
    nodes: Nodes,
    identity: PathBuf,
    address: SocketAddr,
}

impl Leader {
    fn of_a_new_cell() -> Leader {
        // Use a single node: these raw clients follow no redirect, and a busy machine makes larger
        // cells change leaders.
        let nodes = Nodes::started_with(1);
        let config = lockd::server::config::NodeConfig::load(&nodes.home(1).join("node.toml"));
        let address = config.unwrap().address().unwrap().ip().unwrap();
        let identity = nodes.layout.clients[0].parent().unwrap().to_owned();
        Leader {
            nodes,
            identity,
            address,
        }
    }

    async fn connect(&self) -> Raw {
        // Waiters send nothing, and the node closes a connection that stays idle.
        let mut transport = quinn::TransportConfig::default();
        transport.keep_alive_interval(Some(Duration::from_secs(1)));
        let connection = dial_with(&self.identity, CLIENT_ALPN, self.address, transport)
            .await
            .unwrap();
        let mut raw = Raw::open(connection).await;
        raw.hello(self.nodes.layout.cell).await;
        raw
    }
}

async fn open(raw: &mut Raw, nonce: u64, ttl: u64) {
    raw.say(&ClientFrame::Open {
        nonce: Nonce(u128::from(nonce)),
        ttl: Millis(ttl),
        about: About {
            description: "contract".to_owned(),
            ..About::default()
        },
    })
    .await;
}

async fn opened(raw: &mut Raw) -> SessionId {
    loop {
        if let NodeFrame::Opened { result, .. } = raw.hear().await.expect("the stream is open") {
            return result.unwrap();
        }
    }
}

async fn acquire(raw: &mut Raw, session: SessionId, wait: Wait) {
    let lock = LockName::new("contract").unwrap();
    raw.say(&ClientFrame::Request {
        session,
        sequence: Sequence(1),
        acknowledged: Sequence(0),
        operation: Operation::Acquire(Acquire::one(lock, Mode::Exclusive, wait)),
    })
    .await;
}

fn ms(of: Duration) -> f64 {
    of.as_secs_f64() * 1e3
}

/// Measures how long sessions with this TTL live after their only renewal was sent, and after its
/// answer.
///
/// A session is left out if its renewal came too late because the machine was busy.
async fn lives(raw: &mut Raw, nonce: u64, ttl: u64) -> Vec<(Duration, Duration)> {
    for n in 0..MEASURED {
        open(raw, nonce + n, ttl).await;
    }
    let (mut sent, mut answered) = (BTreeMap::new(), BTreeMap::new());
    let (mut ended, mut lived) = (BTreeSet::new(), Vec::new());
    while ended.len() < MEASURED as usize {
        match raw.hear().await.unwrap() {
            NodeFrame::Opened { result, .. } => {
                let (session, number) = (result.unwrap(), 1);
                sent.insert(session, Instant::now());
                raw.say(&ClientFrame::KeepAlive { session, number }).await;
            }
            NodeFrame::KeptAlive { session, .. } => {
                answered.insert(session, Instant::now());
            }
            // A renewal that arrives after its session expired causes a second `SessionEnded`,
            // perhaps only during the next measurement. Only the first one counts.
            NodeFrame::SessionEnded { session, reason }
                if sent.contains_key(&session) && ended.insert(session) =>
            {
                assert_eq!(reason, EndReason::Expired);
                if let Some(answered) = answered.get(&session) {
                    lived.push((sent[&session].elapsed(), answered.elapsed()));
                }
            }
            _ => {}
        }
    }
    lived
}

#[tokio::test]
async fn lifetime_of_a_silent_session_is_measured() {
    let leader = Leader::of_a_new_cell();
    let mut raw = leader.connect().await;
    println!("TTL ms | from sending the last renewal: least | from its answer: most | over TTL");
    let mut nonces = (1..).step_by(MEASURED as usize);
    for ttl in [500, 1_000, 3_000] {
        // Sessions with short TTLs may expire before their renewal arrives.
        let needed = if ttl < 3_000 { 1 } else { MEASURED as usize };
        let mut lived = Vec::new();
        for nonce in nonces.by_ref().take(ATTEMPTS) {
            lived = lives(&mut raw, nonce, ttl).await;
            if lived.len() >= needed {
                break;
            }
        }
        assert!(
            lived.len() >= needed,
            "{} sessions were renewed",
            lived.len()
        );
        let least = lived.iter().map(|(sent, _)| *sent).min().unwrap();
        let most = lived.iter().map(|(_, answered)| *answered).max().unwrap();
        let over = ms(most) - ttl as f64;
        println!("{ttl} | {:.1} | {:.1} | {over:.1}", ms(least), ms(most));
        // A session lives at least its TTL after the renewal was sent, because the cell counts from
        // the renewal's receipt. There is no upper bound, because the delay of the notification
        // depends on the machine's load.
        assert!(least >= Duration::from_millis(ttl), "{least:?}");
    }
}

/// Queues all waiters for the lock, and returns their connections.
async fn queue_waiters(leader: &Leader) -> Vec<Raw> {
    let mut waiters = Vec::new();
    for connection in 0..CONNECTIONS {
        let mut raw = leader.connect().await;
        let each = WAITERS / CONNECTIONS;
        for n in 0..each {
            open(&mut raw, 1 + connection * each + n, TTL_MAX_MS).await;
        }
        let mut sessions = Vec::new();
        for _ in 0..each {
            sessions.push(opened(&mut raw).await);
        }
        for session in sessions {
            acquire(&mut raw, session, Wait::Forever).await;
        }
        let mut queued = 0;
        while queued < each {
            match raw.hear().await.unwrap() {
                NodeFrame::Reply {
                    outcome: Outcome::Queued { .. },
                    ..
                } => queued += 1,
                NodeFrame::Reply { outcome, .. } => panic!("{outcome:?}"),
                _ => {}
            }
        }
        waiters.push(raw);
    }
    waiters
}

#[tokio::test]
async fn holder_death_wakes_one_of_ten_thousand_waiters() {
    let leader = Leader::of_a_new_cell();
    let mut holder = leader.connect().await;
    open(&mut holder, 0, 8_000).await;
    let dying = opened(&mut holder).await;
    acquire(&mut holder, dying, Wait::Try).await;
    let renewing = async {
        for number in 1..=u64::MAX {
            let session = dying;
            holder
                .say(&ClientFrame::KeepAlive { session, number })
                .await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let mut waiters = tokio::select! {
        waiters = queue_waiters(&leader) => waiters,
        () = renewing => unreachable!(),
    };
    // The lock's holder stops renewing its session, so that the session expires.
    loop {
        if let NodeFrame::SessionEnded { session, reason } = holder.hear().await.unwrap() {
            assert_eq!((session, reason), (dying, EndReason::Expired));
            break;
        }
    }
    let mut told = Vec::new();
    for raw in &mut waiters {
        // Any notification sent earlier arrives before the answer to this query.
        let query = Query::Lock {
            lock: LockName::new("contract").unwrap(),
            skip_holders: 0,
            skip_waiters: 0,
            limit: 1,
        };
        let stale = false;
        raw.say(&ClientFrame::Query {
            id: 1,
            query,
            stale,
        })
        .await;
        loop {
            match raw.hear().await.unwrap() {
                NodeFrame::Answer { .. } => break,
                frame => told.push(frame),
            }
        }
    }
    assert_eq!(told.len(), 1, "{} frames", told.len());
    let granted = |frame: &NodeFrame| match frame {
        NodeFrame::Reply { outcome, .. } => outcome.granted_token(),
        _ => None,
    };
    assert!(granted(&told[0]).is_some(), "{told:?}");
}
