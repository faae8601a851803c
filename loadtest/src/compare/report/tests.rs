//! Tests the verdict, the tables and the JSON of a comparison.

use super::*;
use crate::oracle::Violation;
use crate::report::page;
use crate::run::report::Generator;
use crate::run::report::tests::{late_schedule, report};
use crate::table::tests::without_padding;

fn disk() -> SyncLatency {
    SyncLatency {
        p50: 100.0,
        p99: 200.0,
        filesystem: "ext4 on /dev/vda1".to_owned(),
    }
}

/// Builds a row whose rounds have these throughputs.
fn row(peer: Peer, throughputs: &[f64]) -> Row {
    let round = |&cycles_per_s: &f64| Report {
        driver: peer.name(),
        cycles_per_s,
        ..report()
    };
    Row {
        rounds: throughputs.iter().map(round).collect(),
        ..Row::new(peer, Workload::Contended, 16)
    }
}

fn of(rows: Vec<Row>) -> Comparison {
    Comparison::new(rows, disk(), false)
}

#[test]
fn table_shows_the_round_of_median_throughput() {
    for (throughputs, median) in [
        (&[30.0, 10.0, 20.0][..], Some(2)),
        (&[30.0, 10.0], Some(1)),
        (&[7.0], Some(0)),
        (&[], None),
    ] {
        let comparison = of(vec![row(Peer::Redis, throughputs)]);
        assert_eq!(comparison.rows[0].median_round, median, "{throughputs:?}");
    }
    let text = without_padding(&of(vec![row(Peer::Redis, &[30.0, 10.0, 20.0])]));
    assert!(text.contains("redis 20 10 - 30 "), "{text}");
}

#[test]
fn unmeasured_peer_fails_only_if_chosen_by_name() {
    let missing = || Row {
        not_measured: Some("no Redis server is installed".to_owned()),
        ..row(Peer::Redis, &[])
    };
    let comparison = of(vec![row(Peer::Lockd, &[1.0]), missing()]);
    let text = comparison.to_string();
    let line = "redis  not measured: no Redis server is installed";
    assert!(text.contains(line), "{text}");
    assert!(comparison.passed() && comparison.is_complete());
    let rows = vec![row(Peer::Lockd, &[1.0]), missing()];
    assert!(!Comparison::new(rows, disk(), true).is_complete());
    let without_lockd = Row {
        not_measured: Some("the cell elected no leader".to_owned()),
        ..row(Peer::Lockd, &[])
    };
    assert!(!of(vec![without_lockd]).is_complete());
}

#[test]
fn zero_cycles_fail_only_lockd_or_a_named_peer() {
    let still = |peer| {
        let mut still = row(peer, &[0.0]);
        still.rounds[0].cycles = 0;
        still
    };
    let of_a_peer = || vec![row(Peer::Lockd, &[1.0]), still(Peer::MariadbInsert)];
    let comparison = of(of_a_peer());
    assert!(comparison.passed() && comparison.is_complete());
    let text = comparison.to_string();
    assert!(text.contains("round 1: no cycle completed"), "{text}");
    let asked_for = Comparison::new(of_a_peer(), disk(), true);
    assert!(asked_for.passed() && !asked_for.is_complete());
    assert!(!of(vec![still(Peer::LockdDefaults)]).passed());
    let of_lockd = of(vec![still(Peer::Lockd)]);
    assert!(!of_lockd.passed());
    assert!(of_lockd.to_string().contains("FAILED: no cycle completed"));
}

#[test]
fn row_warns_of_saturation_and_late_requests() {
    let mut busy = row(Peer::Redis, &[1.0, 2.0]);
    busy.rounds[1].generator = Generator::new(0.99, None);
    busy.rounds[0].open_loop = Some(late_schedule());
    let text = of(vec![busy]).to_string();
    for part in [
        "saturated in 1 of 2 rounds: the service may do more",
        "2500 requests were due, 7 began late, 1 never began",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn table_json_and_page_warn_of_rising_rounds_and_of_a_short_warmup() {
    let (rising, flat) = ([403.0, 630.0, 1424.0], [2106.0, 2009.0, 1840.0]);
    for (rates, rises, is_cut) in [(rising, true, false), (flat, false, true)] {
        let mut row = row(Peer::ZookeeperCurator, &rates);
        row.peer_version = Some("ZooKeeper 3.8.0".to_owned());
        row.jvm_warmup = Some(JvmWarmup {
            duration_s: 60.0,
            cycles_per_s: Vec::new(),
            cut_short: is_cut.then(|| "a reason".to_owned()),
        });
        let comparison = of(vec![row]);
        let json = serde_json::to_string(&comparison).unwrap();
        let page = page::html(&(&comparison).into());
        for text in [comparison.to_string(), json, page] {
            assert!(text.contains("ZooKeeper 3.8.0"), "{text}");
            assert_eq!(text.contains("the rounds rose from"), rises, "{text}");
            assert_eq!(text.contains("cut short after 60.0 s"), is_cut, "{text}");
        }
    }
}

#[test]
fn single_violation_fails_and_shows_its_history() {
    let mut violated = row(Peer::Redis, &[1.0, 2.0]);
    violated.rounds[1].violations = 3;
    violated.rounds[1].violation_details.push(Violation {
        what: "exclusion: broken".into(),
        history: vec!["an event".into()],
    });
    let comparison = of(vec![row(Peer::Lockd, &[1.0]), violated]);
    assert!(!comparison.passed());
    let text = comparison.to_string();
    assert!(text.contains("FAILED: 3 violations"), "{text}");
    let story = "redis, contended, 16 clients: exclusion: broken\n    an event";
    assert!(text.contains(story), "{text}");
    let mut refused = row(Peer::Redis, &[1.0]);
    refused.rounds[0].violations = 1;
    refused.rounds[0]
        .histories
        .refused
        .push("lock 0: no order".into());
    let text = of(vec![refused]).to_string();
    let story = "redis, contended, 16 clients, not linearizable: lock 0: no order";
    assert!(text.contains(story), "{text}");
}

#[test]
fn the_fields_of_the_json_keep_their_names() {
    let json = serde_json::to_value(of(vec![row(Peer::Redlock, &[20.0])])).unwrap();
    for (pointer, expected) in [
        ("/schema", 1.into()),
        ("/disk_sync_us/p99", 200.0.into()),
        ("/disk_sync_us/filesystem", "ext4 on /dev/vda1".into()),
        ("/left_behind", serde_json::Value::Null),
        ("/rows/0/peer", "redlock".into()),
        ("/rows/0/workload", "contended".into()),
        ("/rows/0/clients", 16.into()),
        ("/rows/0/grant_is_in", "3 of 5 memories".into()),
        ("/rows/0/tokens", false.into()),
        ("/rows/0/not_measured", serde_json::Value::Null),
        ("/rows/0/median_round", 0.into()),
        ("/rows/0/rounds/0/cycles_per_s", 20.0.into()),
    ] {
        assert_eq!(json.pointer(pointer), Some(&expected), "{pointer}");
    }
    assert!(json.pointer("/machine/cores").is_some());
}
