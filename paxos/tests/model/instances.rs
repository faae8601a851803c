//! The list of cell configurations and bounds that the model checker explores.

use paxos::{Membership, NodeId, Planted, Quorums};

use crate::faults::Fault;
use crate::instance::Instance;

/// Parses an instance from its parameters: ballots by owner, slots, crashes, confirms, heartbeats,
/// letters, and for a change of the membership the second one. Ballots of the second epoch follow a
/// `-`. The letters: `i` instant disks, `s` all but node 1's, `q` quiet, `g` greetings, `1` one
/// entry for each message, `f` four nodes of which three prepare and two accept, `r` the reduced
/// search. Each `a` allows an unprompted request for decided entries, and each `n` a snapshot.
pub(crate) fn parse(spec: &str) -> Option<Instance> {
    let name: &'static str = spec.to_owned().leak();
    let mut parts = name.split('/');
    let nodes = |digits: &str| {
        digits
            .chars()
            .map(|digit| digit.to_digit(10).map(u64::from))
            .collect()
    };
    let ballots = parts
        .next()?
        .split('-')
        .map(nodes)
        .collect::<Option<Vec<Vec<u64>>>>()?;
    let mut figure = || parts.next()?.parse::<u8>().ok();
    let (slots, crashes, confirms, heartbeats) = (figure()?, figure()?, figure()?, figure()?);
    let letters = parts.next().unwrap_or_default();
    let first = match letters.contains('f') {
        true => membership(&[1, 2, 3, 4], true),
        false => membership(&[1, 2, 3], false),
    };
    let next = parts.next().map(nodes).map(|next| Membership {
        epoch: first.epoch.next(),
        ..membership(&next.unwrap_or_default(), false)
    });
    let count = |letter| u8::try_from(letters.matches(letter).count()).ok();
    Some(Instance {
        slots: slots.into(),
        next,
        asks: count('a')?,
        snapshots: count('n')?,
        crashes,
        confirms,
        heartbeats,
        one_entry_per_message: letters.contains('1'),
        instant_disks: letters.contains(['i', 's']),
        first_disk_slow: letters.contains('s'),
        quiet: letters.contains('q'),
        greetings: letters.contains('g'),
        reduced: letters.contains('r'),
        ..Instance::new(name, first, ballots)
    })
}

fn membership(members: &[u64], flexible: bool) -> Membership {
    let members = members.iter().copied().map(NodeId);
    let mut membership = Membership::first(members).expect("they are members");
    if flexible {
        membership.quorums = Quorums {
            prepare: 3,
            accept: 2,
        };
    }
    membership
}

fn all(specs: &[&str]) -> Vec<Instance> {
    let instance = |spec: &&str| parse(spec).expect("the figures are as they should be");
    specs.iter().map(instance).collect()
}

/// Returns the model instances without a change of membership that every test run checks.
pub(crate) fn one_membership() -> Vec<Instance> {
    all(&[
        "12/2/1/0/0/q",
        "12/1/0/1/0/iq",
        "12/2/1/0/0/giq",
        "12/3/1/0/0/iq",
        "12/3/0/0/0/iq1",
        "11/2/1/0/0/q",
        "121/3/0/0/0/iq",
        "112/3/0/0/0/iq",
        "122/3/0/0/0/iq",
        "123/1/0/0/0/giq",
        "123/2/0/0/0/q",
        "121/1/0/0/0/iq1a",
        "12/1/0/0/0/iqan",
    ])
}

/// Returns the model instances with one change of membership that every test run checks.
pub(crate) fn two_memberships() -> Vec<Instance> {
    all(&[
        "12-12/1/0/1/0/iq/12",
        "12-23/2/1/0/0/iq/23",
        "12-2/1/2/0/0/iq/23",
        "1-2/1/0/1/0/sq/23",
        "1-14/1/1/0/0/iqaa/124",
        "12-2/1/0/0/0/iqf/234",
        "1-24/1/0/0/0/iqfaa/235",
    ])
}

/// Returns the large model instances, which only long runs check, with the reduced search.
pub(crate) fn large() -> Vec<Instance> {
    all(&[
        "12/1/0/0/0",
        "12/1/0/1/0/q",
        "12/1/1/0/0/gq",
        "12/2/1/1/0/iq",
        "123/3/1/0/0/iq",
        "12-23/1/1/0/0/q/23",
        "12/2/0/0/0",
        "12/3/0/0/0/q",
        "12/1/0/1/0",
        "12/3/0/0/0/giq",
        "121/2/1/0/0/q",
        "123/4/0/0/0/iq",
        "121/2/0/0/0/iq1aa",
        "121/2/0/0/0/iqan",
        "12-14/1/0/0/0/iqaa/124",
        "12-24/1/0/0/0/iqaa/234",
        "1-4/1/0/0/0/iqaaaa/145",
    ])
    .into_iter()
    .map(Instance::reduced)
    .collect()
}

fn find(planted: Planted, spec: &str, fault: Fault) -> (Instance, Fault) {
    let instance = Instance {
        planted: Some(planted),
        // The planted reuse of a ballot needs two different commands; with one, the reused ballot
        // could only propose the same value again.
        values: 1 + u8::from(planted == Planted::BallotReused),
        outcomes_only: fault.is_outcome(),
        ..parse(spec).expect("the figures are as they should be")
    };
    (instance, fault)
}

/// Returns the planted bugs that the model checker finds only in long runs. The simulator finds the
/// first of them in every run.
pub(crate) fn found_late() -> Vec<(Instance, Fault)> {
    let (values, confirm) = (Fault::TwoValues, Fault::StaleConfirm);
    vec![
        find(Planted::AcceptWithoutPromise, "121/1/1/0/0/q", values),
        // Two of four nodes have accepted the entry that ends the epoch, while another still
        // acknowledges leadership checks.
        find(Planted::AskedAfterStop, "1-2/1/0/2/0/sqf/2", confirm),
    ]
}

/// Returns, for each planted bug, a model instance that finds it and the expected violation.
pub(crate) fn found() -> Vec<(Instance, Fault)> {
    vec![
        find(Planted::PromiseNotSynced, "12/1/1/0/0/q", Fault::TwoValues),
        find(Planted::AckOfOlderBallot, "11/1/1/0/0/q", Fault::NotDurable),
        find(
            Planted::EchoOfOlderBallot,
            "112/1/0/2/0/iq",
            Fault::StaleConfirm,
        ),
        find(Planted::AckNotSynced, "12/1/1/0/0/q", Fault::TwoValues),
        find(Planted::LongestLog, "123/3/0/0/0/iq", Fault::TwoValues),
        find(
            Planted::ConfirmBeforeNewLeader,
            "12/1/0/1/0/iq",
            Fault::StaleConfirm,
        ),
        // Expect only the durability violation: the lost entry would show two ballots later, which
        // is too deep to search with three messages for each entry.
        find(
            Planted::PartialFirstAccept,
            "12/2/1/0/0/iq1",
            Fault::NotDurable,
        ),
        find(Planted::BallotReused, "1/2/1/0/2/sq", Fault::TwoValues),
        find(
            Planted::AcceptQuorumTooSmall,
            "12/1/0/0/0/iq",
            Fault::NotDurable,
        ),
        find(
            Planted::PrepareQuorumTooSmall,
            "12/1/0/0/0/giq",
            Fault::TwoValues,
        ),
        find(Planted::MessagesCounted, "12/1/0/0/0/iqf", Fault::TwoValues),
        find(Planted::DecidedUnmatched, "12/2/0/1/0/iq", Fault::TwoValues),
        find(
            Planted::BallotApart,
            "12/2/1/0/0/iq",
            Fault::AcceptanceNotDurable,
        ),
        find(
            Planted::MembershipForgotten,
            "1-2/1/1/0/0/iq/23",
            Fault::Panicked,
        ),
        find(
            Planted::ContradictedGoesOn,
            "121/1/0/0/0/iq1a",
            Fault::LeaderTruncated,
        ),
        find(Planted::OldEchoes, "12/1/0/2/0/iq", Fault::StaleConfirm),
        find(
            Planted::ConfirmAfterStop,
            "1-2/1/0/2/0/sq/2",
            Fault::StaleConfirm,
        ),
        find(
            Planted::ProposalAfterStop,
            "12-2/3/0/0/0/iq/23",
            Fault::NotDurable,
        ),
        find(
            Planted::EpochOnUndecidedStop,
            "13-2/1/1/0/0/sq/2",
            Fault::TwoValues,
        ),
    ]
}

/// Returns model instances that each drop a redundant rule, to show that the protocol is still
/// safe.
pub(crate) fn second_lines() -> Vec<Instance> {
    let holds = |planted, spec: &str| Instance {
        planted: Some(planted),
        ..parse(spec).expect("the figures are as they should be")
    };
    vec![
        holds(Planted::AskedAfterStop, "1-2/1/0/2/0/sq/2"),
        holds(Planted::EchoAfterStop, "1-2/1/0/2/0/sq/2"),
        holds(Planted::EpochNotDurable, "12-2/1/1/0/0/q/23"),
    ]
}
