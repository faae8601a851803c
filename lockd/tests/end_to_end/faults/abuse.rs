//! One client floods a real cell while another keeps working; and a certificate gives no access to
//! the sessions of another identity.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lockd::server::config::NodeConfig;
use lockd_client::{Client, GuardState, Wait};
use lockd_protocol::client::{
    About, Acquire, ClientFrame, EndReason, Labels, NodeFrame, Operation, Outcome, Query, Refusal,
};
use lockd_protocol::limits::CLIENT_ALPN;
use lockd_protocol::{
    CellId, LockName, Millis, Mode, NodeId, Nonce, Sequence, SessionId, Token, frame,
};
use tokio::time::{sleep, timeout};

use crate::nodes::Nodes;
use crate::support::{Raw, dial};

/// The number of frames that the flood sends before the well-behaved client begins its work.
const HEAD_START_FRAMES: u64 = 100_000;

/// The time after which the well-behaved client counts as starved. A flooded debug build on a busy
/// machine takes seconds for one answer, so the core's tests of fairness bound the delay instead,
/// by counting the commands and listings that come first.
const STARVED_AFTER: Duration = Duration::from_secs(300);

/// The interval of the well-behaved client's renewals.
const KEEPALIVE: Duration = Duration::from_millis(200);

/// The time after which a flooding client abandons an attempt to connect, and tries again.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn home(config: &Path) -> PathBuf {
    config.parent().unwrap().to_owned()
}

/// A flooding client and the node that it targets.
#[derive(Clone)]
struct Abuser {
    home: PathBuf,
    cell: CellId,
    address: SocketAddr,
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
}

impl Abuser {
    /// Connects to the node, and opens a session if that node is the leader.
    async fn connect(&self) -> Option<(Raw, SessionId)> {
        let connection = dial(&self.home, CLIENT_ALPN, self.address).await.ok()?;
        let mut raw = Raw::open(connection).await;
        raw.hello(self.cell).await;
        raw.say(&open(rand_nonce())).await;
        loop {
            match raw.hear().await? {
                NodeFrame::Opened { result, .. } => return Some((raw, result.ok()?)),
                NodeFrame::Redirect { .. } => return Some((raw, SessionId(1))),
                _ => {}
            }
        }
    }

    /// Sends frames without reading, and reconnects as needed, until `stop` is set.
    async fn flood(self, make: impl Fn(SessionId, u64) -> ClientFrame) {
        while !self.stop.load(Ordering::Relaxed) {
            let connected = timeout(CONNECT_TIMEOUT, self.connect()).await;
            let Ok(Some((mut raw, session))) = connected else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let mut n = 0;
            while !self.stop.load(Ordering::Relaxed) {
                let mut bytes = Vec::new();
                for _ in 0..500 {
                    n += 1;
                    frame::encode(&make(session, n), &mut bytes).unwrap();
                }
                let written = raw.send.write_all(&bytes);
                match timeout(Duration::from_secs(1), written).await {
                    Ok(Ok(())) => drop(self.sent.fetch_add(500, Ordering::Relaxed)),
                    // The node closed the connection, or stopped reading from it.
                    _ => break,
                }
            }
            raw.connection.close(0u32.into(), b"");
        }
    }
}

fn rand_nonce() -> Nonce {
    static LAST: AtomicU64 = AtomicU64::new(1);
    let last = LAST.fetch_add(1, Ordering::Relaxed);
    Nonce(u128::from(last) << 64 | u128::from(std::process::id()))
}

fn open(nonce: Nonce) -> ClientFrame {
    ClientFrame::Open {
        nonce,
        ttl: Millis(1000),
        about: About::described("x".repeat(200)),
    }
}

fn acquire(session: SessionId, n: u64, name: &str, wait: Wait) -> ClientFrame {
    let wait = match wait {
        Wait::Forever => lockd_protocol::client::Wait::Forever,
        _ => lockd_protocol::client::Wait::Try,
    };
    let acquire = Acquire::one(LockName::new(name).unwrap(), Mode::Exclusive, wait);
    ClientFrame::Request {
        session,
        sequence: Sequence(n),
        acknowledged: Sequence(n - 1),
        operation: Operation::Acquire(acquire),
    }
}

fn keep_alive(session: u64, number: u64) -> ClientFrame {
    let session = SessionId(session);
    ClientFrame::KeepAlive { session, number }
}

fn question(id: u64, limit: u32) -> ClientFrame {
    let query = match id % 2 {
        0 => Query::Sessions {
            after: None,
            labels: Labels::new(),
            limit,
        },
        _ => Query::Locks {
            prefix: String::new(),
            after: None,
            limit,
        },
    };
    let stale = id.is_multiple_of(3);
    ClientFrame::Query { id, query, stale }
}

/// Floods the nodes with every kind of request, on a thread separate from the well-behaved
/// client's.
fn abuse(abusers: Vec<Abuser>, page_items: u32) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        let floods = abusers.into_iter().map(|abuser| async move {
            let each = || abuser.clone();
            tokio::join!(
                each().flood(|session, n| acquire(session, n, "abuse", Wait::Try)),
                each().flood(|session, n| acquire(session, n, "queue", Wait::Forever)),
                each().flood(|_, _| open(rand_nonce())),
                each().flood(|session, n| keep_alive(session.0, n)),
                each().flood(|_, n| keep_alive(n % 1000, n)),
                each().flood(|_, n| question(n, page_items)),
            );
        });
        let tasks = tokio::task::LocalSet::new();
        tasks.block_on(&runtime, async {
            let floods: Vec<_> = floods.map(tokio::task::spawn_local).collect();
            for flood in floods {
                flood.await.unwrap();
            }
        });
    })
}

/// The size of a flood's listings, and the demands of the client that works beside the flood.
struct Trial {
    page_items: u32,
    ttl: Duration,
    /// The number of lock cycles and renewals that the client completes during the flood.
    cycles: u64,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_does_not_starve_another_client() {
    // With full pages, unoptimised nodes would spend most of this test on encoding them.
    let trial = Trial {
        page_items: 10,
        ttl: 2 * STARVED_AFTER,
        cycles: 2,
    };
    work_beside_a_flood(trial).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine"]
async fn flood_of_full_pages_does_not_cost_another_client_its_lease() {
    let trial = Trial {
        page_items: 1000,
        ttl: Duration::from_secs(10),
        cycles: 25,
    };
    work_beside_a_flood(trial).await;
}

async fn work_beside_a_flood(trial: Trial) {
    let nodes = Nodes::started();
    let [victim, abuser] = &nodes.layout.clients[..] else {
        panic!("two identities")
    };
    let config = NodeConfig::load(&nodes.layout.nodes[0]).unwrap();
    let (stop, sent) = (Arc::new(AtomicBool::new(false)), Arc::default());
    let client = Client::builder().config_file(victim).unwrap();
    let client = client.ttl(trial.ttl).keepalive(KEEPALIVE);
    let client = client.connect_timeout(STARVED_AFTER);
    let client = client.request_timeout(STARVED_AFTER);
    let client = client.connect().await.unwrap();
    let guard = client.lock("victim").acquire().await.unwrap();

    let members = config.member.iter();
    let abusers = members.map(|member| Abuser {
        home: home(abuser),
        cell: config.cell(),
        address: member.address.ip().unwrap(),
        stop: Arc::clone(&stop),
        sent: Arc::clone(&sent),
    });
    let flood = abuse(abusers.collect(), trial.page_items);
    let work = async {
        while sent.load(Ordering::Relaxed) < HEAD_START_FRAMES {
            sleep(POLL_INTERVAL).await;
        }
        for cycle in 0..trial.cycles {
            let deadline = guard.deadline();
            let work = client.lock(format!("work/{cycle}")).acquire().await;
            work.unwrap().release().await.unwrap();
            while guard.deadline() <= deadline {
                guard.check().unwrap();
                sleep(POLL_INTERVAL).await;
            }
        }
    };
    let served = timeout(STARVED_AFTER, Box::pin(work)).await;
    stop.store(true, Ordering::Relaxed);
    flood.join().unwrap();
    assert!(served.is_ok(), "starved by a flood of {sent:?} frames");
    guard.check().unwrap();
    assert_eq!(
        client.session_id(),
        Some(guard.session()),
        "the first session"
    );
    guard.release().await.unwrap();
    client.close().await;
}

/// Connects to the leader `id` with the given identity.
async fn at_the_leader(nodes: &Nodes, identity: &Path, id: NodeId) -> Raw {
    let config = NodeConfig::load(&nodes.layout.nodes[0]).unwrap();
    let member = config.member.iter().find(|member| member.id == id.0);
    let address = member.unwrap().address.ip().unwrap();
    let connection = dial(&home(identity), CLIENT_ALPN, address).await.unwrap();
    let mut raw = Raw::open(connection).await;
    raw.hello(config.cell()).await;
    raw
}

/// Returns the node's next frame about this session.
async fn said_of(raw: &mut Raw, session: SessionId) -> NodeFrame {
    while let Some(frame) = raw.hear().await {
        match &frame {
            NodeFrame::KeptAlive { session: of, .. }
            | NodeFrame::SessionEnded { session: of, .. }
            | NodeFrame::Reply { session: of, .. }
                if *of == session =>
            {
                return frame;
            }
            _ => {}
        }
    }
    panic!("the node hung up")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_cannot_be_used_by_another_identity() {
    // Use a single node: the raw client follows no redirect, so the leader must not change.
    let nodes = Nodes::started_with(1);
    let [owner, other] = &nodes.layout.clients[..] else {
        panic!("two identities")
    };
    let client = Client::builder().config_file(owner).unwrap();
    let client = client.ttl(Duration::from_secs(20)).connect().await.unwrap();
    let guard = client.lock("mine").acquire().await.unwrap();
    let session = guard.session();
    let leader = client.status().await.unwrap().leader.unwrap();

    let mut raw = at_the_leader(&nodes, other, leader).await;
    raw.say(&keep_alive(session.0, 9)).await;
    let reason = EndReason::OtherIdentity;
    let told = NodeFrame::SessionEnded { session, reason };
    assert_eq!(said_of(&mut raw, session).await, told);
    let (acquire, token) = (Sequence(1), guard.token());
    let all = [
        Operation::Release { acquire, token },
        Operation::Release {
            acquire,
            token: Token(1),
        },
        Operation::Cancel { acquire },
        Operation::Close,
    ];
    for operation in all {
        raw.say(&ClientFrame::Request {
            session,
            sequence: Sequence(2),
            acknowledged: Sequence(1),
            operation,
        })
        .await;
        let NodeFrame::Reply { outcome, .. } = said_of(&mut raw, session).await else {
            panic!("a request gets its reply")
        };
        let Outcome::Refused(Refusal::OtherIdentity { asks, .. }) = outcome else {
            panic!("{outcome:?}")
        };
        assert_eq!(asks, "gateway");
    }
    let detail = client.who("mine").await.unwrap().unwrap();
    assert_eq!(detail.holders[0].session, session);
    assert_eq!(detail.holders[0].identity, "client");
    assert_eq!(guard.state(), GuardState::Held);
    guard.release().await.unwrap();
    client.close().await;
}
