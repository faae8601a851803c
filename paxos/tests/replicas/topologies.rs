//! A cell whose links allow a leader elects one, once and in bounded time. The tests cover every
//! set of directed links among three nodes, from every moment of the protocol (elections,
//! replication, ends of epochs, snapshots), and the topologies of Omni-Paxos among five (Ng,
//! Haridi, Carbone, EuroSys 2023, sections 2 and 7).

use std::ops::Range;

use paxos::planted::{Planted, plant};
use paxos::sim::scenario::{Moment, Outcome, Scenario};

/// The directed links among three nodes; a mask has a bit for each.
const LINKS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];

/// The most election timeouts that a connected quorum may take to get a leader that decides
/// entries. Omni-Paxos takes four if links fail both ways at once and no election is in progress.
const TIMEOUTS_MAX: u64 = 4;

/// How long the cell must keep its leader after an election, in election timeouts.
const QUIET_TIMEOUTS: u64 = 12;

/// How the cell recovered after some of its network links were cut.
struct After {
    /// The time, in election timeouts, until the final leader was established and had decided a new
    /// entry.
    timeouts: f64,
}

/// Runs the cell after a change of links. Fails if no lasting leader is elected in time.
fn settle(cell: &mut Scenario) -> Result<After, String> {
    let timeout = cell.election_timeout_micros();
    let begin = cell.now();
    let broken = |violation: paxos::sim::invariants::Violation| violation.to_string();
    let mut leader = cell.leader();
    let mut decided = cell.decided();
    let mut since = None;
    let end = begin + (TIMEOUTS_MAX + QUIET_TIMEOUTS) * timeout;
    while cell.now() < end {
        cell.run_for(timeout / 40).map_err(broken)?;
        let (now_leader, now_decided) = (cell.leader(), cell.decided());
        let stays = now_leader.is_some() && now_leader == leader;
        if !stays {
            since = None;
            decided = now_decided;
        } else if now_decided > decided && since.is_none() {
            since = Some(cell.now());
        }
        leader = now_leader;
    }
    let since = since.ok_or("nobody leads and decides")?;
    let before = cell.decided();
    let campaigns = cell.campaigns();
    cell.run_for(QUIET_TIMEOUTS * timeout).map_err(broken)?;
    if cell.leader() != leader || cell.campaigns() != campaigns || cell.decided() <= before {
        return Err("the leader does not stay, or does not decide".to_owned());
    }
    let timeouts = (since - begin) as f64 / timeout as f64;
    if timeouts > TIMEOUTS_MAX as f64 {
        return Err(format!("it took {timeouts:.2} election timeouts"));
    }
    Ok(After { timeouts })
}

/// Builds a cell of three with some log entries, and runs it until `node`, as a candidate or
/// leader, reaches the protocol step `moment`.
fn at(moment: Moment, node: usize, seed: u64, told: bool) -> Outcome<Option<Scenario>> {
    match moment {
        Moment::Stopping | Moment::StopDecided | Moment::NextEpoch => {
            at_end_of_epoch(moment, node, seed, told)
        }
        Moment::Offering | Moment::Transferring | Moment::Installing => {
            at_transfer(moment, node, seed, told)
        }
        _ => at_election(moment, node, seed, told),
    }
}

/// Builds a cell in which `node` leads and ends the epoch, and stops it at `moment`.
fn at_end_of_epoch(
    moment: Moment,
    node: usize,
    seed: u64,
    told: bool,
) -> Outcome<Option<Scenario>> {
    let mut cell = Scenario::new(3, seed, told)?;
    let timeout = cell.election_timeout_micros();
    cell.only_candidate(Some(node));
    assert!(cell.run_to_leader(node, 4 * timeout)?, "a leader");
    cell.run_for(timeout)?;
    assert!(cell.end_epoch(node)?, "it leads");
    let came = cell.run_to(moment, node, 8 * timeout)?;
    cell.only_candidate(None);
    Ok(came.then_some(cell))
}

/// Builds a cell in which `node` leads and sends a snapshot to a node that was away for too long,
/// and stops it at `moment`.
fn at_transfer(moment: Moment, node: usize, seed: u64, told: bool) -> Outcome<Option<Scenario>> {
    let mut cell = Scenario::with_short_logs(3, seed, told)?;
    let timeout = cell.election_timeout_micros();
    let away = (node + 1) % 3;
    cell.only_candidate(Some(node));
    assert!(cell.run_to_leader(node, 4 * timeout)?, "a leader");
    let links = LINKS.into_iter();
    let links = links.filter(|(from, to)| *from == away || *to == away);
    let connect = |cell: &mut Scenario, connected| {
        let links = links.clone();
        links.for_each(|(from, to)| cell.connect(from, to, connected));
    };
    connect(&mut cell, false);
    cell.run_for(4 * timeout)?;
    connect(&mut cell, true);
    let came = cell.run_to(moment, node, 8 * timeout)?;
    cell.only_candidate(None);
    Ok(came.then_some(cell))
}

/// Builds a cell in which `node` takes over from an earlier leader that has written entries, and
/// stops it at `moment`.
fn at_election(moment: Moment, node: usize, seed: u64, told: bool) -> Outcome<Option<Scenario>> {
    let mut cell = Scenario::new(3, seed, told)?;
    let timeout = cell.election_timeout_micros();
    let before = (node + 1) % 3;
    cell.only_candidate(Some(before));
    assert!(cell.run_to_leader(before, 4 * timeout)?, "a first leader");
    cell.run_for(timeout)?;
    // Cut the link from the first leader to `node`, so that `node` will have to fetch that leader's
    // last entries as a candidate.
    cell.connect(before, node, false);
    cell.run_for(timeout / 4)?;
    cell.only_candidate(Some(node));
    cell.crash(before, timeout / 8)?;
    cell.connect(before, node, true);
    let came = cell.run_to(moment, node, 8 * timeout)?;
    cell.only_candidate(None);
    Ok(came.then_some(cell))
}

fn has_connected_pair(mask: u32) -> bool {
    (0..3).any(|pair| mask >> (2 * pair) & 3 == 3)
}

/// Tests every combination of working links, starting from one step of the protocol. Returns the
/// longest recovery, in election timeouts.
fn all_masks_from(moment: Moment, seeds: Range<u64>, nodes: Range<usize>) -> f64 {
    let mut worst: f64 = 0.0;
    for seed in seeds {
        for node in nodes.clone() {
            for mask in 0..64 {
                let after = with_links(mask, moment, node, seed, false);
                match after {
                    Ok(Some(After { timeouts })) => worst = worst.max(timeouts),
                    Ok(None) => {}
                    Err(what) => {
                        let told = with_links(mask, moment, node, seed, true).err();
                        let told = told.unwrap_or_default();
                        panic!(
                            "links {mask:06b} from {moment:?} at node {node}, seed {seed}: \
                             {what}\n{told}"
                        );
                    }
                }
            }
        }
    }
    worst
}

fn with_links(
    mask: u32,
    moment: Moment,
    node: usize,
    seed: u64,
    told: bool,
) -> Result<Option<After>, String> {
    let cell = at(moment, node, seed, told).map_err(|violation| violation.to_string())?;
    let mut cell = cell.ok_or_else(|| format!("{moment:?} did not come at node {node}"))?;
    for (bit, (from, to)) in LINKS.into_iter().enumerate() {
        cell.connect(from, to, mask >> bit & 1 == 1);
    }
    if has_connected_pair(mask) {
        let after = settle(&mut cell);
        return after
            .map(Some)
            .map_err(|what| format!("{}\n{what}", cell.story().join("\n")));
    }
    // These links allow no leader, but every step still checks that no slot is decided with two
    // values.
    let timeout = cell.election_timeout_micros();
    let run = cell.run_for(4 * timeout);
    run.map_err(|violation| violation.to_string())?;
    let decided = cell.decided();
    let run = cell.run_for(4 * timeout);
    run.map_err(|violation| violation.to_string())?;
    if cell.decided() != decided {
        return Err("something was decided without a quorum".to_owned());
    }
    Ok(None)
}

macro_rules! moments {
    ($($name:ident: $moment:ident,)+) => {
        $(
            #[test]
            fn $name() {
                // Test only one node as the leader, because nodes differ in nothing but their
                // timers.
                let worst = all_masks_from(Moment::$moment, 0..1, 0..1);
                println!("{:?}: at most {worst:.2} election timeouts", Moment::$moment);
            }
        )+

        #[test]
        fn every_moment_has_a_test() {
            assert_eq!([$(Moment::$moment,)+], Moment::ALL);
        }
    };
}

moments! {
    a_connected_pair_gets_its_leader_when_links_fail_while_a_node_asks: Asked,
    a_connected_pair_gets_its_leader_when_links_fail_during_the_own_promise: Promising,
    a_connected_pair_gets_its_leader_when_links_fail_after_a_prepare: PrepareSent,
    a_connected_pair_gets_its_leader_when_links_fail_after_a_promise: PromiseDurable,
    a_connected_pair_gets_its_leader_when_links_fail_during_a_fetch: Fetching,
    a_connected_pair_gets_its_leader_when_links_fail_before_new_leader: Leads,
    a_connected_pair_gets_its_leader_when_links_fail_during_a_sync: Syncing,
    a_connected_pair_gets_its_leader_when_links_fail_after_new_leader: Established,
    a_connected_pair_gets_its_leader_when_links_fail_during_replication: Replicating,
    a_connected_pair_gets_its_leader_when_links_fail_during_a_write: Writing,
    a_connected_pair_gets_its_leader_when_links_fail_during_a_confirm: Confirming,
    a_connected_pair_gets_its_leader_when_links_fail_at_the_end_of_an_epoch: Stopping,
    a_connected_pair_gets_its_leader_when_links_fail_and_one_knows_of_the_next_epoch: StopDecided,
    a_connected_pair_gets_its_leader_when_links_fail_at_the_start_of_an_epoch: NextEpoch,
    a_connected_pair_gets_its_leader_when_links_fail_at_the_offer_of_a_snapshot: Offering,
    a_connected_pair_gets_its_leader_when_links_fail_during_a_transfer: Transferring,
    a_connected_pair_gets_its_leader_when_links_fail_while_a_snapshot_is_installed: Installing,
}

#[test]
#[ignore = "takes long: cargo test -p paxos --test replicas -- --ignored large"]
fn a_connected_pair_gets_its_leader_in_a_large_run() {
    for moment in Moment::ALL {
        let worst = all_masks_from(moment, 0..2, 0..3);
        println!("{moment:?}: at most {worst:.2} election timeouts");
    }
}

/// Builds a cell of five nodes, with `leader` as its leader.
fn five(leader: usize, seed: u64, told: bool) -> Scenario {
    let mut cell = Scenario::new(5, seed, told).expect("it starts");
    let timeout = cell.election_timeout_micros();
    cell.only_candidate(Some(leader));
    let led = cell.run_to_leader(leader, 4 * timeout);
    assert!(led.expect("no invariant is broken"), "a first leader");
    cell.only_candidate(None);
    cell.run_for(timeout).expect("no invariant is broken");
    cell
}

/// Cuts every link for which `works` is false.
fn keep(cell: &mut Scenario, works: impl Fn(usize, usize) -> bool) {
    for from in 0..5 {
        for to in (0..5).filter(|to| *to != from) {
            cell.connect(from, to, works(from, to));
        }
    }
}

/// Checks for several seeds that a cell led by node 0 settles on one of `may_lead` after `change`.
fn five_settle(change: impl Fn(&mut Scenario), may_lead: &[usize]) {
    let mut worst: f64 = 0.0;
    for seed in 0..20 {
        let mut cell = five(0, seed, false);
        change(&mut cell);
        match settle(&mut cell) {
            Ok(after) => worst = worst.max(after.timeouts),
            Err(what) => {
                let mut told = five(0, seed, true);
                change(&mut told);
                drop(settle(&mut told));
                panic!("seed {seed}: {what}\n{}", told.story().join("\n"));
            }
        }
        let (leader, _) = cell.leader().expect("it settled");
        assert!(
            may_lead.contains(&leader),
            "seed {seed}: node {leader} leads"
        );
    }
    println!("at most {worst:.2} election timeouts");
}

fn both(a: usize, b: usize) -> impl Fn(usize, usize) -> bool {
    move |from, to| (from, to) == (a, b) || (from, to) == (b, a)
}

#[test]
fn leader_without_quorum_yields_to_the_node_with_one() {
    // Omni-Paxos's "quorum loss" topology: every node reaches only node 1; the leader, node 0, is
    // alive and still heard by node 1.
    five_settle(|cell| keep(cell, |from, to| from == 1 || to == 1), &[1]);
}

#[test]
fn only_node_with_a_quorum_leads_despite_an_old_log() {
    // Omni-Paxos's "constrained election" topology: the leader is gone, and every node reaches only
    // node 1, which lacks entries.
    let change = |cell: &mut Scenario| {
        let timeout = cell.election_timeout_micros();
        cell.connect(0, 1, false);
        cell.run_for(timeout / 4).expect("no invariant is broken");
        keep(cell, |from, to| {
            from != 0 && to != 0 && (from == 1 || to == 1)
        });
    };
    five_settle(change, &[1]);
}

#[test]
fn a_chain_has_one_leader_and_keeps_it() {
    let change = |cell: &mut Scenario| keep(cell, |from, to| from.abs_diff(to) == 1);
    five_settle(change, &[1, 2, 3]);
}

/// Links nodes 0, 1 and 2 in a chain, with the leader, node 0, at one end, and attaches one more
/// node to each end.
fn chain_with_the_leader_at_its_end(cell: &mut Scenario) {
    keep(cell, |from, to| {
        let close = both(0, 1)(from, to) || both(1, 2)(from, to);
        close || both(0, 3)(from, to) || both(2, 4)(from, to)
    });
}

#[test]
fn chain_does_not_alternate_leaders() {
    // The node at the far end of the chain cannot hear the leader, but must not depose it again and
    // again.
    five_settle(chain_with_the_leader_at_its_end, &[0, 1, 2]);
}

/// Plants a bug that drops the rule that a node campaigns only if no answering peer still hears a
/// leader.
#[test]
fn campaigns_against_happy_nodes_make_a_chain_take_turns() {
    for seed in 0..5 {
        let mut cell = five(0, seed, false);
        chain_with_the_leader_at_its_end(&mut cell);
        let _planted = plant(Some(Planted::CampaignAgainstHappy));
        assert!(settle(&mut cell).is_err(), "seed {seed} settles");
    }
}

#[test]
fn cell_settles_when_links_fail_one_way() {
    // Quorum loss: only node 1 has two-way links to the others; the leader is heard by all.
    let loss = |cell: &mut Scenario| {
        keep(cell, |from, to| from == 1 || to == 1 || from == 0);
    };
    five_settle(loss, &[1]);
    // A topology in which the old leader can send to every node, but receives nothing.
    let sender = |cell: &mut Scenario| keep(cell, |_, to| to != 0);
    five_settle(sender, &[1, 2, 3, 4]);
    // A topology in which the old leader can receive messages, but cannot send any.
    let receiver = |cell: &mut Scenario| keep(cell, |from, _| from != 0);
    five_settle(receiver, &[1, 2, 3, 4]);
    // A topology in which neighbours in a chain reach each other, and messages may also skip nodes,
    // but in one direction only.
    let chain = |cell: &mut Scenario| keep(cell, |from, to| from < to || from == to + 1);
    five_settle(chain, &[0, 1, 2, 3, 4]);
}

#[test]
fn a_leader_whose_disk_is_stuck_gives_way_to_another() {
    five_settle(|cell| cell.stick_disk(0), &[1, 2, 3, 4]);
}

#[test]
fn node_with_one_way_links_changes_no_leader() {
    for outcast in 1..5 {
        for sends in [false, true] {
            let mut cell = five(0, 7, false);
            assert_eq!(campaigns_with_an_outcast(&mut cell, outcast, sends), 0);
            assert_eq!(cell.leader().map(|(leader, _)| leader), Some(0));
        }
    }
}

/// Plants a bug that drops the rule that a node campaigns only after a quorum has answered its
/// pings.
#[test]
fn unanswered_campaigns_let_a_deaf_node_disturb_all() {
    for outcast in 1..5 {
        let mut cell = five(0, 7, false);
        let _planted = plant(Some(Planted::CampaignUnanswered));
        let campaigns = campaigns_with_an_outcast(&mut cell, outcast, true);
        assert!(campaigns > QUIET_TIMEOUTS, "only {campaigns} campaigns");
    }
}

/// Counts the campaigns for leadership that begin while one node can only send, or only receive.
fn campaigns_with_an_outcast(cell: &mut Scenario, outcast: usize, sends: bool) -> u64 {
    let before = cell.campaigns();
    keep(cell, |from, to| {
        let mute = if sends { to } else { from };
        mute != outcast
    });
    let timeout = cell.election_timeout_micros();
    let run = cell.run_for(3 * QUIET_TIMEOUTS * timeout);
    run.expect("no invariant is broken");
    cell.campaigns() - before
}
