//! Which node to talk to, and how long to wait before trying. Connects to nothing itself.

use std::collections::BTreeMap;
use std::time::Duration;

use lockd_protocol::NodeId;

use super::backoff::Backoff;

/// Epochs that a node of the cell may lag behind. A cell that was restored is in a far later epoch
/// than the lost one.
const EPOCHS_BEHIND_MAX: u32 = 16;

/// Redirects followed in a row without being served, before they count as a failure.
const REDIRECTS_MAX: u32 = 4;

/// Most addresses that are taken from a node.
const LEARNED_MAX: usize = 16;

/// Shortest wait before a failed round over the nodes is repeated.
const RETRY_MIN: Duration = Duration::from_millis(20);

/// Longest wait before a failed round over the nodes is repeated.
const RETRY_MAX: Duration = Duration::from_millis(250);

/// How long a node is given before the next is tried beside it.
const HEAD_START: Duration = Duration::from_millis(250);

/// The same after a leader was lost. All its clients come at once then, and the others are busier
/// than they are slow to answer.
const HEAD_START_IN_CROWD: Duration = Duration::from_secs(2);

/// How often that time is doubled at most, for a leader that is far away.
const DOUBLED_MAX: u32 = 4;

/// What to try next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// How long to wait first.
    pub delay: Duration,
    /// The addresses to try, best first.
    pub addresses: Vec<String>,
    /// How long each of them is tried before the next is tried beside it.
    pub head_start: Duration,
}

/// Chooses among the nodes of a cell: the node that led last or was named in a redirect first, then
/// the others in turn.
#[derive(Debug)]
pub struct EndpointCore {
    /// Those that the client was given.
    configured: Vec<String>,
    /// All that are known, what a node said last before what was configured.
    nodes: Vec<String>,
    /// Number of the membership that they are of; 0 before any was told.
    epoch: u32,
    first: usize,
    leader: Option<String>,
    /// The leader that was named last, and how often another node has answered before it did. Then
    /// it is far away, and a near node would redirect the client there for ever.
    named: Option<String>,
    overtaken: u32,
    /// Where each node has welcomed this client. Others may know it by an address that cannot be
    /// reached from here, as behind a port that is forwarded.
    met: BTreeMap<NodeId, String>,
    /// The leader whose connection was lost. The others may not know yet that it is gone.
    dead: Option<String>,
    /// How long that one is given when its turn comes. It may be alive, and far away or busy.
    dead_head_start: Duration,
    redirects: u32,
    /// The connected node has done what only a leader does.
    serving: bool,
    wait: bool,
    backoff: Backoff,
}

impl EndpointCore {
    /// A choice among these addresses. The seed spreads clients over the nodes.
    #[must_use]
    pub fn new(nodes: Vec<String>, seed: u64) -> EndpointCore {
        let first = usize::try_from(seed % nodes.len().max(1) as u64).unwrap_or(0);
        EndpointCore {
            configured: nodes.clone(),
            nodes,
            epoch: 0,
            first,
            leader: None,
            named: None,
            overtaken: 0,
            met: BTreeMap::new(),
            dead: None,
            dead_head_start: HEAD_START,
            redirects: 0,
            serving: false,
            wait: false,
            backoff: Backoff::new(RETRY_MIN, RETRY_MAX, seed),
        }
    }

    /// What to try next.
    pub fn plan(&mut self) -> Plan {
        let delay = if std::mem::take(&mut self.wait) {
            self.backoff.next_delay()
        } else {
            Duration::ZERO
        };
        let mut addresses: Vec<String> = self.leader.iter().cloned().collect();
        let turn = self.nodes.iter().cycle().skip(self.first);
        for node in turn.take(self.nodes.len()) {
            if Some(node) != self.leader.as_ref() {
                addresses.push(node.clone());
            }
        }
        // A leader that did not answer may do so at an address whose node is not known yet.
        if self.overtaken > 0 {
            let first = usize::from(self.leader.is_some());
            let is_met = |address: &String| self.met.values().any(|met| met == address);
            addresses[first..].sort_by_key(is_met);
        }
        let overtaken = match &self.leader {
            leader if leader.is_some() && *leader == self.named => self.overtaken,
            _ => 0,
        };
        let head_start = match &self.dead {
            Some(dead) if addresses.first() == Some(dead) => {
                let longer = HEAD_START_IN_CROWD.min(self.dead_head_start * 2);
                std::mem::replace(&mut self.dead_head_start, longer)
            }
            Some(_) => HEAD_START_IN_CROWD,
            None => HEAD_START * 2u32.pow(overtaken.min(DOUBLED_MAX)),
        };
        Plan {
            delay,
            addresses,
            head_start,
        }
    }

    /// Whether a redirect to `address` only repeats what was true before that node was lost.
    #[must_use]
    pub fn is_dead(&self, address: &str) -> bool {
        self.dead.as_deref() == Some(address)
    }

    /// The client was given other addresses.
    pub fn configure(&mut self, nodes: Vec<String>) {
        let old = std::mem::replace(&mut self.configured, nodes);
        self.nodes.retain(|node| !old.contains(node));
        let learned = std::mem::take(&mut self.nodes);
        self.learned(self.epoch, learned);
    }

    /// Records the members that a node reported for `epoch`; nothing older is believed afterwards.
    /// The configured addresses stay as the last resort.
    ///
    /// `false`: the node belongs to the cell as it was before it was lost and restored.
    pub fn learned(&mut self, epoch: u32, members: impl IntoIterator<Item = String>) -> bool {
        if epoch < self.epoch {
            return self.epoch - epoch <= EPOCHS_BEHIND_MAX;
        }
        self.epoch = epoch;
        let first = self.nodes.get(self.first).cloned();
        self.nodes = members.into_iter().take(LEARNED_MAX).collect();
        for node in &self.configured {
            if !self.nodes.contains(node) {
                self.nodes.push(node.clone());
            }
        }
        let same = |node: &String| Some(node) == first.as_ref();
        self.first = self.nodes.iter().position(same).unwrap_or(0);
        true
    }

    /// Records that `node` welcomed this client at `address`.
    pub fn met(&mut self, node: NodeId, address: &str) {
        self.met.retain(|_, known| known != address);
        if self.met.len() < LEARNED_MAX {
            self.met.insert(node, address.to_owned());
        }
    }

    /// Where to reach `node`, which others know at `told`.
    #[must_use]
    pub fn find(&self, node: NodeId, told: String) -> String {
        self.met.get(&node).cloned().unwrap_or(told)
    }

    /// The node at `address` has welcomed this client.
    pub fn connected(&mut self, address: &str) {
        self.serving = false;
        if self.leader.is_some() && self.leader.as_deref() != Some(address) {
            self.overtaken = self.overtaken.saturating_add(1);
            let leader = self.leader.as_ref();
            self.met.retain(|_, known| Some(&*known) != leader);
        }
        if self.is_dead(address) {
            self.dead = None;
        }
    }

    /// Another client has found the leader at `address`.
    pub fn hinted(&mut self, address: String) {
        if !self.is_dead(&address) {
            self.leader = Some(address);
        }
    }

    /// The node at `address` did what only a leader does. Whether that was news.
    pub fn served(&mut self, address: &str) -> bool {
        self.dead = None;
        let is_news = !std::mem::replace(&mut self.serving, true);
        if self.leader.as_deref() != Some(address) {
            self.leader = Some(address.to_owned());
        }
        self.redirects = 0;
        self.wait = false;
        self.backoff.reset();
        is_news
    }

    /// The node at `from` named `leader`. Says whether it is worth following at once.
    pub fn redirected(&mut self, from: &str, leader: Option<&str>) -> bool {
        self.redirects = self.redirects.saturating_add(1);
        if leader.is_some() && leader != self.named.as_deref() {
            self.named = leader.map(str::to_owned);
            self.overtaken = 0;
        }
        match leader {
            Some(leader)
                if leader != from && !self.is_dead(leader) && self.redirects <= REDIRECTS_MAX =>
            {
                self.leader = Some(leader.to_owned());
                true
            }
            _ => {
                self.failed(from);
                self.redirects = 0;
                false
            }
        }
    }

    /// The node at `address` could not be reached, or was lost, or leads to nowhere.
    pub fn failed(&mut self, address: &str) {
        self.leader = None;
        self.wait = true;
        if let Some(at) = self.nodes.iter().position(|node| node == address) {
            self.first = (at + 1) % self.nodes.len();
        }
    }

    /// The connection to `address` was lost. If it was of use, the others are tried at once; or
    /// else a node that welcomes every client and then fails would be dialled without a pause.
    pub fn lost(&mut self, address: &str) {
        self.failed(address);
        self.met.retain(|_, known| known != address);
        self.dead = Some(address.to_owned());
        self.dead_head_start = HEAD_START;
        self.wait = !std::mem::take(&mut self.serving);
    }

    /// No node at all could be reached.
    pub fn all_failed(&mut self) {
        self.leader = None;
        self.wait = true;
    }
}

#[cfg(test)]
mod tests {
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
    fn a_redirect_is_followed_without_delay_even_to_an_address_that_was_not_configured() {
        let mut core = core();
        assert!(core.redirected("a:1", Some("d:9")));
        let plan = core.plan();
        assert_eq!(plan.delay, Duration::ZERO);
        assert_eq!(plan.addresses, ["d:9", "a:1", "b:1", "c:1"]);
    }

    #[test]
    fn a_client_with_an_old_list_learns_the_members_and_keeps_its_list_as_the_last_resort() {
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
    fn an_older_list_of_members_from_a_node_that_missed_its_removal_is_not_believed() {
        let mut core = core();
        core.learned(7, ["d:1", "e:1"].map(str::to_owned));
        let known = core.plan().addresses;
        assert!(core.learned(6, ["a:1", "x:1"].map(str::to_owned)));
        assert_eq!(core.plan().addresses, known);
        core.learned(7, ["d:1", "f:1"].map(str::to_owned));
        assert!(core.plan().addresses.contains(&"f:1".to_owned()));
    }

    #[test]
    fn a_node_of_the_cell_that_was_lost_is_told_from_one_that_lags() {
        let mut core = core();
        assert!(core.learned(4 + EPOCHS_BEHIND_MAX, ["d:1".to_owned()]));
        assert!(core.learned(4, ["a:1".to_owned()]));
        assert!(!core.learned(3, ["a:1".to_owned()]));
    }

    #[test]
    fn after_its_leader_is_lost_a_client_begins_with_the_one_that_another_client_found() {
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
    fn nodes_that_redirect_to_each_other_for_ever_are_held_off() {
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
    fn a_node_without_a_leader_makes_the_client_wait_and_try_the_next() {
        let mut core = core();
        assert!(!core.redirected("a:1", None));
        let plan = core.plan();
        assert!(plan.delay > Duration::ZERO);
        assert_eq!(plan.addresses.first().map(String::as_str), Some("b:1"));
    }

    #[test]
    fn a_leader_that_others_overtake_is_given_more_and_more_time_until_another_is_named() {
        let mut core = core();
        core.connected("a:1");
        assert_eq!(core.plan().head_start, HEAD_START);
        for times in [1, 2, 4, 8, 16, 16] {
            core.redirected("a:1", Some("c:1"));
            if core.plan().addresses[0] != "c:1" {
                // Held off, as always after so many redirects.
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
    fn a_leader_is_found_although_others_know_it_by_an_address_that_leads_nowhere_from_here() {
        let mut core = core();
        core.met(NodeId(1), "a:1");
        core.connected("a:1");
        let redirect = |core: &mut EndpointCore, from: &str| {
            let leader = core.find(NodeId(3), "inside:1".to_owned());
            core.redirected(from, Some(&leader));
            core.plan().addresses
        };
        assert_eq!(redirect(&mut core, "a:1")[0], "inside:1");
        // It does not answer, and the next one knows no better.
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
        // A node that is lost may come back somewhere else.
        core.lost("c:1");
        assert_eq!(core.find(NodeId(3), "new:1".to_owned()), "new:1");
    }

    #[test]
    fn a_redirect_to_the_leader_that_was_just_lost_is_not_followed() {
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
    fn during_a_long_election_the_lost_leader_holds_a_client_up_only_briefly_at_first() {
        let mut core = core();
        core.served("a:1");
        core.lost("a:1");
        for times in [1, 2, 4, 8, 8] {
            core.redirected("b:1", None);
            assert_eq!(core.plan().head_start, HEAD_START_IN_CROWD);
            core.redirected("c:1", None);
            let plan = core.plan();
            assert_eq!(plan.addresses[0], "a:1");
            assert_eq!(plan.head_start, HEAD_START * times);
        }
    }

    #[test]
    fn a_node_that_fails_before_it_has_served_is_not_dialled_again_without_a_pause() {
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
        assert_eq!(plan.head_start, HEAD_START_IN_CROWD);
        assert_eq!(plan.addresses, ["c:1", "a:1", "b:1"]);
    }
}
