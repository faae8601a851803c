//! Chooses which node a client connects to, and how long it waits before trying. Opens no
//! connection itself.

use std::collections::BTreeMap;
use std::time::Duration;

use lockd_protocol::NodeId;

use super::backoff::Backoff;

/// Maximum number of membership epochs that a node may lag behind and still count as part of the
/// cell. A restored cell is in a far later epoch than the lost one.
const EPOCHS_BEHIND_MAX: u32 = 16;

/// The number of redirects in a row that a client follows without being served, before they count
/// as a failure.
const REDIRECTS_MAX: u32 = 4;

/// Maximum number of member addresses that a client accepts from a node.
const LEARNED_MAX: usize = 16;

/// The shortest wait before a client tries all nodes again, after none could be used.
const RETRY_MIN: Duration = Duration::from_millis(20);

/// The longest wait before a client tries all nodes again, after none could be used.
const RETRY_MAX: Duration = Duration::from_millis(250);

/// How long to wait for a node before the next one is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(250);

/// How long to wait for a node before trying the next in parallel, after a leader was lost. All its
/// clients reconnect at once then, so a slow node is probably just busy.
const HEAD_START_UNDER_LOAD: Duration = Duration::from_secs(2);

/// The maximum number of times that the wait for a distant leader is doubled before other nodes are
/// tried in parallel.
const DOUBLED_MAX: u32 = 4;

/// The client allows a follower to relay to the leader once other nodes have answered before the
/// leader this many times.
const OVERTAKEN_BEFORE_RELAY: u32 = 2;

/// The plan for a client's next series of connection attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// How long to wait before the first connection attempt.
    pub delay: Duration,
    /// The node addresses to try, best first.
    pub addresses: Vec<String>,
    /// How long to wait for each address before the next one is tried in parallel.
    pub head_start: Duration,
    /// The index of the first address at which a follower may relay the connection to the leader.
    pub relay_from: Option<usize>,
    /// Addresses, such as a load balancer's, to redial repeatedly during these connection attempts,
    /// because the other addresses are probably unreachable from this client and would only time
    /// out.
    pub entrances: Vec<String>,
}

impl Plan {
    /// Builds a connection plan that starts without delay, tries each address once in order, and
    /// allows no relay.
    #[must_use]
    pub fn in_order(addresses: Vec<String>, head_start: Duration) -> Plan {
        Plan {
            delay: Duration::ZERO,
            addresses,
            head_start,
            relay_from: None,
            entrances: Vec::new(),
        }
    }
}

/// Whether this client can reach the nodes at the addresses in the cell's member list.
#[derive(Debug, PartialEq, Eq)]
enum Reachability {
    /// The client has not yet connected to any node, so it does not know whether the members'
    /// addresses are reachable.
    Unknown,
    /// The client last connected at this address, and never at an address from the cell's member
    /// list. It may be behind a forwarded port or a load balancer.
    Outside(String),
    /// The client has connected at an address from the cell's member list, so it can reach nodes
    /// directly.
    Inside,
}

/// Chooses among the nodes of a cell: the node that led last or was named in a redirect first, then
/// the others in turn.
#[derive(Debug)]
pub struct EndpointCore {
    /// The addresses from the client's configuration.
    configured: Vec<String>,
    /// All known addresses: the latest member list, followed by the configured ones.
    nodes: Vec<String>,
    /// The membership epoch of the latest member list that a node reported; 0 before the first.
    epoch: u32,
    /// The node addresses in the latest member list that the client received.
    members: Vec<String>,
    reachability: Reachability,
    first: usize,
    leader: Option<String>,
    /// The leader named in the last redirect. `overtaken` counts how often another node answered
    /// first: the leader is then distant, and a near node would redirect the client forever.
    named: Option<String>,
    overtaken: u32,
    /// The address at which this client has reached each node. Other nodes may know that node by an
    /// address that is unreachable from here, for example behind a forwarded port.
    met: BTreeMap<NodeId, String>,
    /// The address of the leader whose connection was lost. The other nodes may not know yet that
    /// it is gone.
    dead: Option<String>,
    /// How long to wait for the lost leader, when it is tried again, before the next node is tried
    /// in parallel. It may be alive, but distant or busy.
    dead_head_start: Duration,
    /// The addresses of the node to which a silent connection is open. Only detours dial them.
    silent: Vec<String>,
    /// The address of the follower that last named a leader.
    relay: Option<String>,
    redirects: u32,
    /// Whether the node that the client last contacted neither served it nor named a usable leader.
    was_unserved: bool,
    /// True once the connected node has sent a frame that only a leader sends.
    serving: bool,
    wait: bool,
    backoff: Backoff,
}

impl EndpointCore {
    /// Creates the state that chooses among these node addresses. The seed spreads clients over the
    /// nodes.
    #[must_use]
    pub fn new(nodes: Vec<String>, seed: u64) -> EndpointCore {
        let first = usize::try_from(seed % nodes.len().max(1) as u64).unwrap_or(0);
        EndpointCore {
            configured: nodes.clone(),
            nodes,
            epoch: 0,
            members: Vec::new(),
            reachability: Reachability::Unknown,
            first,
            leader: None,
            named: None,
            overtaken: 0,
            met: BTreeMap::new(),
            dead: None,
            dead_head_start: HEAD_START,
            silent: Vec::new(),
            relay: None,
            redirects: 0,
            was_unserved: false,
            serving: false,
            wait: false,
            backoff: Backoff::new(RETRY_MIN, RETRY_MAX, seed),
        }
    }

    /// Returns the plan for the next connection attempts: a delay, and the addresses in order.
    pub fn plan(&mut self) -> Plan {
        let delay = if std::mem::take(&mut self.wait) {
            self.backoff.next_delay()
        } else {
            Duration::ZERO
        };
        let mut addresses: Vec<String> = self.leader.iter().cloned().collect();
        let turn = self.nodes.iter().cycle().skip(self.first);
        for node in turn.take(self.nodes.len()) {
            if Some(node) != self.leader.as_ref() && !self.is_silent(node) {
                addresses.push(node.clone());
            }
        }
        // Prefer addresses at which no node has been identified yet: a leader that did not answer
        // may be reachable at one of them.
        let others = &mut addresses[usize::from(self.leader.is_some())..];
        if self.overtaken > 0 {
            others.sort_by_key(|address| self.is_met(address));
        }
        let mut entrances = self.entrances().to_vec();
        entrances.retain(|address| !self.is_silent(address));
        // Try the configured addresses first, unless the last attempt found no leader: the node
        // behind them may be partitioned, so the members' own addresses get a turn.
        if !std::mem::take(&mut self.was_unserved) {
            others.sort_by_key(|address| !entrances.contains(address));
        }
        let is_redirected = self.leader.is_some() && self.leader == self.named;
        let overtaken = if is_redirected { self.overtaken } else { 0 };
        // Whether no configured address remains that might lead directly to the leader.
        let is_exhausted = match &entrances[..] {
            [] => false,
            [_] => true,
            all => all.iter().all(|address| self.is_met(address)),
        };
        let relays = is_redirected && (is_exhausted || overtaken >= OVERTAKEN_BEFORE_RELAY);
        let head_start = match &self.dead {
            Some(dead) if addresses.first() == Some(dead) => {
                let longer = HEAD_START_UNDER_LOAD.min(self.dead_head_start * 2);
                std::mem::replace(&mut self.dead_head_start, longer)
            }
            Some(_) => HEAD_START_UNDER_LOAD,
            None => HEAD_START * 2u32.pow(overtaken.min(DOUBLED_MAX)),
        };
        Plan {
            delay,
            addresses,
            head_start,
            relay_from: relays.then_some(1),
            entrances,
        }
    }

    /// Returns the configured addresses, if the members' own are probably unreachable.
    fn entrances(&self) -> &[String] {
        match self.reachability {
            Reachability::Outside(_) if !self.members.is_empty() => &self.configured,
            _ => &[],
        }
    }

    /// Returns the addresses for [`Detours`](crate::Detours), best first. If a follower has
    /// answered, the route to the leader is probably cut. Otherwise UDP may be dropped, and the
    /// lost leader comes first.
    #[must_use]
    pub fn detours(&self) -> Vec<String> {
        let mut addresses = self.nodes.clone();
        addresses.rotate_left(self.first);
        let best = self.relay.as_ref().or(self.dead.as_ref());
        addresses.sort_by_key(|it| (Some(it) != best, !self.entrances().contains(it)));
        addresses
    }

    /// Records that the follower at `address` knows a leader.
    pub fn can_relay(&mut self, address: &str) {
        self.relay = Some(address.to_owned());
    }

    /// Records that the connection to `address` is silent, but stays open. `member` is that node's
    /// address in the member list.
    pub fn fell_silent(&mut self, address: &str, member: Option<&str>) {
        self.lost(address);
        // The only entrance may be a load balancer, and lead to another node next time.
        if self.entrances() != [address] || self.members.len() == 1 {
            self.silent = member
                .into_iter()
                .chain([address])
                .map(str::to_owned)
                .collect();
        }
    }

    /// Records that the silent connection has answered or has been closed.
    pub fn silence_ended(&mut self) {
        self.silent.clear();
    }

    /// Whether a silent connection to the node at `address` is still open.
    #[must_use]
    pub fn is_silent(&self, address: &str) -> bool {
        self.silent.iter().any(|silent| silent == address)
    }

    fn is_met(&self, address: &str) -> bool {
        self.met.values().any(|met| met == address)
    }

    /// Records that the client can reach nodes directly if the address at which it last connected
    /// is in the member list.
    fn update_reachability(&mut self) {
        if let Reachability::Outside(address) = &self.reachability
            && self.members.contains(address)
        {
            self.reachability = Reachability::Inside;
        }
    }

    /// Whether `address` is the leader that was just lost, so that a redirect to it is out of date.
    #[must_use]
    pub fn is_dead(&self, address: &str) -> bool {
        self.dead.as_deref() == Some(address) || self.is_silent(address)
    }

    /// Returns all known addresses: the members', and the configured ones.
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        &self.nodes
    }

    /// Replaces the node addresses that come from the client's configuration.
    pub fn configure(&mut self, nodes: Vec<String>) {
        self.configured = nodes;
        self.learned(self.epoch, self.members.clone());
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
        self.members = members.into_iter().take(LEARNED_MAX).collect();
        self.update_reachability();
        self.nodes.clone_from(&self.members);
        for node in &self.configured {
            if !self.nodes.contains(node) {
                self.nodes.push(node.clone());
            }
        }
        let same = |node: &String| Some(node) == first.as_ref();
        self.first = self.nodes.iter().position(same).unwrap_or(0);
        true
    }

    /// Records that this client has reached `node` at `address`.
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

    /// Records that the node at `address` has accepted this client's connection.
    pub fn connected(&mut self, address: &str) {
        self.serving = false;
        if self.reachability != Reachability::Inside {
            self.reachability = Reachability::Outside(address.to_owned());
            self.update_reachability();
        }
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
        (self.dead, self.relay) = (None, None);
        let is_news = !std::mem::replace(&mut self.serving, true);
        if self.leader.as_deref() != Some(address) {
            self.leader = Some(address.to_owned());
        }
        // The leader was reached at an address other than the one in the redirect, so waiting
        // longer for the redirect's address would not help.
        if is_news && self.named.as_deref() != Some(address) {
            self.overtaken = 0;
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
                self.was_unserved = true;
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
    /// that node had acted as the leader; otherwise a node that accepts every client and then fails
    /// would be dialled in a tight loop.
    pub fn lost(&mut self, address: &str) {
        self.failed(address);
        self.met.retain(|_, known| known != address);
        self.dead = Some(address.to_owned());
        self.relay.take_if(|relay| relay == address);
        self.dead_head_start = HEAD_START;
        self.wait = !std::mem::take(&mut self.serving);
        self.was_unserved = self.wait;
    }

    /// Records that no node could be reached.
    pub fn all_failed(&mut self) {
        self.leader = None;
        self.wait = true;
    }
}

#[cfg(test)]
mod tests;
