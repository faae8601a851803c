//! Which node to talk to, and how long to wait before trying. Connects to nothing itself.

use std::collections::BTreeMap;
use std::time::Duration;

use lockd_protocol::NodeId;

use super::backoff::Backoff;

/// Maximum number of epochs that a node of the cell may lag behind. A restored cell is in a far
/// later epoch than the lost one.
const EPOCHS_BEHIND_MAX: u32 = 16;

/// Redirects followed in a row without being served, before they count as a failure.
const REDIRECTS_MAX: u32 = 4;

/// Maximum number of addresses accepted from a node.
const LEARNED_MAX: usize = 16;

/// Shortest wait before a failed round over the nodes is repeated.
const RETRY_MIN: Duration = Duration::from_millis(20);

/// Longest wait before a failed round over the nodes is repeated.
const RETRY_MAX: Duration = Duration::from_millis(250);

/// How long to wait for a node before the next one is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(250);

/// The head start after a leader was lost. All its clients reconnect at once then, so a slow node
/// is probably just busy.
const HEAD_START_IN_CROWD: Duration = Duration::from_secs(2);

/// How often the head start is doubled at most, for a distant leader.
const DOUBLED_MAX: u32 = 4;

/// The next round of connection attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// How long to wait first.
    pub delay: Duration,
    /// The addresses to try, best first.
    pub addresses: Vec<String>,
    /// How long to wait for each address before the next one is tried in parallel.
    pub head_start: Duration,
}

/// Chooses among the nodes of a cell: the node that led last or was named in a redirect first, then
/// the others in turn.
#[derive(Debug)]
pub struct EndpointCore {
    /// The addresses from the client's configuration.
    configured: Vec<String>,
    /// All known addresses: the latest member list, followed by the configured ones.
    nodes: Vec<String>,
    /// The epoch of the latest member list; 0 before the first.
    epoch: u32,
    first: usize,
    leader: Option<String>,
    /// The leader named in the last redirect. `overtaken` counts how often another node answered
    /// first: the leader is then distant, and a near node would redirect the client forever.
    named: Option<String>,
    overtaken: u32,
    /// The address at which each node has welcomed this client. Other nodes may know it by an
    /// address that is unreachable from here, for example behind a forwarded port.
    met: BTreeMap<NodeId, String>,
    /// The leader whose connection was lost. The others may not know yet that it is gone.
    dead: Option<String>,
    /// The head start of the lost leader when its turn comes. It may be alive, but distant or busy.
    dead_head_start: Duration,
    redirects: u32,
    /// The connected node has sent a frame that only a leader sends.
    serving: bool,
    wait: bool,
    backoff: Backoff,
}

impl EndpointCore {
    /// Creates a chooser for these addresses. The seed spreads clients over the nodes.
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

    /// Returns the next round of connection attempts.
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
        // A leader that did not answer may be reachable at an address whose node is not known yet.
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

    /// Whether `address` is the leader that was just lost, so that a redirect to it is out of date.
    #[must_use]
    pub fn is_dead(&self, address: &str) -> bool {
        self.dead.as_deref() == Some(address)
    }

    /// Replaces the configured addresses.
    pub fn configure(&mut self, nodes: Vec<String>) {
        let old = std::mem::replace(&mut self.configured, nodes);
        self.nodes.retain(|node| !old.contains(node));
        let learned = std::mem::take(&mut self.nodes);
        self.learned(self.epoch, learned);
    }

    /// Records the members that a node reported for `epoch`; older lists are ignored afterwards.
    /// The configured addresses stay as the last resort.
    ///
    /// Returns `false` if the node belongs to the cell as it was before it was lost and restored.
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

    /// Returns the address at which to reach `node`, which other nodes know as `told`.
    #[must_use]
    pub fn find(&self, node: NodeId, told: String) -> String {
        self.met.get(&node).cloned().unwrap_or(told)
    }

    /// Records that the node at `address` has welcomed this client.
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

    /// Records that another client has found the leader at `address`.
    pub fn hinted(&mut self, address: String) {
        if !self.is_dead(&address) {
            self.leader = Some(address);
        }
    }

    /// Records that the node at `address` acted as the leader. Returns `true` the first time on a
    /// connection.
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

    /// Records a redirect from the node at `from`. Returns whether to follow it at once.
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

    /// Records that the node at `address` was unreachable, was lost, or named no usable leader.
    pub fn failed(&mut self, address: &str) {
        self.leader = None;
        self.wait = true;
        if let Some(at) = self.nodes.iter().position(|node| node == address) {
            self.first = (at + 1) % self.nodes.len();
        }
    }

    /// Records that the connection to `address` was lost. The other nodes are tried at once only if
    /// that node had served; otherwise a node that welcomes every client and then fails would be
    /// dialled in a tight loop.
    pub fn lost(&mut self, address: &str) {
        self.failed(address);
        self.met.retain(|_, known| known != address);
        self.dead = Some(address.to_owned());
        self.dead_head_start = HEAD_START;
        self.wait = !std::mem::take(&mut self.serving);
    }

    /// Records that no node could be reached.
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
        // The leader does not answer there, and the next node names the same address.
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
    fn lost_leader_gets_a_short_head_start_at_first() {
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
        assert_eq!(plan.head_start, HEAD_START_IN_CROWD);
        assert_eq!(plan.addresses, ["c:1", "a:1", "b:1"]);
    }
}
