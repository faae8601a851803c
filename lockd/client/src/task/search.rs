//! Searches for the leader: follows redirects, waits at a follower for an election, and tries
//! detours beside that. The sessions take no part, so they can stay on a silent connection.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockd_protocol::client::{ClientFrame, NodeFrame, Query};
use lockd_protocol::frame;
use tokio::task::JoinSet;

use crate::clock::Clock;
use crate::core::{Detours, EndpointCore, Time};
use crate::dialer::Dialer;
use crate::link::{Link, Members, Received};

/// How long to wait before asking a node that knows no leader again.
const NO_LEADER_WAIT: Duration = Duration::from_millis(40);

/// How often a node that knows no leader is asked again before another is tried.
const NO_LEADER_TRIES: u32 = 3;

/// How long to wait for a follower's answer, unless it was slower than that to accept the client.
const FOLLOWER_WAIT: Duration = Duration::from_millis(500);

/// A frame with no effect. A follower answers it with a redirect, and a leader not at all.
pub(super) const PULSE: ClientFrame = ClientFrame::Unwatch { watch: 0 };

/// A frame that any node answers without the others. Unlike `Ping`, every release knows it.
pub(super) const ECHO: ClientFrame = ClientFrame::Query {
    id: 0,
    query: Query::Status,
    stale: false,
};

/// A search in progress. Dropping it ends all its attempts.
pub(super) type Search = Pin<Box<dyn Future<Output = Link> + Send>>;

/// An open connection to a node that may not lead, with the bytes that must be written to it next.
pub(super) type Visit = (Link, Vec<u8>);

/// The state that the background task shares with its searches.
#[derive(Clone)]
pub(super) struct Finder {
    clock: Clock,
    dialer: Dialer,
    endpoints: Arc<Mutex<EndpointCore>>,
    needs_leader: Arc<AtomicBool>,
}

/// What a node says about the leader.
enum Role {
    /// The node leads, or can serve this client without leading.
    Leader,
    /// The node is a follower, and may know the leader's address.
    Follower(Option<String>),
}

impl Finder {
    pub(super) fn new(clock: Clock, dialer: Dialer, endpoints: EndpointCore) -> Finder {
        Finder {
            clock,
            dialer,
            endpoints: Arc::new(Mutex::new(endpoints)),
            needs_leader: Arc::new(AtomicBool::new(true)),
        }
    }

    /// Only the background task takes this lock, so it never waits.
    pub(super) fn endpoints(&self) -> MutexGuard<'_, EndpointCore> {
        let endpoints = self.endpoints.lock();
        endpoints.unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets whether a search continues while the cell has no leader. Otherwise it ends at a node
    /// that knows none, which can still report its own status.
    pub(super) fn set_needs_leader(&self, needs: bool) {
        self.needs_leader.store(needs, Ordering::Relaxed);
    }

    /// Starts a search, at `first` if given. `lease_end` is when the client's first lease ends.
    pub(super) fn search(&self, first: Option<Visit>, lease_end: Time) -> Search {
        if let Some(leader) = self.dialer.leader().filter(|_| first.is_none()) {
            self.endpoints().hinted(leader);
        }
        let finder = self.clone();
        Box::pin(async move {
            let link = tokio::select! {
                biased;
                link = finder.follow_redirects(first) => link,
                // The test kit has one route, and needs no runtime.
                link = finder.take_detours(lease_end), if !finder.clock.is_manual() => link,
            };
            finder.dialer.dial_history().not_redirected();
            link
        })
    }

    /// Records a new connection.
    pub(super) fn connected(&self, link: &Link) {
        let (tcp, relay) = (link.is_tcp(), link.allows_relay);
        tracing::debug!(address = %link.address, tcp, relay, "connected");
        let mut endpoints = self.endpoints();
        if let Some(node) = link.node.filter(|_| !relay) {
            endpoints.met(node, &link.address);
        }
        endpoints.connected(&link.address);
    }

    /// Records a node's list of members. Fails if the client must leave that node.
    pub(super) fn take_members(&self, (epoch, members): Members) -> Result<(), String> {
        let addresses = members.into_iter().map(|(_, address)| address);
        let is_current = self.endpoints().learned(epoch, addresses);
        self.dialer.keep_resolved(self.endpoints().addresses());
        match is_current {
            true => Ok(()),
            false => Err("the node belongs to a cell that was lost and restored".to_owned()),
        }
    }

    async fn follow_redirects(&self, mut first: Option<Visit>) -> Link {
        loop {
            let (mut link, unsent) = match first.take() {
                Some(visit) => visit,
                None => (self.connect().await, Vec::new()),
            };
            let role = self.visit(&mut link, unsent).await;
            let address = &link.address;
            match role {
                Ok(Role::Leader) => return link,
                Ok(Role::Follower(leader)) => {
                    self.endpoints().redirected(address, leader.as_deref());
                }
                Err(reason) => {
                    tracing::debug!(%address, %reason, "connection lost");
                    self.endpoints().lost(address);
                    self.dialer.lost(address);
                }
            }
            link.close();
        }
    }

    /// Connects to any node.
    async fn connect(&self) -> Link {
        loop {
            let plan = self.endpoints().plan();
            if !plan.delay.is_zero() {
                self.clock.sleep(plan.delay).await;
            }
            match self.dialer.clone().dial_any(plan).await {
                Ok(link) => {
                    self.connected(&link);
                    return link;
                }
                Err(errors) => {
                    tracing::debug!(tried = %errors.describe(), "no node could be reached");
                    self.endpoints().all_failed();
                }
            }
        }
    }

    /// Returns whether the node leads, or which leader to try. A node that knows none, or only the
    /// one that this client has lost, is asked a few times, because one may be elected soon.
    async fn visit(&self, link: &mut Link, mut unsent: Vec<u8>) -> Result<Role, String> {
        let Role::Follower(mut named) = self.role(link)? else {
            return Ok(Role::Leader);
        };
        let own = link.address.clone();
        let is_news = |named: Option<&str>| {
            named.is_some_and(|leader| leader != own && !self.endpoints().is_dead(leader))
        };
        // A follower announces each change without being asked, except its own election.
        let has_moved_on =
            |named: Option<&str>| named.is_none_or(|leader| !self.endpoints().is_silent(leader));
        self.listen(link, &mut named, FOLLOWER_WAIT, has_moved_on)
            .await?;
        for _ in 0..NO_LEADER_TRIES {
            if named.is_none() && unsent.is_empty() && !self.needs_leader.load(Ordering::Relaxed) {
                return Ok(Role::Leader);
            }
            self.listen(link, &mut named, NO_LEADER_WAIT, is_news)
                .await?;
            if is_news(named.as_deref()) {
                break;
            }
            let within = FOLLOWER_WAIT.max(link.welcome * 2);
            let asking = self.ask(link, std::mem::take(&mut unsent));
            let role = self.clock.timeout(within, asking).await;
            match role.ok_or("the node has stopped answering")?? {
                Role::Leader => return Ok(Role::Leader),
                Role::Follower(leader) => named = leader,
            }
        }
        Ok(Role::Follower(named.filter(|leader| is_news(Some(leader)))))
    }

    /// Reads the frames that have arrived. A follower sends its redirect with its Welcome.
    fn role(&self, link: &mut Link) -> Result<Role, String> {
        let mut role = Role::Leader;
        if let Some(other) = self.read(link, &mut role)? {
            link.unread(other);
        }
        Ok(role)
    }

    /// Updates `named` from the node's redirects until it `is_enough`, for at most `within`.
    async fn listen(
        &self,
        link: &mut Link,
        named: &mut Option<String>,
        within: Duration,
        is_enough: impl Fn(Option<&str>) -> bool,
    ) -> Result<(), String> {
        let listening = async {
            loop {
                let mut role = Role::Leader;
                while self.read(link, &mut role)?.is_some() {}
                if let Role::Follower(leader) = role {
                    *named = leader;
                }
                if is_enough(named.as_deref()) {
                    return Ok(());
                }
                receive(link).await?;
            }
        };
        let listened = self.clock.timeout(within, listening).await;
        listened.unwrap_or(Ok(()))
    }

    /// Asks a follower whether it has become the leader: if so, no redirect precedes the echo.
    async fn ask(&self, link: &mut Link, mut bytes: Vec<u8>) -> Result<Role, String> {
        for question in [PULSE, ECHO] {
            frame::encode(&question, &mut bytes).map_err(|error| error.to_string())?;
        }
        let written = link.split().0.write_all(&bytes).await;
        written.map_err(|gone| gone.to_string())?;
        let mut role = Role::Leader;
        loop {
            match self.read(link, &mut role)? {
                Some(NodeFrame::Answer { id: 0, .. }) => return Ok(role),
                Some(_) => {}
                None => receive(link).await?,
            }
        }
    }

    /// Handles the member lists and redirects that have arrived, and returns the next other frame.
    fn read(&self, link: &mut Link, role: &mut Role) -> Result<Option<NodeFrame>, String> {
        loop {
            match link.next_frame().map_err(|error| error.to_string())? {
                Some(NodeFrame::Members { epoch, members }) => {
                    self.take_members((epoch, members))?;
                }
                Some(NodeFrame::Redirect { leader }) => {
                    let mut endpoints = self.endpoints();
                    let leader = leader.map(|(node, told)| endpoints.find(node, told));
                    if leader.is_some() {
                        endpoints.can_relay(&link.address);
                    }
                    self.dialer.dial_history().redirected(leader.as_deref());
                    *role = Role::Follower(leader);
                }
                other => return Ok(other),
            }
        }
    }

    async fn take_detours(&self, lease_end: Time) -> Link {
        let mut detours = Detours::new(self.clock.now(), lease_end);
        let mut attempts = JoinSet::<(String, Option<Link>)>::new();
        loop {
            tokio::select! {
                biased;
                Some(Ok((address, link))) = attempts.join_next() => {
                    if let Some(mut link) = link {
                        if matches!(self.role(&mut link), Ok(Role::Leader)) {
                            self.connected(&link);
                            return link;
                        }
                        link.close();
                    }
                    detours.failed(&address);
                }
                () = self.clock.sleep(detours.due().since(self.clock.now())) => {
                    let addresses = self.endpoints().detours();
                    if let Some(address) = detours.start(self.clock.now(), addresses) {
                        let dialer = self.dialer.clone();
                        attempts.spawn(async move {
                            let link = dialer.dial_detour(&address).await.ok();
                            (address, link)
                        });
                    }
                }
            }
        }
    }
}

async fn receive(link: &mut Link) -> Result<(), String> {
    match link.split().1.receive().await {
        Received::Some => Ok(()),
        Received::Gone(gone) => Err(gone.to_string()),
    }
}
