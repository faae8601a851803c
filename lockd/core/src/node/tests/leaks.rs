//! Tests that the quotas stop a client's leak, spare the other clients, and name the identity.

use lockd_protocol::client::runs::{JobChange, LoginUse, RunResult, Schedule, Timestamp};
use lockd_protocol::client::{Quota, Value};

use super::*;
use crate::limits::{
    ACTIVITY_WINDOW, CLIENT_CONNECTIONS_MAX, IDENTITIES_EXPORTED_MAX, IDENTITY_ALLOWANCE_BYTES,
    OPERATOR_CONNECTIONS_MIN,
};
use crate::node::quota::QuotaKind;

const MIB: u64 = 1 << 20;
const METADATA: usize = 4000;
const LOG: &str = "lockd_core::node::admission";

struct Program {
    client: Client,
    session: SessionId,
    sequence: u64,
}

impl Program {
    fn start(cell: &mut Cell, leader: NodeId, role: &Role) -> Program {
        let mut client = cell.connect_as(leader, role);
        let nonce = client.connection.0.into();
        let session = cell.open_on(&mut client, nonce);
        Program {
            client,
            session,
            sequence: 0,
        }
    }

    fn send(&mut self, cell: &mut Cell, operation: Operation) {
        self.sequence += 1;
        cell.send(
            &self.client,
            request(self.session, self.sequence, operation),
        );
    }

    fn outcomes(&mut self, cell: &mut Cell) -> Vec<Outcome> {
        cell.run(5);
        let frames = cell.received(&mut self.client).into_iter();
        let outcomes = frames.filter_map(|frame| match frame {
            NodeFrame::Reply { outcome, .. } => Some(outcome),
            _ => None,
        });
        outcomes.collect()
    }

    fn ask(&mut self, cell: &mut Cell, operation: Operation) -> Outcome {
        self.send(cell, operation);
        self.outcomes(cell).pop().unwrap()
    }

    /// Asks for 2 MiB of locks before any of them is decided. Returns the number of refusals.
    fn leak(&mut self, cell: &mut Cell) -> usize {
        for _ in 0..500 {
            self.send(cell, take(&format!("{}/{}", self.session, self.sequence)));
        }
        self.outcomes(cell)
            .into_iter()
            .filter(is_over_quota)
            .count()
    }
}

fn client(name: &str) -> Role {
    Role::Client(name.to_owned())
}

fn value(bytes: usize) -> Value {
    Value::new(&vec![0; bytes]).unwrap()
}

fn take(lock: &str) -> Operation {
    Operation::Acquire(Acquire {
        metadata: value(METADATA),
        ..Acquire::one(LockName::new(lock).unwrap(), Mode::Exclusive, Wait::Forever)
    })
}

fn is_over_quota(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Refused(Refusal::Quota {
            quota: Quota::AcquisitionsPerSession { .. }
        })
    )
}

impl Cell {
    fn limit_bytes(&mut self, bytes: u64) {
        self.set_quotas(&Quotas {
            bytes_per_cell: Some(bytes),
            ..Quotas::default()
        });
    }

    fn refused_by(&self, node: NodeId, quota: QuotaKind) -> u64 {
        self.cores[&node].counts.quota_refusals[quota as usize]
    }

    fn used(&self, node: NodeId, quota: QuotaKind, identity: &str) -> f64 {
        let mut all = self.cores[&node].metrics(self.now).usage.quotas.into_iter();
        let found = all.find(|used| used.quota == quota && used.identity == identity);
        found.map_or(0.0, |used| used.ratio)
    }
}

#[test]
fn burst_fills_half_of_the_cell_and_no_more() {
    let (mut cell, leader) = Cell::led();
    cell.limit_bytes(2 * MIB);
    for round in 1..=2 {
        let mut shop = Program::start(&mut cell, leader, &client("shop"));
        let refused = shop.leak(&mut cell) as u64;
        let used = cell.used(leader, QuotaKind::BytesPerIdentity, "shop");
        assert!((0.8..=1.0).contains(&used), "{used}");
        assert_eq!(
            cell.refused_by(leader, QuotaKind::BytesPerIdentity),
            round * refused
        );
        shop.ask(&mut cell, Operation::Close);
    }
}

#[test]
fn waiters_and_sessions_count_against_the_bytes() {
    let (mut cell, leader) = Cell::led();
    cell.limit_bytes(MIB);
    let mut waits = Program::start(&mut cell, leader, &client("waits"));
    (0..200).for_each(|_| waits.send(&mut cell, take("a")));
    assert!(waits.outcomes(&mut cell).iter().any(is_over_quota));

    let mut opens = cell.connect_as(leader, &client("opens"));
    (100..2000).for_each(|nonce| cell.send(&opens, cell::open(nonce)));
    let frames = format!("{:?}", cell.received(&mut opens));
    assert!(frames.contains("SessionsPerIdentity"));
    assert!(cell.cores[&leader].state.bytes_of("opens") <= MIB / 2);
    // The retry of an admitted opening still gets its session.
    cell.open_on(&mut opens, 100);
}

#[test]
fn full_cell_admits_operators_and_small_identities() {
    let (mut cell, leader) = Cell::led();
    cell.limit_bytes(MIB);
    let mut operator = Program::start(&mut cell, leader, &Role::Operator("a".to_owned()));
    assert_eq!(operator.leak(&mut cell), 0);
    assert!(cell.used(leader, QuotaKind::BytesPerCell, "operator:a") > 1.0);

    let mut gateway = Program::start(&mut cell, leader, &client("gateway"));
    assert!(
        gateway
            .ask(&mut cell, take("era"))
            .granted_token()
            .is_some()
    );
    let refused = gateway.leak(&mut cell) as u64;
    assert_eq!(cell.refused_by(leader, QuotaKind::BytesPerCell), refused);
    assert!(cell.cores[&leader].state.bytes_of("gateway") <= IDENTITY_ALLOWANCE_BYTES);
}

#[test]
fn identity_above_its_quota_is_refused_only_growth() {
    let (mut cell, leader) = Cell::led();
    let mut shop = Program::start(&mut cell, leader, &client("shop"));
    let token = shop.ask(&mut cell, take("a")).granted_token().unwrap();
    shop.ask(&mut cell, take("a"));
    assert_eq!(shop.leak(&mut cell), 0);
    cell.limit_bytes(MIB);

    let (session, acquire) = (shop.session, Sequence(1));
    let set = |bytes| Operation::SetMetadata {
        acquire,
        token,
        expect: None,
        value: value(bytes),
    };
    assert!(is_over_quota(&shop.ask(&mut cell, take("b"))));
    assert!(is_over_quota(&shop.ask(&mut cell, set(METADATA + 1))));
    cell.send(&shop.client, request(session, 1, take("a")));
    assert_eq!(shop.outcomes(&mut cell)[0].granted_token(), Some(token));
    let renewal = ClientFrame::KeepAlive { session, number: 1 };
    assert!(kept_alive(&cell.ask(&mut shop.client, renewal), 1));
    let job = |change| Operation::Job {
        lock: LockName::new("a").unwrap(),
        change: Box::new(change),
    };
    for operation in [
        set(METADATA),
        set(1),
        job(JobChange::Start {
            token,
            schedule: Schedule::regular(Millis(60_000)),
            tick: Timestamp(0),
            host: "host".into(),
            at: Timestamp(1),
            has_login: false,
        }),
        job(JobChange::End {
            token,
            at: Timestamp(2),
            result: RunResult::Succeeded,
            login: LoginUse::NotGiven,
        }),
        Operation::Cancel {
            acquire: Sequence(2),
        },
        Operation::Downgrade {
            acquire,
            token,
            ticket: false,
        },
        Operation::Release { acquire, token },
        Operation::Close,
    ] {
        let outcome = shop.ask(&mut cell, operation);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }
}

#[test]
fn retries_and_void_requests_leave_no_bytes_reserved() {
    let (mut cell, leader) = Cell::led();
    cell.limit_bytes(MIB);
    let mut shop = Program::start(&mut cell, leader, &client("shop"));
    shop.send(&mut cell, take("a"));
    (0..200).for_each(|_| cell.send(&shop.client, request(shop.session, 1, take("a"))));
    shop.send(&mut cell, take("a"));
    shop.send(&mut cell, Operation::Close);
    shop.send(&mut cell, take("b"));
    shop.outcomes(&mut cell);
    assert_eq!(cell.refused_by(leader, QuotaKind::BytesPerIdentity), 0);
    let reserved = &cell.cores[&leader].leading.as_ref().unwrap().reservations;
    assert_eq!((reserved.total(), reserved.of_identity("shop")), (0, 0));
}

#[test]
fn default_quota_admits_a_million_locks_without_an_alert() {
    let (mut cell, leader) = Cell::led();
    let mut scale = Program::start(&mut cell, leader, &client("scale"));
    for number in 0..10 {
        let lock = LockName::new(&format!("scale/{number:08}")).unwrap();
        let acquire = Acquire::one(lock, Mode::Exclusive, Wait::Try);
        scale.ask(&mut cell, Operation::Acquire(acquire));
    }
    let used = 100_000.0 * cell.used(leader, QuotaKind::BytesPerIdentity, "scale");
    assert!((0.5..0.8).contains(&used), "{used}");
}

#[test]
fn each_quota_shows_its_usage_and_then_counts_and_logs_its_refusals() {
    let with = |change: fn(&mut Quotas)| {
        let mut quotas = Quotas::default();
        change(&mut quotas);
        quotas
    };
    for (kind, quotas) in [
        (
            QuotaKind::AcquisitionsPerSession,
            with(|it| it.acquisitions_per_session = 10),
        ),
        (
            QuotaKind::WaitersPerLock,
            with(|it| it.waiters_per_lock = 9),
        ),
        (
            QuotaKind::SessionsPerIdentity,
            with(|it| it.sessions_per_identity = 11),
        ),
        (
            QuotaKind::ConnectionsPerIdentity,
            with(|it| it.connections_per_identity = 11),
        ),
    ] {
        let (mut cell, leader) = Cell::led();
        cell.set_quotas(&quotas);
        let mut shop = Program::start(&mut cell, leader, &client("shop"));
        let mut grow = |cell: &mut Cell| {
            cell.send(&shop.client, cell::open(u128::from(shop.sequence) + 100));
            shop.ask(cell, take("a"));
            let core = cell.cores.get_mut(&leader).unwrap();
            let admitted = core.admit_connection(&client("shop"), "10.0.0.9:1".into(), true);
            if admitted.is_ok() {
                core.client_joined("shop".to_owned());
            }
        };
        (0..9).for_each(|_| grow(&mut cell));
        assert!(cell.used(leader, kind, "shop") > 0.8, "{kind:?}");
        assert_eq!(cell.refused_by(leader, kind), 0);

        let lines = log::capture(LOG, || (0..4).for_each(|_| grow(&mut cell)));
        let line = format!(
            "quota={:?} identity=\"shop\" address=\"10.0.0.9:",
            kind.name()
        );
        assert!(lines.len() == 1 && lines[0].starts_with(&line), "{lines:?}");
        assert_eq!(cell.refused_by(leader, kind), 3);
        let metrics = cell.cores[&leader].metrics(cell.now);
        assert_eq!(metrics.usage.identities[0].refusals, 3);
    }
}

#[test]
fn refusals_are_logged_once_in_a_window_for_each_identity() {
    let (mut cell, leader) = Cell::led();
    cell.set_quotas(&Quotas {
        requests_per_second: 1,
        ..Quotas::default()
    });
    for _ in 0..2 {
        let lines = log::capture(LOG, || {
            for name in ["a", "b", "a"] {
                let flood = cell.connect_as(leader, &client(name));
                (0..60).for_each(|watch| cell.send(&flood, ClientFrame::Unwatch { watch }));
                let core = cell.cores.get_mut(&leader).unwrap();
                core.client_left(flood.connection);
            }
        });
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert_eq!(cell.used(leader, QuotaKind::RequestsPerSecond, "b"), 1.0);
        cell.now = cell.now.plus_micros(ACTIVITY_WINDOW.as_micros() as u64);
        cell.settle();
    }
}

#[test]
fn metrics_name_the_largest_of_many_identities() {
    let (mut cell, leader) = Cell::led();
    for number in 0..10 * IDENTITIES_EXPORTED_MAX {
        Program::start(&mut cell, leader, &client(&format!("small-{number}")));
    }
    Program::start(&mut cell, leader, &client("with-bytes")).ask(&mut cell, take("a"));
    for _ in 0..2 {
        cell.connect_as(leader, &client("with-connections"));
    }
    let busy = cell.connect_as(leader, &client("with-requests"));
    (0..5).for_each(|watch| cell.send(&busy, ClientFrame::Unwatch { watch }));
    let named = cell.cores[&leader].metrics(cell.now).usage.identities;
    assert!(named.len() <= 5 * IDENTITIES_EXPORTED_MAX);
    let large = named.iter().filter(|it| it.identity.starts_with("with-"));
    assert_eq!(large.count(), 3, "{named:?}");
}

#[test]
fn clients_cannot_use_up_the_connections_of_operators() {
    let (mut cell, leader) = Cell::led();
    let core = cell.cores.get_mut(&leader).unwrap();
    let mut fill = |role: Role| {
        let mut connections = 0;
        while core.admit_connection(&role, String::new(), true).is_ok() {
            core.joined(&role, String::new());
            connections += 1;
        }
        connections
    };
    assert_eq!(
        fill(client("a")) + fill(client("b")),
        CLIENT_CONNECTIONS_MAX
    );
    assert_eq!(fill(client("c")), 0);
    assert_eq!(
        fill(Role::Operator("a".to_owned())),
        OPERATOR_CONNECTIONS_MIN
    );
    assert_eq!(cell.refused_by(leader, QuotaKind::ConnectionsPerNode), 2);
}
