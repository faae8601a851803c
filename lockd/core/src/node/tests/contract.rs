//! Tests the guarantees for sessions on whole nodes: how long a session lives at least and at most,
//! through elections, stalls and leaders that change all the time. Where another lock service got
//! this wrong, the test's comment names it.

use super::*;

use crate::limits::EXPIRY_GRACE;
use lockd_protocol::client::{Labels, Refusal};
use lockd_protocol::limits::{TTL_MAX_MS, TTL_MIN_MS};
use lockd_protocol::planted::{Planted, plant};

/// A session is expired at most this long after its TTL.
const LATEST_MS: u64 = 1000;

/// Returns long heartbeat and election intervals, with which a day can be simulated quickly.
fn unhurried() -> Timing {
    Timing {
        heartbeat_micros: 20_000_000,
        leader_timeout_micros: 100_000_000,
        calm_micros: 0,
        ..Timing::default()
    }
}

impl Cell {
    /// Advances virtual time by `millis`, jumping from one timer to the next.
    fn pass(&mut self, millis: u64) {
        let end = self.now.plus_micros(millis * 1000);
        loop {
            self.settle();
            let live = self
                .cores
                .iter()
                .filter(|(id, _)| !self.paused.contains(id));
            let next = live.map(|(_, core)| core.next_turn()).min();
            match next.filter(|next| *next < end) {
                Some(next) => self.now = next.max(self.now.plus_micros(1)),
                None => break,
            }
        }
        self.now = end;
        self.settle();
    }

    fn open_for(&mut self, leader: NodeId, nonce: u128, ttl: Millis) -> (Client, SessionId) {
        let mut client = self.connect(leader);
        let open = ClientFrame::Open {
            nonce: Nonce(nonce),
            ttl,
            about: About::default(),
        };
        let frames = self.ask(&mut client, open);
        let session = frames.iter().find_map(|frame| match frame {
            NodeFrame::Opened { result, .. } => result.clone().ok(),
            _ => None,
        });
        (client, session.expect("a session"))
    }

    fn lives(&self, session: SessionId) -> bool {
        let mut states = self.cores.values().map(|core| &core.state);
        states.all(|state| state.session_ttl(session).is_some())
    }

    /// Whether the node that leads has ended the session.
    fn has_ended(&self, session: SessionId) -> bool {
        let leads = |core: &&Core| core.is_established();
        let mut states = self.cores.values().filter(leads).map(|core| &core.state);
        states.any(|state| state.session_ttl(session).is_none())
    }

    /// Forces a change of leader, and returns the new one.
    fn depose(&mut self, leader: NodeId) -> NodeId {
        self.paused = vec![leader];
        let next = self.elect();
        // The old leader learns of the election and becomes a follower.
        self.paused.clear();
        self.run(100);
        next
    }
}

fn keep_alive(session: SessionId, number: u64) -> ClientFrame {
    ClientFrame::KeepAlive { session, number }
}

#[test]
fn session_expires_within_a_second_after_its_ttl() {
    for ttl in [TTL_MIN_MS, 777, 2_000, 10_000, 3_600_000, TTL_MAX_MS] {
        let mut cell = Cell::with(unhurried());
        let leader = cell.elect();
        let (mut client, session) = cell.open_for(leader, 1, Millis(ttl));
        for number in 1..=3 {
            cell.pass(ttl * number / 3 - 1);
            let frames = cell.ask(&mut client, keep_alive(session, number));
            assert!(kept_alive(&frames, number), "TTL {ttl}: {frames:?}");
        }
        cell.pass(ttl + EXPIRY_GRACE.as_millis() as u64 - 1);
        assert!(cell.lives(session), "TTL {ttl}");
        cell.pass(LATEST_MS - EXPIRY_GRACE.as_millis() as u64);
        assert!(cell.has_ended(session), "TTL {ttl}");
        assert!(ended(&cell.received(&mut client), EndReason::Expired));
    }
}

#[test]
fn a_ttl_outside_of_the_range_is_refused_with_the_range() {
    let (mut cell, leader) = Cell::led();
    for (nonce, ttl) in [0, TTL_MIN_MS - 1, TTL_MAX_MS + 1, u64::MAX]
        .into_iter()
        .enumerate()
    {
        let mut client = cell.connect(leader);
        let open = ClientFrame::Open {
            nonce: Nonce(nonce as u128),
            ttl: Millis(ttl),
            about: About::default(),
        };
        let frames = cell.ask(&mut client, open);
        let refused = Err(Refusal::BadTtl {
            min_ms: TTL_MIN_MS,
            max_ms: TTL_MAX_MS,
        });
        assert!(
            frames
                .iter()
                .any(|f| matches!(f, NodeFrame::Opened { result, .. } if *result == refused)),
            "{frames:?}"
        );
    }
}

// hashicorp/consul#1162 and pull request 912, etcd-io/etcd#2660: locks were lost because no client
// could renew while a leader was elected.
#[test]
fn session_survives_an_election_within_its_lease() {
    for tenths in 1..=9 {
        let (mut cell, leader) = Cell::led();
        let (_, session) = cell.open(leader, 1);
        let before = cell.now;
        // Pause all nodes, so that the cell has no leader meanwhile.
        cell.paused = (1..=NODES).map(NodeId).collect();
        cell.run(TTL.0 * tenths / 10);
        assert!(cell.now.micros_since(before) / 1000 < TTL.client_lease().0);
        cell.paused.clear();
        let next = cell.elect();
        let mut client = cell.connect(next);
        let frames = cell.ask(&mut client, keep_alive(session, 1));
        assert!(
            kept_alive(&frames, 1),
            "{tenths} tenths of the TTL: {frames:?}"
        );
    }
}

// Chubby's rule, which Consul and etcd did not keep (hashicorp/consul#985): while there is no
// leader no session ends, however long that is.
#[test]
fn while_there_is_no_leader_no_session_ends() {
    let (mut cell, leader) = Cell::led();
    let (_, session) = cell.open(leader, 1);
    cell.run(100);
    cell.paused = vec![
        NodeId(leader.0 % NODES + 1),
        NodeId((leader.0 + 1) % NODES + 1),
    ];
    cell.run(5 * TTL.0);
    assert!(cell.lives(session));
    cell.paused.clear();
    let next = cell.elect();
    let mut client = cell.connect(next);
    assert!(kept_alive(
        &cell.ask(&mut client, keep_alive(session, 1)),
        1
    ));
}

// etcd-io/etcd#15247 and #12528: a leader that was stuck in its disk was deposed, woke up, and
// revoked every lease that had been renewed elsewhere in the meantime.
#[test]
fn deposed_stalled_leader_expires_no_session() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    let token = granted(&cell.ask(&mut client, acquire(session, 1, Wait::Try))).expect("free");
    cell.paused = vec![leader];
    let next = cell.elect();
    let mut client = cell.connect(next);
    for number in 1..=12 {
        cell.run(TTL.0 / 3);
        assert!(kept_alive(
            &cell.ask(&mut client, keep_alive(session, number)),
            number
        ));
    }
    // When the old leader resumes, all sessions have long expired by its clock.
    cell.paused.clear();
    for number in 13..=24 {
        cell.run(TTL.0 / 12);
        assert!(kept_alive(
            &cell.ask(&mut client, keep_alive(session, number)),
            number
        ));
    }
    let again = granted(&cell.ask(&mut client, acquire(session, 1, Wait::Try)));
    assert_eq!(again, Some(token));
}

// etcd-io/etcd#9395 and #20273: each new leader restarted all TTLs, so a dead holder's lock was
// never freed; #17132: the TTL checkpoints were lost with the third leader.
#[test]
fn frequent_failovers_expire_only_dead_sessions() {
    for led_for in [TTL.0 / 2, TTL.0 / 2 + 137, TTL.0 / 4] {
        let (mut cell, mut leader) = Cell::led();
        let (_, dead) = cell.open(leader, 1);
        let (mut client, live) = cell.open(leader, 2);
        let token = granted(&cell.ask(&mut client, acquire(live, 1, Wait::Try))).expect("free");
        let (died, mut number, mut led, mut gone) = (cell.now, 0, 0, None);
        for _ in 0..20 {
            leader = cell.depose(leader);
            client = cell.connect(leader);
            let began = cell.now;
            while cell.now.micros_since(began) / 1000 < led_for {
                number += 1;
                let frames = cell.ask(&mut client, keep_alive(live, number));
                assert!(kept_alive(&frames, number), "{frames:?}");
                cell.run(10);
                led += 10;
                if cell.has_ended(dead) {
                    gone = gone.or(Some((led, cell.now.micros_since(died) / 1000)));
                }
            }
        }
        let (led, gone) = gone.expect("it is expired");
        println!(
            "TTL {} ms, a leader every {led_for} ms and an election: expired after {gone} ms, \
             of which somebody led for {led} ms",
            TTL.0
        );
        assert!(gone >= TTL.0 && led <= 2 * TTL.0, "{led} of {gone} ms");
        let held = granted(&cell.ask(&mut client, acquire(live, 1, Wait::Try)));
        assert_eq!(held, Some(token));
    }
}

#[test]
fn repeated_stalls_do_not_keep_a_dead_session_alive() {
    const STALL_MS: u64 = 400;
    let mut cell = Cell::with(Timing {
        leader_timeout_micros: 2_000_000,
        ..Timing::default()
    });
    let leader = cell.elect();
    let (_, dead) = cell.open(leader, 1);
    let mut ran = 0;
    while !cell.has_ended(dead) {
        assert!(ran < 2 * TTL.0, "alive after {ran} ms without the stalls");
        cell.run(TTL.0 / 4);
        ran += TTL.0 / 4;
        cell.now = cell.now.plus_micros(STALL_MS * 1000);
    }
    assert!(ran >= TTL.0 * 3 / 4, "expired after only {ran} ms");
}

#[test]
fn short_leaderships_end_a_dead_session_with_a_long_ttl() {
    const LONG: Millis = Millis(60_000);
    let (mut cell, mut leader) = Cell::led();
    let (_, dead) = cell.open_for(leader, 1, LONG);
    let died = cell.now;
    while !cell.has_ended(dead) {
        assert!(cell.now.micros_since(died) / 1000 < 2 * LONG.0);
        leader = cell.depose(leader);
        cell.pass(4_500);
    }
    assert!(cell.now.micros_since(died) / 1000 >= LONG.0);
}

/// Lets a session fall silent, renew, and fall silent again. Returns its lifetime after the
/// renewal, and whether the log still recorded it as silent when the renewal was answered.
fn lives_after_coming_back() -> (u64, bool) {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    cell.run(TTL.0 * 7 / 8);
    let silent = |cell: &Cell, node| cell.cores[&node].state.silent_for(session);
    assert!(silent(&cell, leader).is_some_and(|spent| spent.0 > TTL.0 / 2));
    let frames = cell.ask(&mut client, keep_alive(session, 1));
    assert!(kept_alive(&frames, 1), "{frames:?}");
    let called_silent = silent(&cell, leader).is_some();
    let renewed = cell.now;
    cell.depose(leader);
    while !cell.has_ended(session) {
        cell.run(1);
    }
    (cell.now.micros_since(renewed) / 1000, called_silent)
}

#[test]
fn renewed_silent_session_has_full_ttl_after_failover() {
    let (lived, called_silent) = lives_after_coming_back();
    assert!(
        !called_silent,
        "the log says that it was heard before it is told so"
    );
    assert!(lived >= TTL.0, "{lived} ms");
}

#[test]
fn renewal_without_heard_entry_would_expire_early() {
    plant(Some(Planted::SilentRenewed));
    let (lived, called_silent) = lives_after_coming_back();
    plant(None);
    assert!(called_silent && lived < TTL.0, "{lived} ms");
}

#[test]
fn silent_session_is_not_renewed_without_a_quorum() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    cell.run(TTL.0 * 7 / 8);
    cell.send(&client, keep_alive(session, 1));
    cell.paused = (1..=NODES)
        .map(NodeId)
        .filter(|node| *node != leader)
        .collect();
    let frames = cell.received(&mut client);
    assert!(!kept_alive(&frames, 1), "{frames:?}");
}

#[test]
fn silent_sessions_last_renewal_supersedes_the_others() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    cell.run(TTL.0 * 7 / 8);
    (1..4).for_each(|number| cell.send(&client, keep_alive(session, number)));
    let frames = cell.ask(&mut client, keep_alive(session, 4));
    assert!(kept_alive(&frames, 4), "{frames:?}");
    let waiting = cell.cores[&leader]
        .clients
        .renewals_waiting(client.connection);
    assert_eq!(waiting, 0);
}

#[test]
fn renewal_at_a_new_leader_clears_noted_silence() {
    let (mut cell, leader) = Cell::led();
    let (_, session) = cell.open(leader, 1);
    cell.run(TTL.0 * 7 / 8);
    cell.paused = vec![leader];
    let next = cell.elect();
    let mut client = cell.connect(next);
    assert!(kept_alive(
        &cell.ask(&mut client, keep_alive(session, 1)),
        1
    ));
    assert_eq!(cell.cores[&next].state.silent_for(session), None);
    cell.run(TTL.0 + EXPIRY_GRACE.as_millis() as u64 - 1);
    assert!(!cell.has_ended(session));
}

// Live sessions must not cost log writes. In contrast, Hazelcast commits each heartbeat, and etcd
// checkpoints each lease.
#[test]
fn renewing_in_time_writes_nothing_into_the_log() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    let before = cell.cores[&leader].applied;
    for number in 1..=100 {
        cell.run(TTL.0 / 2);
        assert!(kept_alive(
            &cell.ask(&mut client, keep_alive(session, number)),
            number
        ));
    }
    assert_eq!(cell.cores[&leader].applied, before);
}

// Guards against the thundering herd of ZooKeeper's first lock recipe and of Consul, which wake all
// waiters for one lock.
#[test]
fn holders_death_notifies_one_of_10_000_waiters() {
    const WAITERS: u64 = 10_000;
    const CONNECTIONS: u64 = 10;
    let (mut cell, leader) = Cell::led();
    let (mut holder, held) = cell.open_for(leader, 0, Millis(TTL_MIN_MS));
    granted(&cell.ask(&mut holder, acquire(held, 1, Wait::Try))).expect("free");
    let mut clients: Vec<Client> = (0..CONNECTIONS).map(|_| cell.connect(leader)).collect();
    for n in 0..WAITERS {
        let client = &clients[(n % CONNECTIONS) as usize];
        let open = ClientFrame::Open {
            nonce: Nonce(1 + u128::from(n)),
            ttl: Millis(TTL_MAX_MS),
            about: About::default(),
        };
        cell.send(client, open);
    }
    cell.settle();
    let mut queued = 0;
    for client in &mut clients {
        let opened = cell.received(client).into_iter();
        let sessions = opened.filter_map(|frame| match frame {
            NodeFrame::Opened { result, .. } => result.ok(),
            _ => None,
        });
        for session in sessions {
            cell.send(client, acquire(session, 1, Wait::Forever));
            queued += 1;
        }
    }
    assert_eq!(queued, WAITERS);
    cell.settle();
    for client in &mut clients {
        let frames = cell.received(client);
        assert_eq!(frames.len() as u64, WAITERS / CONNECTIONS);
    }
    cell.run(TTL_MIN_MS + LATEST_MS);
    assert!(ended(&cell.received(&mut holder), EndReason::Expired));
    let told: Vec<NodeFrame> = clients
        .iter_mut()
        .flat_map(|client| cell.received(client))
        .collect();
    assert_eq!(told.len(), 1, "{} frames", told.len());
    assert!(granted(&told).is_some(), "{told:?}");
}

// etcd-io/etcd#6093: a malformed client request crashed every node.
#[test]
fn cell_survives_random_client_frames() {
    let mut seed = 1u64;
    let mut roll = |below: u64| {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % below
    };
    let (mut cell, mut leader) = Cell::led();
    let mut strangers: Vec<Client> = (0..6)
        .map(|n| cell.connect(NodeId(n % NODES + 1)))
        .collect();
    let (mut client, session) = cell.open(leader, 1);
    for round in 0..3000u64 {
        let number = |n: u64| [0, 1, 2, 3, 1024, 1 << 48, u64::MAX - 1, u64::MAX][n as usize];
        let (a, b) = (number(roll(8)), number(roll(8)));
        let (sequence, acquire) = (Sequence(a), Sequence(b));
        let operation = match roll(5) {
            0 => Operation::Close,
            1 => Operation::Cancel { acquire },
            2 => Operation::Release {
                acquire,
                token: Token(a),
            },
            3 => Operation::Downgrade {
                acquire,
                token: Token(a),
                ticket: true,
            },
            _ => Operation::Break {
                lock: LockName::new("z").expect("a name"),
                reason: "x".repeat(roll(300) as usize),
                at_once: roll(2) == 0,
            },
        };
        // Pick a random session id, other than that of the session that must survive the test.
        let of = [SessionId(0), SessionId(2), SessionId(3), SessionId(b)][roll(4) as usize];
        let of = if of == session { SessionId(0) } else { of };
        let frame = match roll(6) {
            0 => ClientFrame::Hello {
                version: a as u16,
                cell: CellId([b as u8; 16]),
            },
            1 => ClientFrame::Open {
                nonce: Nonce(u128::from(a) + 2),
                ttl: Millis(b),
                about: About {
                    description: "x".repeat(roll(300) as usize),
                    ..About::default()
                },
            },
            2 => keep_alive(of, a),
            3 => ClientFrame::Query {
                id: a,
                stale: roll(2) == 0,
                query: Query::Sessions {
                    labels: Labels::new(),
                    after: Some(SessionId(b)),
                    limit: a as u32,
                },
            },
            _ => ClientFrame::Request {
                session: of,
                sequence,
                acknowledged: Sequence(number(roll(8))),
                operation,
            },
        };
        let at = roll(6) as usize;
        cell.send(&strangers[at], frame);
        if round % 10 == 0 {
            strangers[at] = cell.connect(NodeId(roll(NODES) + 1));
        }
        if round % 500 == 499 {
            leader = cell.depose(leader);
            client = cell.connect(leader);
        }
        if round % 20 == 0 {
            cell.run(20);
            assert!(kept_alive(
                &cell.ask(&mut client, keep_alive(session, round)),
                round
            ));
        }
    }
    assert!(granted(&cell.ask(&mut client, acquire(session, 1, Wait::Try))).is_some());
}
