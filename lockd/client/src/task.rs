//! The background task: owns the connection and every session on it. Users talk to it by
//! [`Command`]s and get their answers by oneshot channels.
//!
//! One turn processes all ready inputs, encodes the resulting frames into one buffer, and writes
//! that buffer at once.

mod abandoned;
mod alarm;
mod queries;
mod sessions;
mod slot;
mod watches;

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use lockd_protocol::client::{ClientFrame, NodeFrame};
use tokio::sync::mpsc::UnboundedReceiver;

use crate::clock::Clock;
use crate::config::ClientConfig;
use crate::core::{EndpointCore, Silence, Time};
use crate::dialer::Dialer;
use crate::handle::command::Command;
use crate::link::{Link, Members, Received};
use abandoned::Abandoned;
use alarm::Alarm;
use queries::Queries;
use sessions::Sessions;
use watches::Watches;

/// Maximum number of commands that the background task processes in one iteration of its loop.
const COMMANDS_PER_TURN: usize = 512;

/// How long the background task waits for a session that is still opening, once all client handles
/// are dropped. Such a session holds no locks.
const LINGER: Duration = Duration::from_secs(1);

/// How long the background task tries to close open sessions, once all client handles are dropped.
/// The task ends then, even if a lease is still running.
const CLOSING_MAX: Duration = Duration::from_secs(60);

/// How long to wait before asking a node that knows no leader again.
const NO_LEADER_WAIT: Duration = Duration::from_millis(40);

/// How often a node that knows no leader is asked before another is tried.
const NO_LEADER_TRIES: u32 = 3;

/// A client that lost its leader, and only holds locks, reconnects within this time.
const REST_MAX: Duration = Duration::from_secs(5);

/// A frame with no effect at the node. If QUIC does not acknowledge it, a waiting client learns
/// that the node is dead.
const PULSE: ClientFrame = ClientFrame::Unwatch { watch: 0 };

/// Over TCP, an idle client pings after this long, because nodes close silent connections.
const PING_WHEN_IDLE: Duration = Duration::from_secs(4);

pub(crate) struct Task {
    commands: UnboundedReceiver<Box<Command>>,
    #[allow(clippy::vec_box, reason = "the channel delivers boxes")]
    inbox: Vec<Box<Command>>,
    /// True once all handles that could send commands to the background task have been dropped.
    orphaned: bool,
    clock: Clock,
    dialer: Dialer,
    endpoints: EndpointCore,
    sessions: Sessions,
    queries: Queries,
    watches: Watches,
    abandoned: Abandoned,
}

/// Why a connection is not used any more.
enum LinkEnd {
    /// The background task no longer needs a connection.
    Finished,
    /// The connection broke, or its node does not answer.
    Lost(String),
    /// The node is not the leader and redirected this client, naming the leader's address if it
    /// knows it.
    Redirected(Option<String>),
    /// The connection is replaced by a better one to the same node: direct instead of relayed, or
    /// QUIC instead of TCP.
    Replaced(Box<Link>),
}

impl Task {
    pub(crate) fn new(
        commands: UnboundedReceiver<Box<Command>>,
        clock: Clock,
        dialer: Dialer,
        endpoints: EndpointCore,
        open_timeout: Duration,
    ) -> Task {
        Task {
            commands,
            inbox: Vec::new(),
            orphaned: false,
            sessions: Sessions::new(clock.clone(), open_timeout, dialer.dial_history().clone()),
            dialer,
            endpoints,
            clock,
            queries: Queries::default(),
            watches: Watches::default(),
            abandoned: Abandoned::default(),
        }
    }

    /// Runs the background task until it is no longer needed. Without the initial connection
    /// `first`, connects when a command needs the cell.
    pub(crate) async fn run(mut self, first: Option<Link>) {
        let first = match first {
            None => {
                self.rest_until(Time::MAX).await;
                self.reconnect().await
            }
            first => first,
        };
        if let Some(first) = first {
            self.use_links(first).await;
        }
        self.dialer.drain().await;
    }

    /// Serves connections, reconnecting whenever one ends.
    async fn use_links(&mut self, first: Link) {
        let mut link = first;
        loop {
            let end = self.use_link(&mut link).await;
            link.close();
            let address = &link.address;
            match end {
                LinkEnd::Finished => break,
                LinkEnd::Lost(reason) => {
                    tracing::debug!(%address, %reason, "connection lost");
                    self.endpoints.lost(address);
                    self.dialer.lost(address);
                    self.rest().await;
                    if let Some(leader) = self.dialer.leader() {
                        self.endpoints.hinted(leader);
                    }
                }
                LinkEnd::Redirected(leader) => {
                    self.endpoints.redirected(address, leader.as_deref());
                }
                LinkEnd::Replaced(better) => {
                    link = *better;
                    self.endpoints.hinted(link.address.clone());
                    continue;
                }
            }
            match self.reconnect().await {
                Some(next) => link = next,
                None => break,
            }
        }
    }

    /// Serves the sessions over one connection. A node that knows no leader, because one is being
    /// elected, is asked again a few times before another node is tried.
    async fn use_link(&mut self, link: &mut Link) -> LinkEnd {
        self.sessions.out.clear();
        let (tcp, relay) = (link.is_tcp(), link.allows_relay);
        tracing::debug!(address = %link.address, tcp, relay, "connected");
        if let Some(node) = link.node.filter(|_| !relay) {
            self.endpoints.met(node, &link.address);
        }
        self.endpoints.connected(&link.address);
        // A node that does not lead sends its redirect together with its Welcome.
        self.dialer.dial_history().not_redirected();
        for _ in 0..NO_LEADER_TRIES {
            match self.serve(link).await {
                LinkEnd::Redirected(None) => {}
                end => return end,
            }
            // Wait on this connection, because the node announces the new leader without being
            // asked.
            let clock = self.clock.clone();
            let mut members = None;
            let named = clock.timeout(NO_LEADER_WAIT, link.leader_named(&mut members));
            let named = self.meanwhile(named).await;
            if let Some(end) = members.and_then(|members| self.take_members(members)) {
                return end;
            }
            let (node, told) = match named {
                None => return LinkEnd::Finished,
                Some(None) => continue,
                Some(Some(Ok(leader))) => leader,
                Some(Some(Err(reason))) => return LinkEnd::Lost(reason),
            };
            let leader = self.endpoints.find(node, told);
            self.dialer.dial_history().redirected(Some(&leader));
            if !self.endpoints.is_dead(&leader) {
                return LinkEnd::Redirected(Some(leader));
            }
            // The node still names the leader that this client has just lost, so wait before asking
            // again.
            if !self.pause(NO_LEADER_WAIT).await {
                return LinkEnd::Finished;
            }
        }
        LinkEnd::Redirected(None)
    }

    /// Finds another connection while serving commands and timers. Returns `None` if none is
    /// needed.
    async fn reconnect(&mut self) -> Option<Link> {
        loop {
            let plan = self.endpoints.plan();
            if !self.pause(plan.delay).await {
                return None;
            }
            let dial = self.dialer.clone().dial_any(plan);
            match self.meanwhile(dial).await? {
                Ok(link) => return Some(link),
                Err(errors) => {
                    tracing::debug!(tried = %errors.describe(), "no node could be reached");
                    self.endpoints.all_failed();
                }
            }
        }
    }

    /// Delays reconnecting unless a request is waiting, so that the clients of a lost leader do not
    /// all connect to the next one at once. The delay derives from the time of the next renewal,
    /// which differs between clients. Commands and timers are served meanwhile.
    async fn rest(&mut self) {
        let lost = self.clock.now();
        let left = self.needs_connection_at().since(lost).as_micros();
        let moment = left % REST_MAX.as_micros();
        let until = lost.after(Duration::from_micros(moment as u64));
        self.rest_until(until).await;
    }

    /// Serves commands and timers without a connection until `until`, or until one is needed.
    async fn rest_until(&mut self, until: Time) {
        let mut alarm = Alarm::new(&self.clock);
        while !self.is_finished() {
            let needed = self.needs_connection_at().min(until);
            if needed <= self.clock.now() {
                return;
            }
            alarm.set(needed.min(self.sessions.next_timeout()));
            tokio::select! {
                n = self.commands.recv_many(&mut self.inbox, COMMANDS_PER_TURN),
                    if !self.orphaned => self.take_commands(n),
                () = alarm.rings() => self.sessions.tick(),
            }
        }
    }

    /// Returns the time at which the background task next needs a connection: at once if a query or
    /// a watch is waiting.
    fn needs_connection_at(&self) -> Time {
        match self.queries.is_empty() && self.watches.is_empty() && self.abandoned.is_empty() {
            true => self.sessions.need_connection_at(),
            false => Time::default(),
        }
    }

    /// Sleeps while serving commands and timers. Returns `false` if the task is no longer needed.
    async fn pause(&mut self, delay: Duration) -> bool {
        if delay.is_zero() {
            return !self.is_finished();
        }
        let clock = self.clock.clone();
        self.meanwhile(clock.sleep(delay)).await.is_some()
    }

    /// Awaits `work` while serving commands and timers without a connection.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        let mut alarm = Alarm::new(&self.clock);
        loop {
            if self.is_finished() {
                return None;
            }
            alarm.set(self.sessions.next_timeout());
            tokio::select! {
                done = &mut work => return Some(done),
                n = self.commands.recv_many(&mut self.inbox, COMMANDS_PER_TURN),
                    if !self.orphaned => self.take_commands(n),
                () = alarm.rings() => self.sessions.tick(),
            }
        }
    }

    /// Returns whether the background task can end: all client handles are dropped and no session
    /// is open.
    fn is_finished(&self) -> bool {
        self.orphaned && self.sessions.is_empty()
    }

    /// Uses a connection until it ends or its node stops serving this client.
    async fn serve(&mut self, link: &mut Link) -> LinkEnd {
        self.sessions.connection_up();
        for frame in self.queries.unanswered() {
            self.sessions.send(&frame);
        }
        self.watches.start_all(&mut self.sessions);
        // A resumed watch gets no reply until its locks change, so only a query shows that the
        // recorded outage is over.
        if let Some(scope) = self.watches.any_scope()
            && self.dialer.dial_history().describe().is_some()
        {
            self.sessions.send(&self.queries.probe(scope.clone()));
        }
        let renewing = self.dialer.clone().renew_tickets(link.address.clone());
        let better = self.dialer.better_than(link);
        let end = tokio::select! {
            biased;
            end = self.converse(link) => end,
            better = better => LinkEnd::Replaced(Box::new(better)),
            never = renewing => match never {},
        };
        self.sessions.connection_down();
        end
    }

    async fn converse(&mut self, link: &mut Link) -> LinkEnd {
        let mut alarm = Alarm::new(&self.clock);
        let mut silence = Silence::of(link.welcome);
        // Holds the future that probes whether an unresponsive node's port is still open, while
        // that probe runs.
        let mut closed = None;
        let mut last_sent = self.clock.now();
        if link.is_tcp() && self.sessions.out.is_empty() {
            // Send a ping now, because the timer for TCP keep-alive pings starts only with the
            // first frame sent.
            self.sessions.send(&ClientFrame::Ping);
        }
        // A follower's redirect may have arrived together with its Welcome.
        if let Some(end) = self.take_frames(link) {
            return end;
        }
        loop {
            if self.sessions.out.is_empty() && self.is_finished() {
                return LinkEnd::Finished;
            }
            if self.sessions.suspect {
                return LinkEnd::Lost("the node does not answer".to_owned());
            }
            let due = self
                .sessions
                .next_timeout()
                .min(self.watches.next_timeout());
            let looks = silence.due().min(silence.doubt_due());
            alarm.set(due.min(looks).min(silence.pulse_due()));
            // Read the connection's packet count only if the detector of silent nodes
            // (`silence.sent`) will record it.
            let notes = silence.due() == Time::MAX && !self.sessions.out.is_empty();
            let packets = if notes { link.packets() } else { 0 };
            let (send, receiver) = link.split();
            let writes = !self.sessions.out.is_empty() || send.is_unflushed();
            tokio::select! {
                biased;
                sent = send.write(&self.sessions.out), if writes => {
                    match sent {
                        // The write only flushed previously buffered bytes, and consumed no new
                        // ones.
                        Ok(0) => {}
                        // Usually the whole buffer was written, so `drain` moves nothing.
                        Ok(bytes) => {
                            self.sessions.out.drain(..bytes);
                            last_sent = self.clock.now();
                            silence.sent(last_sent, packets);
                        }
                        Err(error) => return LinkEnd::Lost(error.to_string()),
                    }
                }
                n = self.commands.recv_many(&mut self.inbox, COMMANDS_PER_TURN),
                    if !self.orphaned => self.take_commands(n),
                received = receiver.receive() => {
                    if let Received::Gone(gone) = received {
                        return LinkEnd::Lost(gone.to_string());
                    }
                    silence.heard();
                    closed = None;
                    if let Some(end) = self.take_frames(link) {
                        return end;
                    }
                }
                () = alarm.rings() => {
                    self.sessions.tick();
                    self.watches.tick(&mut self.sessions);
                    let (now, packets) = (self.clock.now(), link.packets());
                    if silence.takes_pulse(now) {
                        self.pulse(link, now, last_sent);
                    }
                    if silence.is_doubtful(now, packets) {
                        closed = Some(Box::pin(link.closed()));
                        if link.is_tcp() {
                            self.sessions.send(&ClientFrame::Ping);
                            silence.pinged(now);
                        }
                    }
                    if silence.is_too_long(now, packets) {
                        return LinkEnd::Lost("the node has stopped answering".to_owned());
                    }
                }
                () = async { closed.as_mut().expect("asked").await }, if closed.is_some() => {
                    return LinkEnd::Lost("no program listens there any more".to_owned());
                }
            }
        }
    }

    /// Sends a frame that shows whether the node is alive, if one is needed.
    fn pulse(&mut self, link: &Link, now: Time, last_sent: Time) {
        let is_waiting = self.needs_connection_at() <= now;
        // The node would have redirected a waiting client by now, unless it has become the leader.
        if is_waiting {
            self.dialer.dial_history().not_redirected();
        }
        if link.is_tcp() && (is_waiting || now.since(last_sent) >= PING_WHEN_IDLE) {
            self.sessions.send(&ClientFrame::Ping);
        } else if is_waiting {
            self.sessions.send(&PULSE);
        }
    }

    fn served_by(&mut self, address: &str) {
        if self.endpoints.served(address) {
            self.dialer.served_by(address);
        }
    }

    fn take_members(&mut self, (epoch, members): Members) -> Option<LinkEnd> {
        let addresses = members.into_iter().map(|(_, address)| address);
        let is_current = self.endpoints.learned(epoch, addresses);
        self.dialer.keep_resolved(self.endpoints.addresses());
        let reason = "the node belongs to a cell that was lost and restored";
        (!is_current).then(|| LinkEnd::Lost(reason.to_owned()))
    }

    fn take_frames(&mut self, link: &mut Link) -> Option<LinkEnd> {
        let now = self.clock.now();
        loop {
            match link.next_frame() {
                Ok(Some(NodeFrame::Redirect { leader })) => {
                    let find = |(node, told)| self.endpoints.find(node, told);
                    let leader = leader.map(find);
                    self.dialer.dial_history().redirected(leader.as_deref());
                    let news = |a: &String| *a != link.address && !self.endpoints.is_dead(a);
                    let leader = leader.filter(news);
                    return Some(LinkEnd::Redirected(leader));
                }
                Ok(Some(NodeFrame::Bye { reason } | NodeFrame::Dismissed { reason, .. })) => {
                    self.queries.dismissed(now, &reason);
                    return Some(LinkEnd::Lost(reason));
                }
                Ok(Some(NodeFrame::Answer { id, answer, .. })) => {
                    self.dialer.dial_history().served();
                    self.queries.answer(now, id, answer);
                }
                Ok(Some(NodeFrame::News { watch, news })) => {
                    self.dialer.dial_history().served();
                    self.served_by(&link.address);
                    self.watches.take(watch, news, &mut self.sessions);
                }
                Ok(Some(NodeFrame::Members { epoch, members })) => {
                    if let Some(end) = self.take_members((epoch, members)) {
                        return Some(end);
                    }
                }
                Ok(Some(frame)) => {
                    self.abandoned.observe(&frame);
                    if self.sessions.take_frame(now, frame) {
                        self.dialer.dial_history().served();
                        self.served_by(&link.address);
                    }
                }
                Ok(None) => return None,
                Err(error) => return Some(LinkEnd::Lost(error.to_string())),
            }
        }
    }

    fn take_commands(&mut self, count: usize) {
        let now = self.clock.now();
        if count == 0 {
            self.orphaned = true;
            let (opening, open) = (now.after(LINGER), now.after(CLOSING_MAX));
            return self.sessions.end_by(opening, open);
        }
        let mut inbox = std::mem::take(&mut self.inbox);
        for command in inbox.drain(..) {
            match *command {
                Command::Query { query, reply } => {
                    let frame = self.queries.ask(now, query, reply);
                    if let Some(frame) = frame.filter(|_| self.sessions.is_up()) {
                        self.sessions.send(&frame);
                    }
                }
                Command::CloseAbandoned { session, reply } => {
                    let frame = self.abandoned.close(session, reply);
                    if self.sessions.is_up() {
                        self.sessions.send(&frame);
                    }
                }
                Command::Reload(config, file) => self.reload(*config, file),
                Command::Watch(command) => self.watches.command(command, &mut self.sessions),
                command => self.sessions.take_command(now, command),
            }
        }
        self.inbox = inbox;
    }

    /// Applies a new configuration to future connections. The current connection is unaffected.
    fn reload(&mut self, config: ClientConfig, file: Option<PathBuf>) {
        self.dialer.follow(file);
        match self.dialer.reload(&config) {
            Ok(()) => self.endpoints.configure(config.nodes),
            // `Client::reload` has already validated the configuration, so this error should not
            // happen.
            Err(error) => tracing::error!(
                %error,
                "cannot use the reloaded identity; the client keeps its previous one"
            ),
        }
        self.dialer.keep_resolved(self.endpoints.addresses());
    }
}
