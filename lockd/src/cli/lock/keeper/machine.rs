//! Decides which of a job's processes the keeper awaits and signals, and when the job is over.
//!
//! ```text
//! Running ─┬─ a signal through lockd ended the command ── Stopped ────┬─ Over
//!          ├─ the command was killed otherwise ────────── Orphaned ───┤
//!          ├─ the command ended normally ──────────────── Background ─┤
//!          └─ --at-most ───────────────────── TimedOut ── Killing ────┘
//! ```
//!
//! A lost lock or the death of `lockd lock` leads from each phase to `Killing`. "Session" always
//! means a Unix session here: leaving the job's session is the only reliable mark of a daemon.
//!
//! This module reads no clock, lists no processes and sends no signal. Times are those of the
//! boot-time clock.

use std::collections::BTreeSet;
use std::time::Duration;

use lockd_runtime::processes::{Pid, Process};
use rustix::process::Signal;

use super::messages::{HowEnded, Leftovers, Order, Report};
use crate::cli::lock::stop::{Arrivals, Received};
use crate::limits::{
    KEEPER_POLL_MAX, KEEPER_POLL_MIN, KEEPER_UNKILLABLE_AFTER, LEFT_NOTICE_PROCESSES_MAX,
    ORPHANS_TERMINATE_AFTER, ORPHANS_WAIT_MAX, STOP_NOTICE_AFTER, STOP_NOTICE_PROCESSES_MAX,
    STOP_TYPED_DELAY_MAX,
};

/// The command's place among the processes at its start.
#[derive(Debug, Clone, Copy)]
pub(super) struct Placement {
    pub(super) keeper: Pid,
    pub(super) command: Pid,
    /// The process group of `lockd lock`, if the command shares it, as it does at a terminal.
    pub(super) shared_group: Option<i32>,
    pub(super) session: i32,
}

#[derive(Debug)]
pub(super) enum Event {
    Order(Order),
    LockdDied,
    CommandEnded(HowEnded),
    /// The keeper has reaped its dead children, and others remain.
    Poll,
    /// The keeper has no children, so all of the command's descendants are dead.
    NoChildren,
    /// The result of [`Action::SignalGroup`].
    GroupSignalled {
        received: Received,
        is_sent: bool,
    },
    /// [`Action::Kill`] lacked the permission for this process.
    KillRefused(Process),
}

#[derive(Debug)]
pub(super) enum Action {
    Report(Report),
    Signal(Process, Signal),
    /// Signal a process group, and answer with the processes that were listed before the signal.
    SignalGroup(Pid, Received),
    Kill(Vec<Process>),
    /// Print the warning of an unkillable process, because `lockd lock` no longer can.
    WarnOutOfReach {
        pid: i32,
        name: String,
    },
}

#[derive(Debug)]
pub(super) struct Machine {
    placement: Placement,
    phase: Phase,
    /// The time at which the phase began.
    since: Duration,
    /// Whether the user was told of the processes that prolong the phase.
    has_notified: bool,
    hold: Hold,
    /// When to kill everything, unless `lockd lock` confirms a renewal.
    end_at: Option<Duration>,
    /// The manner and the time of the command's end.
    ended: Option<(HowEnded, Duration)>,
    /// Whether the job was stopped or has timed out, so that even exit code 0 is no success.
    is_interrupted: bool,
    /// The sessions that belong to the job beside the command's; all of them if `None`.
    sessions: Option<BTreeSet<i32>>,
    arrivals: Arrivals,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The command runs, or `lockd lock` has yet to answer the report of its end.
    Running,
    /// This signal has stopped the command. The rest of the job is awaited without a limit.
    Stopped(Signal),
    /// The command was killed without a stop. Its session is awaited for a limited time.
    Orphaned {
        is_sigterm_due: bool,
        /// The end of the `Background` phase, if one follows.
        background_until: Option<Duration>,
    },
    /// All remaining processes are awaited briefly, because their login ends with the lock.
    Background {
        until: Duration,
    },
    /// The job has had SIGTERM for exceeding `--at-most`.
    TimedOut,
    Killing,
    /// The lock may be released.
    Over,
}

/// The keeper's knowledge of the lock. Daemons are spared only while it is `Held`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hold {
    Held,
    BeingLost,
    /// `lockd lock` is dead.
    Abandoned,
}

impl Machine {
    pub(super) fn new(placement: Placement) -> Machine {
        Machine {
            placement,
            phase: Phase::Running,
            since: Duration::ZERO,
            has_notified: false,
            hold: Hold::Held,
            end_at: None,
            ended: None,
            is_interrupted: false,
            sessions: None,
            arrivals: Arrivals::default(),
        }
    }

    /// Handles an event. `listing` has the keeper's descendants, if [`Machine::needs_listing`].
    /// After each order, the caller reaps children and sends `Poll` or `NoChildren`.
    pub(super) fn handle(
        &mut self,
        now: Duration,
        event: Event,
        listing: &[Process],
    ) -> Vec<Action> {
        match event {
            Event::LockdDied => {
                self.hold = Hold::Abandoned;
                self.enter(now, Phase::Killing);
                Vec::new()
            }
            _ if self.phase == Phase::Over => Vec::new(),
            Event::Order(order) => self.handle_order(now, &order, listing),
            Event::CommandEnded(how) => {
                self.ended = Some((how, now));
                vec![Action::Report(Report::Ended(how))]
            }
            Event::Poll => self.poll(now, listing),
            Event::NoChildren => self.conclude(now, None),
            Event::GroupSignalled { received, is_sent } => self.forward(received, is_sent, listing),
            Event::KillRefused(process) => {
                let (pid, name) = (process.pid.as_raw_pid(), process.name);
                let warning = match self.is_lockd_alive() {
                    true => Action::Report(Report::OutOfReach { pid, name }),
                    false => Action::WarnOutOfReach { pid, name },
                };
                Vec::from_iter(
                    self.take_notice(now, KEEPER_UNKILLABLE_AFTER)
                        .then_some(warning),
                )
            }
        }
    }

    /// Whether this event needs a listing, which is too costly to make while the job just runs.
    pub(super) fn needs_listing(&self, now: Duration, event: &Event) -> bool {
        match event {
            Event::Order(Order::Signal { .. } | Order::Terminate | Order::TimeOut) => true,
            Event::Order(Order::Finish(_)) => self.phase == Phase::Running && self.has_failed(),
            Event::Poll if self.is_overdue(now) => true,
            Event::Poll => !matches!(self.phase, Phase::Running | Phase::Over),
            _ => false,
        }
    }

    /// Returns the longest pause until the next poll. No signal announces a new orphan or a call of
    /// `setsid`; both are likeliest at the start of a phase.
    pub(super) fn pause(&self, now: Duration) -> Duration {
        let backoff = (now.saturating_sub(self.since) / 2).clamp(KEEPER_POLL_MIN, KEEPER_POLL_MAX);
        let pause = match self.phase {
            Phase::Running | Phase::Over => KEEPER_POLL_MAX,
            _ => backoff,
        };
        let deadlines = self.kill_at().into_iter().chain(self.leave_at());
        deadlines.fold(pause, |pause, at| pause.min(at.saturating_sub(now)))
    }

    pub(super) fn placement(&self) -> Placement {
        self.placement
    }

    /// Returns the command's process id, until the command is reaped.
    pub(super) fn command(&self) -> Option<Pid> {
        self.ended.is_none().then_some(self.placement.command)
    }

    pub(super) fn is_lockd_alive(&self) -> bool {
        self.hold != Hold::Abandoned
    }

    /// Whether `lockd lock` and all of the command's descendants are dead.
    pub(super) fn may_expire_session(&self) -> bool {
        (self.phase, self.hold) == (Phase::Over, Hold::Abandoned)
    }

    fn handle_order(&mut self, now: Duration, order: &Order, listing: &[Process]) -> Vec<Action> {
        match *order {
            Order::Signal { number, typed, at } => {
                if let Some(signal) = Signal::from_named_raw(number) {
                    return self.receive(Received { signal, typed, at }, listing);
                }
            }
            Order::Finish(leftovers) => return self.finish(now, leftovers, listing),
            Order::TimeOut => return self.time_out(now, listing),
            Order::KillTimedOut => self.enter(now, Phase::Killing),
            Order::Terminate => {
                self.hold = Hold::BeingLost;
                return self.terminate(self.work(listing));
            }
            Order::Kill => self.kill_everything(now),
            Order::EndAt(time) => self.end_at = Some(time),
            // These orders need no decision.
            Order::Start { .. } | Order::ExpireIfKilled(_) | Order::Leave => {}
        }
        Vec::new()
    }

    fn receive(&mut self, received: Received, listing: &[Process]) -> Vec<Action> {
        match (self.placement.shared_group, self.command()) {
            // The shell has already continued the shared group. If Ctrl-Z has stopped the group
            // again meanwhile, the command would continue alone, and read the shell's input.
            (Some(_), _) if received.signal == Signal::CONT => Vec::new(),
            // Signalling the group as a whole also reaches a child that was forked during the
            // listing. The group's id is the command's, and is reserved until that is reaped.
            (None, Some(group)) if !received.typed => vec![Action::SignalGroup(group, received)],
            _ => self.forward(received, received.typed, listing),
        }
    }

    /// Forwards a signal to the processes that still need it, and records who has missed it.
    fn forward(
        &mut self,
        received: Received,
        group_has_it: bool,
        listing: &[Process],
    ) -> Vec<Action> {
        let Received { signal, typed, at } = received;
        let shared_group = self.placement.shared_group;
        let group = shared_group.unwrap_or(self.placement.command.as_raw_pid());
        let is_for_all = matches!(self.phase, Phase::Stopped(_) | Phase::Orphaned { .. });
        let (mut actions, mut missed, mut sessions) = (Vec::new(), Vec::new(), BTreeSet::new());
        for process in listing {
            // A signal to the shared group, as from Ctrl-C or `kill %1`, can start the clean-up
            // before the listing.
            let is_older = process.started() + STOP_TYPED_DELAY_MAX < at;
            if is_older || shared_group.is_none() {
                sessions.insert(process.session);
            }
            let in_group = process.group == group;
            let is_forwarded = match in_group {
                true => !group_has_it,
                false if is_for_all => self.is_work(process),
                false => !typed && self.command() == Some(process.pid),
            };
            if is_forwarded {
                actions.push(Action::Signal(process.clone(), signal));
            }
            if (is_forwarded || in_group) && !process.ignores(signal) {
                self.arrivals.note_delivery(signal, process);
            } else if is_older || !typed {
                missed.push(process.clone());
            }
        }
        if !matches!(self.phase, Phase::Stopped(_)) && signal != Signal::CONT {
            self.arrivals
                .note(received, self.command(), missed, sessions);
        }
        actions
    }

    /// Chooses the phase that follows the command's end.
    fn finish(&mut self, now: Duration, leftovers: Leftovers, listing: &[Process]) -> Vec<Action> {
        let (Phase::Running, Some((how, at))) = (self.phase, self.ended) else {
            return Vec::new();
        };
        // This order proves that a lease which was in doubt has been renewed.
        let was_in_doubt = std::mem::replace(&mut self.hold, Hold::Held) == Hold::BeingLost;
        let background_until = leftovers.background.map(|wait| now + wait);
        if let Some(stop) = self.arrivals.cause(how, at) {
            // A slow `trap` looks like a survived Ctrl-C, so the command's session is awaited.
            self.is_interrupted = how != HowEnded::Exited(0) || !stop.has_lapsed(at);
            self.sessions = Some(match self.is_interrupted {
                true => stop.sessions.clone(),
                false => BTreeSet::new(),
            });
            self.enter(now, Phase::Stopped(stop.signal));
        } else if how.is_abrupt() {
            // Scripts that start services also end by SIGTERM or with 143, but never by SIGKILL.
            let are_workers =
                leftovers.is_scheduled || how == HowEnded::Killed(Signal::KILL.as_raw());
            let had_sigterm = was_in_doubt && how.is_by(Signal::TERM);
            let is_sigterm_due = are_workers && !had_sigterm;
            self.sessions = Some(BTreeSet::new());
            self.enter(
                now,
                Phase::Orphaned {
                    is_sigterm_due,
                    background_until,
                },
            );
        } else {
            return self.await_background(now, background_until, listing);
        }
        Vec::new()
    }

    fn await_background(
        &mut self,
        now: Duration,
        until: Option<Duration>,
        listing: &[Process],
    ) -> Vec<Action> {
        let Some(until) = until else {
            return self.conclude(now, self.spared(listing));
        };
        self.sessions = None;
        self.enter(now, Phase::Background { until });
        Vec::new()
    }

    fn time_out(&mut self, now: Duration, listing: &[Process]) -> Vec<Action> {
        self.is_interrupted = true;
        self.sessions
            .get_or_insert_with(|| match self.arrivals.stop_in_progress(now) {
                Some(stop) => stop.sessions.clone(),
                None => listing.iter().map(|it| it.session).collect(),
            });
        if !matches!(self.phase, Phase::Stopped(_) | Phase::Killing) {
            self.enter(now, Phase::TimedOut);
        }
        self.terminate(self.work(listing))
    }

    fn poll(&mut self, now: Duration, listing: &[Process]) -> Vec<Action> {
        if self.is_overdue(now) {
            self.kill_everything(now);
            return vec![
                Action::Report(Report::Overdue),
                Action::Kill(self.work(listing)),
            ];
        }
        let is_time_to_leave = self.leave_at().is_some_and(|at| now >= at);
        if is_time_to_leave && self.hold != Hold::Held {
            self.enter(now, Phase::Killing);
        }
        let (work, is_gone) = (self.work(listing), self.is_work_gone(listing));
        match self.phase {
            Phase::Running | Phase::Over => Vec::new(),
            Phase::Orphaned {
                background_until, ..
            } if is_gone => self.await_background(now, background_until, listing),
            _ if is_gone => self.conclude(now, self.spared(listing)),
            Phase::Orphaned { .. } if is_time_to_leave => {
                self.conclude(now, Some(Report::LeftOrphans(describe_left(listing))))
            }
            Phase::Background { .. } if is_time_to_leave => {
                self.conclude(now, Some(Report::Left(describe_left(listing))))
            }
            Phase::Stopped(signal) => self.poll_stopped(now, signal, work),
            Phase::Orphaned { .. } => self.poll_orphaned(now, work),
            Phase::Background { .. } | Phase::TimedOut => Vec::new(),
            Phase::Killing => vec![Action::Kill(work)],
        }
    }

    /// Sends SIGTERM to each orphan that has missed the signal which stopped the command. A living
    /// parent may still need its children, or stop them itself.
    fn poll_stopped(
        &mut self,
        now: Duration,
        signal: Signal,
        mut work: Vec<Process>,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.take_notice(now, STOP_NOTICE_AFTER) {
            let names = describe(&work, STOP_NOTICE_PROCESSES_MAX);
            actions.push(Action::Report(Report::Waiting(names)));
        }
        let stop = self.arrivals.of(signal);
        work.retain(|it| self.is_child(it) && stop.is_some_and(|stop| stop.is_missed_by(it)));
        actions.extend(self.terminate(work));
        actions
    }

    /// Sends the orphans their one SIGTERM. It comes late, because the signal that killed the
    /// command may have reached them too, and a second one would abort their clean-up.
    fn poll_orphaned(&mut self, now: Duration, mut work: Vec<Process>) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.take_notice(now, STOP_NOTICE_AFTER) {
            let names = describe(&work, STOP_NOTICE_PROCESSES_MAX);
            actions.push(Action::Report(Report::WaitingForOrphans(names)));
        }
        if let Phase::Orphaned { is_sigterm_due, .. } = &mut self.phase
            && now >= self.since + ORPHANS_TERMINATE_AFTER
            && std::mem::take(is_sigterm_due)
            && self.hold == Hold::Held
        {
            // The user may have asked the orphans to stop meanwhile.
            let request = self.arrivals.first_request();
            work.retain(|it| request.is_none_or(|request| request.is_missed_by(it)));
            actions.extend(self.terminate(work));
        }
        actions
    }

    fn terminate(&mut self, processes: Vec<Process>) -> Vec<Action> {
        let mut actions = Vec::new();
        for process in processes {
            self.arrivals.note_delivery(Signal::TERM, &process);
            actions.push(Action::Signal(process.clone(), Signal::TERM));
            // A suspended process cannot handle SIGTERM until it is continued.
            if process.is_stopped() {
                actions.push(Action::Signal(process, Signal::CONT));
            }
        }
        actions
    }

    fn kill_everything(&mut self, now: Duration) {
        self.hold = Hold::BeingLost;
        self.enter(now, Phase::Killing);
    }

    fn conclude(&mut self, now: Duration, warning: Option<Report>) -> Vec<Action> {
        self.enter(now, Phase::Over);
        let reports = warning.into_iter().chain([Report::JobOver]);
        reports.map(Action::Report).collect()
    }

    fn enter(&mut self, now: Duration, phase: Phase) {
        if self.phase != phase {
            (self.phase, self.since, self.has_notified) = (phase, now, false);
        }
    }

    /// Returns true once in a phase that has lasted for `delay`.
    fn take_notice(&mut self, now: Duration, delay: Duration) -> bool {
        now >= self.since + delay && !std::mem::replace(&mut self.has_notified, true)
    }

    /// Names the processes that outlive a failed job, because a worker can look like a daemon.
    fn spared(&self, listing: &[Process]) -> Option<Report> {
        let is_any_left = listing.iter().any(|it| !it.has_ended());
        (self.has_failed() && is_any_left).then(|| Report::Spared(describe_left(listing)))
    }

    fn has_failed(&self) -> bool {
        self.is_interrupted || self.ended.is_some_and(|(how, _)| how.code() != 0)
    }

    fn is_overdue(&self, now: Duration) -> bool {
        self.kill_at().is_some_and(|at| now >= at)
    }

    /// Returns the lease's deadline, unless it can no longer change anything.
    fn kill_at(&self) -> Option<Duration> {
        match (self.phase, self.hold) {
            (Phase::Over, _) | (Phase::Killing, Hold::BeingLost | Hold::Abandoned) => None,
            _ => self.end_at,
        }
    }

    /// Returns the end of the phase's wait, if that is limited.
    fn leave_at(&self) -> Option<Duration> {
        match self.phase {
            Phase::Orphaned { .. } => Some(self.since + ORPHANS_WAIT_MAX),
            Phase::Background { until } => Some(until),
            _ => None,
        }
    }

    /// Whether the listing proves that only daemons remain.
    ///
    /// A listing is not atomic: it misses the child of a process that forks and exits meanwhile.
    /// But that child's ancestor among the keeper's children stays listed until the keeper reaps
    /// it, so such a zombie counts as work. An empty listing means that `/proc` hides the children.
    fn is_work_gone(&self, listing: &[Process]) -> bool {
        let counts = |it: &Process| self.is_work(it) && (!it.has_ended() || self.is_child(it));
        self.ended.is_some() && !listing.is_empty() && !listing.iter().any(counts)
    }

    /// Returns the living processes that the lock protects.
    fn work(&self, listing: &[Process]) -> Vec<Process> {
        let living = listing.iter().filter(|it| !it.has_ended());
        living.filter(|it| self.is_work(it)).cloned().collect()
    }

    fn is_work(&self, process: &Process) -> bool {
        // A command that calls `setsid` gives its own id to its new session.
        let commands = [self.placement.session, self.placement.command.as_raw_pid()];
        let others = self.sessions.as_ref();
        self.hold != Hold::Held
            || commands.contains(&process.session)
            || others.is_none_or(|others| others.contains(&process.session))
    }

    fn is_child(&self, process: &Process) -> bool {
        process.parent == self.placement.keeper.as_raw_pid()
    }
}

/// Lists the living processes of all sessions for a message.
fn describe_left(listing: &[Process]) -> String {
    let living = Vec::from_iter(listing.iter().filter(|it| !it.has_ended()).cloned());
    describe(&living, LEFT_NOTICE_PROCESSES_MAX)
}

/// Lists the ids and names of processes for a message, and abbreviates a long list.
fn describe(all: &[Process], named_max: usize) -> String {
    let describe = |it: &Process| format!("{} ({})", it.pid.as_raw_pid(), it.name.escape_debug());
    let mut names = Vec::from_iter(all.iter().take(named_max).map(describe));
    if all.len() > names.len() {
        names.push(format!("and {} more", all.len() - names.len()));
    }
    names.join(", ")
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod world;
