//! The simulated world: all nodes, clients and gateways, the database, true time, and the queue of
//! events. The submodules handle the events of each component.

mod admin_link;
mod admission;
mod clients;
mod disk_faults;
mod faults;
mod gateways;
mod nodes;
mod operator;
mod session;
mod slow_leader;
mod snapshots;
mod storage;
mod streams;
mod tasks;
mod watches;
mod writing;

use lockd_protocol::SessionId;
use lockd_protocol::elapsed::Side;
use paxos::sim::{Degradation, Dice, Network, Queue, Story, TraceHash};

use self::streams::Stream;
use super::client::Client;
use super::coverage::Coverage;
use super::database::Database;
use super::event::{Event, SessionKey};
use super::gateway::Gateway;
use super::history::Histories;
use super::invariants::{Violation, history, live};
use super::judge::{Judge, News};
use super::node::Node;
use super::plan::Plan;
use super::{Options, Report};

/// The limit on the events of one simulation run, which no correct run reaches.
const EVENTS_MAX: u32 = 20_000_000;

pub(super) struct World {
    plan: Plan,
    dice: Dice,
    /// The simulation's true time, in microseconds.
    now: u64,
    /// The time at which the simulation ended all faults, once it has done so.
    healed_at: Option<u64>,
    nodes: Vec<Node>,
    /// The simulated clients of the cell: first the users, then one for each gateway.
    clients: Vec<Client>,
    streams: Vec<Stream>,
    gateways: Vec<Gateway>,
    database: Database,
    database_up: bool,
    network: Network,
    degradation: Option<Degradation>,
    judge: Judge,
    coverage: Coverage,
    histories: Histories,
    story: Story,
    trace: TraceHash,
    queue: Queue<Event>,
    last_key: SessionKey,
    /// The newest membership that any node knows, and its epoch.
    members: Vec<usize>,
    epoch: u32,
    /// The newest membership epoch that an operator has asked to change.
    ended_epoch: u32,
    /// The session of a client that stopped sending for good when the faults ended. It must expire.
    silenced: Option<SessionId>,
    /// When a node last heard from the session whose client has stopped sending for good.
    last_heard: u64,
    /// The time since which the current leader has led, after the faults ended.
    led_since: Option<u64>,
}

impl World {
    pub(super) fn new(options: Options, story: Story) -> World {
        let mut dice = Dice::new(options.seed);
        let mut plan = Plan::draw(&mut dice);
        plan.draw_watches(&mut Dice::new(!options.seed));
        plan.draw_slews(&mut Dice::new(options.seed.rotate_left(32)));
        plan.draw_batches(options.seed);
        plan.draw_rollbacks(options.seed);
        plan.draw_changes_of_leaders(options.seed);
        plan.draw_small_cell(options.seed);
        plan.draw_renewal_cuts(options.seed);
        story.landmark(0, || format!("{plan:?}"));
        let nodes = (0..plan.nodes)
            .map(|node| {
                let clock = plan.draw_clock(&mut dice, Side::Leader);
                Node::new(node, plan.nodes, clock, dice.any())
            })
            .collect();
        let clients = (0..plan.users + plan.gateways)
            .map(|client| {
                let clock = plan.draw_clock(&mut dice, Side::Holder);
                let user = client < plan.users;
                Client::new(client, user, clock, &plan, dice.any())
            })
            .collect();
        let members = (0..plan.nodes).collect();
        let gateways = (0..plan.gateways)
            .map(|gateway| Gateway::new(plan.users + gateway))
            .collect();
        World {
            plan,
            dice,
            now: 0,
            healed_at: None,
            nodes,
            clients,
            streams: Vec::new(),
            gateways,
            database: Database::installed(),
            database_up: true,
            network: Network::default(),
            degradation: None,
            judge: Judge::default(),
            coverage: Coverage::default(),
            histories: Histories::default(),
            story,
            trace: TraceHash::default(),
            queue: Queue::default(),
            last_key: 0,
            members,
            epoch: 1,
            ended_epoch: 0,
            silenced: None,
            last_heard: 0,
            led_since: None,
        }
    }

    /// Runs a phase of faults, then a healthy phase in which every client must be served.
    pub(super) fn run(mut self) -> Result<Report, Violation> {
        for node in 0..self.nodes.len() {
            self.start_node(node)?;
        }
        for client in 0..self.clients.len() {
            self.start_client(client)?;
        }
        if self.plan.fault_every > 0 {
            self.schedule_fault();
        }
        if self.plan.flap_every > 0 {
            self.schedule(self.plan.flap_every, Event::Flap);
        }
        let faulty = self.plan.faulty;
        self.run_until(faulty, |_| false)?;
        self.heal()?;
        self.recover()?;
        if self.plan.slow_leader {
            self.slow_down_leader()?;
        }
        self.report()
    }

    fn recover(&mut self) -> Result<(), Violation> {
        let waiters = (self.plan.users * self.plan.tasks) as u64;
        let bound = live::bound(self.plan.ttl(), self.plan.hold, waiters);
        let end = self.now + bound;
        if !self.run_until(end, World::all_are_served)? {
            return Err(live::too_late(self.who_waits(), bound));
        }
        self.coverage.hit("clients served after the faults");
        Ok(())
    }

    fn report(mut self) -> Result<Report, Violation> {
        for client in 0..self.clients.len() {
            self.session_may_end(client);
        }
        let judged = history::judge(&self.histories)?;
        self.coverage.checked(history::NAME, judged);
        self.judge.count(&mut self.coverage);
        let idle = ["grant", "write", "admission", "renewal acknowledged"]
            .into_iter()
            .find(|event| self.coverage.count(event) == 0);
        if let Some(event) = idle {
            let detail = format!("there was no {event} in the whole run");
            return Err(Violation::new("a run does something", detail));
        }
        Ok(Report {
            trace_hash: self.trace.value(),
            simulated_micros: self.now,
            events: self.queue.pushed().into(),
            coverage: self.coverage,
        })
    }

    /// Runs until `done` holds or the time `end`. Returns whether `done` holds.
    fn run_until(&mut self, end: u64, done: impl Fn(&World) -> bool) -> Result<bool, Violation> {
        loop {
            match self.queue.next_at() {
                Some(at) if at <= end => {}
                _ => {
                    self.now = end.max(self.now);
                    return Ok(done(self));
                }
            }
            let Some((at, event)) = self.queue.pop() else {
                return Ok(false);
            };
            self.now = at.max(self.now);
            if self.queue.pushed() > EVENTS_MAX {
                let detail = format!("{EVENTS_MAX} events and no end");
                return Err(Violation::new("work is bounded", detail));
            }
            self.trace
                .add(self.now << 5 ^ u64::from(self.queue.pushed()));
            let looks = matches!(event, Event::Task { .. } | Event::Turn { .. });
            self.happen(event)?;
            if looks && done(self) {
                return Ok(true);
            }
        }
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.queue.push(at, event);
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.schedule(self.now + delay, event);
    }

    /// Removes unwanted events from the queue.
    fn forget(&mut self, unwanted: impl Fn(&Event) -> bool) {
        self.queue.forget(unwanted);
    }

    fn happen(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Turn { .. }
            | Event::Message { .. }
            | Event::Persisted { .. }
            | Event::Loaded { .. }
            | Event::Files { .. }
            | Event::Scrub { .. }
            | Event::Timer { .. }
            | Event::ToNode { .. }
            | Event::Left { .. } => self.at_node(event),
            Event::NodeWakes { node } => self.wake_node(node),
            Event::NodeStarts { node } => self.start_node(node),
            Event::ToClient { .. }
            | Event::Broken { .. }
            | Event::Dialled { .. }
            | Event::ClientTimer { .. }
            | Event::Task { .. }
            | Event::FromDatabase { .. } => self.at_client(event),
            Event::ClientWakes { client, late } => self.wake_client(client, late),
            Event::ClientStarts { client } => self.start_client(client),
            Event::AtGateway { .. }
            | Event::BackendGone { .. }
            | Event::StatementDone { .. }
            | Event::AdminAnswer { .. }
            | Event::AdminBreaks { .. }
            | Event::CellTimeout { .. } => self.at_gateway(event),
            Event::GatewayWakes { gateway } => self.wake_gateway(gateway),
            Event::GatewayStarts { gateway } => self.start_gateway(gateway),
            Event::Statement { .. }
            | Event::Commit { .. }
            | Event::HungUp { .. }
            | Event::BackendDies { .. }
            | Event::AdminCall { .. }
            | Event::DatabaseStarts
            | Event::Flush => self.at_database(event),
            Event::Fault => self.inject_fault(),
            Event::Flap => {
                self.flap();
                Ok(())
            }
            Event::ReplaceLost => self.replace_lost(),
        }
    }

    /// Handles the grants and session changes of newly decided entries. No client may still believe
    /// that it holds a lock that has passed to another.
    fn take_news(&mut self, news: &News) -> Result<(), Violation> {
        for (lock, token) in &news.granted {
            self.story.landmark(self.now, || {
                format!("{lock} is granted under token {token}")
            });
            self.coverage.hit("grant");
        }
        self.coverage.add("entered again", news.entered_again);
        self.coverage.add("closed after an expiry", news.closed);
        for session in &news.opened {
            if self.silenced == Some(*session) {
                // A late copy of the session's `Open` request also counts as hearing from that
                // session.
                self.last_heard = self.now;
            }
            self.story
                .landmark(self.now, || format!("session {session} is open"));
        }
        for session in &news.expired {
            self.story
                .landmark(self.now, || format!("session {session} has expired"));
            self.coverage.hit("session expired");
            let client = self
                .clients
                .iter()
                .find(|client| client.session() == Some(*session));
            let stream = client.and_then(|client| client.stream());
            if stream.is_some_and(|stream| self.streams[stream].last_up > self.now) {
                self.coverage
                    .hit("session expired under its client's KeepAlive");
            }
        }
        if news.granted.is_empty() {
            return Ok(());
        }
        for client in 0..self.clients.len() {
            self.look_at_belief(client)?;
        }
        Ok(())
    }
}
