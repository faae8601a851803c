//! The background task: owns the connection and every session on it. Users talk to it by
//! [`Command`]s and get their answers by oneshot channels.
//!
//! One turn processes all ready inputs, encodes the resulting frames into one buffer, and writes
//! that buffer at once.

mod abandoned;
mod alarm;
mod events;
mod hold_limits;
mod lost_sessions;
mod queries;
mod search;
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
use crate::core::{EndpointCore, Silence, Stall, StallStep, Time};
use crate::dialer::Dialer;
use crate::error::ConnectError;
use crate::handle::command::Command;
use crate::link::{Link, Received};
use crate::short_ttl::MissedAnswer;
use abandoned::Abandoned;
use alarm::Alarm;
use events::ConnectionLog;
use queries::Queries;
use search::{ECHO, Finder, PULSE, Search, Visit};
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

/// A client that lost its leader, and only holds locks, reconnects within this time.
const REST_MAX: Duration = Duration::from_secs(5);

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
    finder: Finder,
    /// The search for a leader that runs beside a silent connection.
    search: Option<Search>,
    sessions: Sessions,
    queries: Queries,
    watches: Watches,
    abandoned: Abandoned,
    log: ConnectionLog,
    on_short_ttl: Option<fn(&ConnectError)>,
}

/// Why a connection is not used any more.
enum LinkEnd {
    /// The background task no longer needs a connection.
    Finished,
    /// The connection broke, or its node does not answer.
    Lost(String),
    /// The node is not the leader. Its redirect is the connection's next frame.
    Redirected,
    /// The connection is replaced by one that answers, or by a better one to the same node: direct
    /// instead of relayed, or QUIC instead of TCP.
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
            finder: Finder::new(clock.clone(), dialer.clone(), endpoints),
            search: None,
            dialer,
            clock,
            queries: Queries::default(),
            watches: Watches::default(),
            abandoned: Abandoned::default(),
            log: ConnectionLog::default(),
            on_short_ttl: None,
        }
    }

    /// Sets whether the task asks the cell to expire lost sessions that have no guards left.
    pub(crate) fn expiring_lost_sessions(mut self, expires: bool) -> Task {
        self.sessions.expires_lost = expires;
        self
    }

    /// Sets a function that reports a TTL that is too short, in place of the log.
    pub(crate) fn report_short_ttl(&mut self, report: Option<fn(&ConnectError)>) {
        self.on_short_ttl = report;
    }

    /// Makes the task log a warning if it has not found a leader `within` this time.
    pub(crate) fn warn_unless_connected(&mut self, within: Duration) {
        let since = self.clock.now();
        self.log = ConnectionLog::Unattended { since, within };
    }

    /// Runs the background task until it is no longer needed. Without the initial connection
    /// `first`, connects when a command needs the cell.
    pub(crate) async fn run(mut self, first: Option<Link>) {
        match &first {
            Some(link) => self.finder.connected(link),
            None => self.rest_until(Time::MAX).await,
        }
        let mut next = self.find_leader(first.map(|link| (link, Vec::new()))).await;
        while let Some(link) = next {
            next = self.use_link(link).await;
        }
        self.search = None;
        self.dialer.drain().await;
    }

    /// Serves the sessions over one connection. Returns the next, unless none is needed.
    async fn use_link(&mut self, mut link: Link) -> Option<Link> {
        let end = self.serve(&mut link).await;
        self.finder.endpoints().silence_ended();
        if !matches!(end, LinkEnd::Redirected) {
            link.close();
        }
        match end {
            LinkEnd::Finished => None,
            LinkEnd::Lost(reason) => {
                let address = &link.address;
                tracing::debug!(%address, %reason, "connection lost");
                self.log.lost(self.clock.now(), address, &reason);
                if let Some(search) = self.search.take() {
                    return self.meanwhile(search).await;
                }
                self.finder.endpoints().lost(address);
                self.dialer.lost(address);
                self.rest().await;
                self.find_leader(None).await
            }
            LinkEnd::Redirected => {
                // A frame may be half written, so the search must send the remaining bytes before
                // it sends its own frames on this connection.
                let unsent = std::mem::take(&mut self.sessions.out);
                self.find_leader(Some((link, unsent))).await
            }
            LinkEnd::Replaced(better) => {
                self.search = None;
                Some(*better)
            }
        }
    }

    /// Finds the leader while serving commands and timers. Returns `None` if it is not needed.
    async fn find_leader(&mut self, first: Option<Visit>) -> Option<Link> {
        let search = self.finder.search(first, self.sessions.lease_end());
        self.meanwhile(search).await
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

    fn needs_leader(&self) -> bool {
        self.sessions.need_leader()
            || self.queries.need_leader()
            || !(self.watches.is_empty() && self.abandoned.is_empty())
    }

    /// Awaits `work` while serving commands and timers without a connection.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        let mut alarm = Alarm::new(&self.clock);
        loop {
            if self.is_finished() {
                return None;
            }
            self.finder.set_needs_leader(self.needs_leader());
            alarm.set(self.sessions.next_timeout().min(self.log.next_timeout()));
            tokio::select! {
                done = &mut work => return Some(done),
                n = self.commands.recv_many(&mut self.inbox, COMMANDS_PER_TURN),
                    if !self.orphaned => self.take_commands(n),
                () = alarm.rings() => {
                    self.sessions.tick();
                    self.log.tick(self.clock.now(), self.dialer.dial_history());
                }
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
        self.sessions.out.clear();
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
        // The log reports a recovery only after an answer.
        if matches!(self.log, ConnectionLog::LostAt(_)) && self.sessions.out.is_empty() {
            self.sessions.send(&ECHO);
        }
        let renewing = self.dialer.clone().renew_tickets(link.address.clone());
        let better = self.dialer.better_than(link);
        let end = tokio::select! {
            biased;
            end = self.converse(link) => end,
            better = better => {
                self.finder.endpoints().hinted(better.address.clone());
                self.finder.connected(&better);
                LinkEnd::Replaced(Box::new(better))
            }
            never = renewing => match never {},
        };
        self.sessions.connection_down();
        end
    }

    async fn converse(&mut self, link: &mut Link) -> LinkEnd {
        let mut alarm = Alarm::new(&self.clock);
        let mut silence = Silence::of(link.welcome);
        let mut stall = Stall::default();
        // Holds the future that probes whether an unresponsive node's port is still open, while
        // that probe runs.
        let mut closed = None;
        let mut last_sent = self.clock.now();
        if link.is_tcp() && self.sessions.out.is_empty() {
            // Send a ping now, because the timer for TCP keep-alive pings starts only with the
            // first frame sent.
            self.sessions.send(&ClientFrame::Ping);
        }
        // Frames may have arrived together with the node's Welcome.
        if let Some(end) = self.take_frames(link) {
            return end;
        }
        loop {
            if self.sessions.out.is_empty() && self.is_finished() {
                return LinkEnd::Finished;
            }
            if let Some(missed) = self.sessions.suspect.filter(|_| !stall.is_silent()) {
                return self.give_up(link, missed);
            }
            let due = self
                .sessions
                .next_timeout()
                .min(self.watches.next_timeout());
            let looks = match stall.is_silent() {
                true => stall.due(|| self.needs_connection_at()),
                false => silence.due().min(silence.doubt_due()),
            };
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
                    if stall.is_silent() {
                        self.resume(link, &mut stall);
                    }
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
                        silence.fit_into(now, self.sessions.lease_end());
                    }
                    if !stall.is_silent() && silence.is_too_long(now, packets) {
                        self.begin_stall(link, &mut stall);
                    }
                    if !self.keeps(link, &mut stall) {
                        return LinkEnd::Lost("the node has stopped answering".to_owned());
                    }
                }
                found = if_any(self.search.as_mut()) => return LinkEnd::Replaced(Box::new(found)),
                () = if_any(closed.as_mut()) => {
                    return LinkEnd::Lost("no program listens there any more".to_owned());
                }
            }
        }
    }

    /// Ends the use of a connection on which a session has missed an answer.
    fn give_up(&self, link: &Link, missed: MissedAnswer) -> LinkEnd {
        let history = self.dialer.dial_history();
        if let Some(error) = history.answer_missed(&link.address, link.round_trip, missed) {
            self.on_short_ttl.unwrap_or(events::short_ttl)(&error);
        }
        LinkEnd::Lost("the node does not answer".to_owned())
    }

    /// Handles a node's silence. Only data ends it: on a route that is cut in one direction, the
    /// node's retransmissions still arrive.
    fn begin_stall(&mut self, link: &Link, stall: &mut Stall) {
        tracing::debug!(address = %link.address, "the node is silent");
        stall.begin(self.clock.now(), self.sessions.lease_end());
        self.sessions.connection_silent();
        self.sessions.send(&ECHO);
    }

    /// Starts the search beside a silent connection when it is due. Returns `false` if the
    /// connection must be closed.
    fn keeps(&mut self, link: &Link, stall: &mut Stall) -> bool {
        // The test kit has no detours, so only a new connection could try this node again.
        if stall.is_silent() && self.clock.is_manual() {
            return false;
        }
        let step = stall.step(self.clock.now(), || self.needs_connection_at());
        if step == Some(StallStep::Search) {
            let address = &link.address;
            self.log
                .lost(self.clock.now(), address, "the node is silent");
            // The silent node may be the relaying follower, so the leader's own address gets a try.
            let member = link.member_address.get().filter(|_| !link.allows_relay);
            self.finder
                .endpoints()
                .fell_silent(address, member.map(String::as_str));
            self.dialer.lost(address);
            self.dialer
                .dial_history()
                .trying(address, "no answer on the open connection");
            self.finder.set_needs_leader(self.needs_leader());
            self.search = Some(self.finder.search(None, self.sessions.lease_end()));
        }
        step != Some(StallStep::Close)
    }

    /// Handles the first data from a node that was silent.
    fn resume(&mut self, link: &Link, stall: &mut Stall) {
        stall.end(self.clock.now());
        self.sessions.connection_resumed();
        if self.search.take().is_some() {
            self.finder.endpoints().silence_ended();
            self.finder.connected(link);
            self.dialer.dial_history().not_redirected();
        }
    }

    /// Sends a frame that shows whether the node is alive, if one is needed.
    fn pulse(&mut self, link: &Link, now: Time, last_sent: Time) {
        let is_waiting = self.needs_connection_at() <= now;
        if link.is_tcp() && (is_waiting || now.since(last_sent) >= PING_WHEN_IDLE) {
            self.sessions.send(&ClientFrame::Ping);
        } else if is_waiting {
            self.sessions.send(&PULSE);
        }
    }

    fn served_by(&mut self, address: &str) {
        if self.finder.endpoints().served(address) {
            self.dialer.served_by(address);
        }
    }

    fn take_frames(&mut self, link: &mut Link) -> Option<LinkEnd> {
        let now = self.clock.now();
        loop {
            match link.next_frame() {
                Ok(Some(redirect @ NodeFrame::Redirect { .. })) => {
                    self.log
                        .lost(now, &link.address, "the node no longer leads");
                    link.unread(redirect);
                    return Some(LinkEnd::Redirected);
                }
                Ok(Some(NodeFrame::Bye { reason } | NodeFrame::Dismissed { reason, .. })) => {
                    return Some(LinkEnd::Lost(reason));
                }
                Ok(Some(NodeFrame::Answer { id, answer, .. })) => {
                    self.dialer.dial_history().served();
                    self.log.answered(now, &link.address, &answer);
                    self.sessions.take_answer(now, id, &answer);
                    self.queries.answer(id, answer);
                }
                Ok(Some(NodeFrame::News { watch, news })) => {
                    self.dialer.dial_history().served();
                    self.served_by(&link.address);
                    self.log.served(now, &link.address);
                    self.watches.take(watch, news, &mut self.sessions);
                }
                Ok(Some(NodeFrame::Members { epoch, members })) => {
                    if let Err(reason) = self.finder.take_members((epoch, members)) {
                        return Some(LinkEnd::Lost(reason));
                    }
                }
                Ok(Some(frame)) => {
                    self.abandoned.observe(&frame);
                    if self.sessions.take_frame(now, frame) {
                        self.log.served(now, &link.address);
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
                    let frame = self.queries.ask(query, reply);
                    if self.sessions.is_up() {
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
            Ok(()) => self.finder.endpoints().configure(config.nodes),
            // `Client::reload` has already validated the configuration, so this error should not
            // happen.
            Err(error) => tracing::error!(
                %error,
                "cannot use the reloaded identity; the client keeps its previous one"
            ),
        }
        self.dialer
            .keep_resolved(self.finder.endpoints().addresses());
    }
}

/// Awaits `future`, or never resolves if there is none.
async fn if_any<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
