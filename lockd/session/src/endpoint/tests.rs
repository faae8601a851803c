//! Tests of how a client chooses which node to connect to.

use super::*;

fn core() -> EndpointCore {
    let nodes = ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec();
    EndpointCore::new(nodes, 0)
}

#[test]
fn every_node_is_tried_in_turn() {
    let mut core = core();
    assert_eq!(core.plan().addresses, ["a:1", "b:1", "c:1"]);
    core.failed("a:1");
    assert_eq!(core.plan().addresses, ["b:1", "c:1", "a:1"]);
}

#[test]
fn redirect_to_a_new_address_is_followed_at_once() {
    let mut core = core();
    assert!(core.redirected("a:1", Some("d:9")));
    let plan = core.plan();
    assert_eq!(plan.delay, Duration::ZERO);
    assert_eq!(plan.addresses, ["d:9", "a:1", "b:1", "c:1"]);
}

#[test]
fn learned_members_extend_the_configured_list() {
    let mut core = core();
    core.learned(1, ["c:1", "d:1", "e:1"].map(str::to_owned));
    assert_eq!(core.plan().addresses, ["a:1", "b:1", "c:1", "d:1", "e:1"]);
    core.failed("b:1");
    assert_eq!(core.plan().addresses, ["c:1", "d:1", "e:1", "a:1", "b:1"]);
    core.learned(2, ["d:1".to_owned()]);
    assert_eq!(core.plan().addresses, ["c:1", "d:1", "a:1", "b:1"]);
    core.learned(3, (0..1000).map(|n| format!("x:{n}")));
    assert_eq!(core.plan().addresses.len(), LEARNED_MAX + 3);
}

#[test]
fn older_member_list_is_ignored() {
    let mut core = core();
    core.learned(7, ["d:1", "e:1"].map(str::to_owned));
    let known = core.plan().addresses;
    assert!(core.learned(6, ["a:1", "x:1"].map(str::to_owned)));
    assert_eq!(core.plan().addresses, known);
    core.learned(7, ["d:1", "f:1"].map(str::to_owned));
    assert!(core.plan().addresses.contains(&"f:1".to_owned()));
}

#[test]
fn node_of_the_lost_cell_differs_from_a_lagging_one() {
    let mut core = core();
    assert!(core.learned(4 + EPOCHS_BEHIND_MAX, ["d:1".to_owned()]));
    assert!(core.learned(4, ["a:1".to_owned()]));
    assert!(!core.learned(3, ["a:1".to_owned()]));
}

#[test]
fn leader_found_by_another_client_is_tried_first() {
    let mut core = core();
    assert!(core.served("a:1"));
    assert!(!core.served("a:1"));
    core.lost("a:1");
    core.hinted("a:1".to_owned());
    assert_eq!(core.plan().addresses, ["b:1", "c:1", "a:1"]);
    core.hinted("c:1".to_owned());
    assert_eq!(core.plan().addresses, ["c:1", "b:1", "a:1"]);
}

#[test]
fn redirect_loop_causes_a_backoff() {
    let mut core = core();
    let mut followed = 0;
    let (mut from, mut to) = ("a:1", "b:1");
    while core.redirected(from, Some(to)) {
        followed += 1;
        (from, to) = (to, from);
    }
    assert_eq!(followed, REDIRECTS_MAX);
    assert!(core.plan().delay > Duration::ZERO);
}

#[test]
fn leaderless_node_causes_a_backoff() {
    let mut core = core();
    assert!(!core.redirected("a:1", None));
    let plan = core.plan();
    assert!(plan.delay > Duration::ZERO);
    assert_eq!(plan.addresses.first().map(String::as_str), Some("b:1"));
}

#[test]
fn distant_leader_gets_a_growing_head_start() {
    let mut core = core();
    core.connected("a:1");
    assert_eq!(core.plan().head_start, HEAD_START);
    for times in [1, 2, 4, 8, 16, 16] {
        core.redirected("a:1", Some("c:1"));
        if core.plan().addresses[0] != "c:1" {
            // The client backed off after too many redirects, so redirect it again.
            core.redirected("a:1", Some("c:1"));
        }
        assert_eq!(core.plan().head_start, HEAD_START * times);
        core.connected("a:1");
    }
    core.redirected("a:1", Some("b:1"));
    assert_eq!(
        core.plan().head_start,
        HEAD_START,
        "another one may be near"
    );
}

#[test]
fn leader_is_found_despite_an_unreachable_address() {
    let mut core = core();
    core.met(NodeId(1), "a:1");
    core.connected("a:1");
    let redirect = |core: &mut EndpointCore, from: &str| {
        let leader = core.find(NodeId(3), "inside:1".to_owned());
        core.redirected(from, Some(&leader));
        core.plan().addresses
    };
    assert_eq!(redirect(&mut core, "a:1")[0], "inside:1");
    // The leader does not answer at the address in the redirect, and the next node redirects to the
    // same address.
    core.met(NodeId(2), "b:1");
    core.connected("b:1");
    assert_eq!(
        redirect(&mut core, "b:1"),
        ["inside:1", "c:1", "a:1", "b:1"]
    );
    core.met(NodeId(3), "c:1");
    core.connected("c:1");
    core.served("c:1");
    assert_eq!(redirect(&mut core, "a:1")[0], "c:1");
    // After losing its connection to a node, the client forgets the address, because the node may
    // return at another one.
    core.lost("c:1");
    assert_eq!(core.find(NodeId(3), "new:1".to_owned()), "new:1");
}

#[test]
fn redirect_to_the_just_lost_leader_is_ignored() {
    let mut core = core();
    core.served("b:1");
    core.lost("b:1");
    core.connected("c:1");
    assert!(!core.redirected("c:1", Some("b:1")));
    let plan = core.plan();
    assert!(plan.delay > Duration::ZERO);
    assert_eq!(plan.addresses, ["a:1", "b:1", "c:1"]);
    core.connected("b:1");
    assert!(core.redirected("c:1", Some("b:1")), "it is back");
}

#[test]
fn lost_leader_gets_a_short_head_start_at_first() {
    let mut core = core();
    core.served("a:1");
    core.lost("a:1");
    for times in [1, 2, 4, 8, 8] {
        core.redirected("b:1", None);
        assert_eq!(core.plan().head_start, HEAD_START_UNDER_LOAD);
        core.redirected("c:1", None);
        let plan = core.plan();
        assert_eq!(plan.addresses[0], "a:1");
        assert_eq!(plan.head_start, HEAD_START * times);
    }
}

#[test]
fn failure_before_serving_causes_a_backoff() {
    let mut core = core();
    core.connected("a:1");
    core.lost("a:1");
    assert!(core.plan().delay > Duration::ZERO);
}

#[test]
fn the_last_leader_is_tried_first_until_it_is_lost() {
    let mut core = core();
    core.served("b:1");
    assert_eq!(core.plan().addresses, ["b:1", "a:1", "c:1"]);
    core.lost("b:1");
    let plan = core.plan();
    assert_eq!(plan.delay, Duration::ZERO);
    assert_eq!(plan.head_start, HEAD_START_UNDER_LOAD);
    assert_eq!(plan.addresses, ["c:1", "a:1", "b:1"]);
}

/// Returns the node selection state of a client that reached node 1 at the first `configured`
/// address and was redirected to node 2. No configured address is in the member list.
fn redirected_outside(configured: &[&str]) -> EndpointCore {
    let mut core = EndpointCore::new(configured.iter().map(|it| (*it).to_owned()).collect(), 0);
    core.met(NodeId(1), configured[0]);
    core.connected(configured[0]);
    core.learned(1, ["in:1", "in:2", "in:3"].map(str::to_owned));
    core.redirected(configured[0], Some("in:2"));
    core
}

#[test]
fn only_forwarded_port_relays_after_the_leaders_head_start() {
    let plan = redirected_outside(&["port:1"]).plan();
    assert_eq!(plan.addresses, ["in:2", "port:1", "in:1", "in:3"]);
    assert_eq!(plan.head_start, HEAD_START);
    assert_eq!(plan.relay_from, Some(1));
    assert_eq!(plan.entrances, ["port:1"]);
}

#[test]
fn other_forwarded_ports_are_tried_before_a_relay() {
    let mut core = redirected_outside(&["port:1", "port:2"]);
    let plan = core.plan();
    assert_eq!(plan.addresses[..3], ["in:2", "port:1", "port:2"]);
    assert_eq!(plan.relay_from, None);
    core.met(NodeId(3), "port:2");
    core.connected("port:2");
    core.redirected("port:2", Some("in:2"));
    assert_eq!(core.plan().relay_from, Some(1));
}

#[test]
fn forwarded_port_is_tried_before_members_after_a_loss() {
    let mut core = redirected_outside(&["port:1"]);
    core.connected("port:1");
    core.served("port:1");
    core.lost("port:1");
    let plan = core.plan();
    assert_eq!(plan.addresses[0], "port:1");
    assert_eq!((plan.head_start, plan.relay_from), (HEAD_START, None));
    core.connected("port:1");
    core.redirected("port:1", Some("in:2"));
    assert_eq!(core.plan().head_start, HEAD_START);
}

#[test]
fn relay_is_the_last_resort_if_members_are_reachable() {
    let mut core = core();
    core.connected("a:1");
    core.learned(1, ["a:1", "b:1", "c:1"].map(str::to_owned));
    for relay_from in [None, None, Some(1)] {
        core.redirected("a:1", Some("c:1"));
        let plan = core.plan();
        assert_eq!((plan.relay_from, plan.entrances), (relay_from, vec![]));
        core.connected("a:1");
    }
}

#[test]
fn members_precede_a_leaderless_forwarded_port() {
    let mut core = redirected_outside(&["port:1"]);
    core.redirected("port:1", None);
    let plan = core.plan();
    assert_eq!(plan.addresses, ["in:1", "in:2", "in:3", "port:1"]);
    assert_eq!(plan.entrances, ["port:1"]);
}

#[test]
fn only_a_detour_dials_a_node_whose_silent_connection_is_open() {
    let mut core = core();
    core.fell_silent("b:1", None);
    assert_eq!(core.plan().addresses, ["c:1", "a:1"]);
    assert_eq!(core.detours(), ["b:1", "c:1", "a:1"]);
    core.lost("c:1");
    core.can_relay("a:1");
    assert!(!core.redirected("a:1", Some("b:1")));
    assert_eq!(core.detours(), ["a:1", "b:1", "c:1"]);
    core.silence_ended();
    assert_eq!(core.plan().addresses, ["b:1", "c:1", "a:1"]);
}

#[test]
fn a_silent_entrance_is_dialled_again_if_it_can_lead_to_another_node() {
    for (members, first) in [(&["a:1"][..], None), (&["a:1", "b:1"], Some("balancer:1"))] {
        let mut core = EndpointCore::new(vec!["balancer:1".to_owned()], 0);
        core.connected("balancer:1");
        core.learned(1, members.iter().copied().map(str::to_owned));
        core.served("balancer:1");
        core.fell_silent("balancer:1", Some("a:1"));
        assert_eq!(core.plan().addresses.first().map(String::as_str), first);
    }
}
