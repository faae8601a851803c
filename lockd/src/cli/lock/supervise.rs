//! Supervises the command of `lockd lock`: the job's work must have ended before another client
//! can have the lock.

use std::time::Duration;

use clap::ValueEnum;
use lockd_client::protocol::Millis;
use lockd_client::{GuardState, LockGuard, LostReason, Time, now};
use lockd_runtime::logging::say;
use lockd_runtime::processes;
use rustix::process::Signal;

use super::held;
use super::job::Job;
use super::keeper::{HowEnded, Leftovers, Report};
use super::signals::{Sent, Signals};
use crate::cli::exit::Failure;
use crate::limits::ORPHANS_WAIT_MAX;

/// The action to take on the command when the lock is being lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum OnLost {
    /// Send SIGTERM to the command and its descendants in time, and SIGKILL before anyone else can
    /// have the lock
    Term,
    /// Send SIGKILL to the command and its descendants before anyone else can have the lock
    Kill,
    /// Let the command keep running after the lock is lost; safe only if a fence refuses its late
    /// writes
    Ignore,
}

/// Interval for checking the boot-time clock, because timers stop while the machine is suspended.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How a supervised command ended.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The command exited or was killed. `typed` is a signal from the terminal, such as Ctrl-C,
    /// that arrived while it ran.
    Ended {
        how: HowEnded,
        typed: Option<Signal>,
    },
    /// The lock was lost, or about to be lost, while the command ran.
    Lost(String),
    /// The command was ended for exceeding its time limit. `left` lists the surviving processes.
    TimedOut { left: Option<String> },
}

/// The conditions under which a command has to end.
#[derive(Debug, Clone, Copy)]
pub(super) struct Terms {
    pub(super) lease: Lease,
    pub(super) on_lost: OnLost,
    /// The command's time limit.
    pub(super) at_most: Option<Duration>,
    /// The time between SIGTERM and SIGKILL at that limit.
    pub(super) at_most_grace: Duration,
    /// How long to wait for the command's background processes after its normal end.
    pub(super) background: Option<Duration>,
    /// Whether the command runs under `lockd once`.
    pub(super) is_scheduled: bool,
}

impl Terms {
    /// Returns whether a command gets no signal up to `until`, if its lease ends at `deadline`.
    pub(super) fn spares(&self, state: &GuardState, until: Time, deadline: Time) -> bool {
        let step = step(state, until, deadline, self.lease, self.on_lost, None);
        matches!(step, Step::Wait(_))
    }
}

/// The times at which to signal the command, counted back from the end of the lock's lease.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lease {
    /// The time from a renewal to the end of the lease.
    pub(super) length: Duration,
    /// SIGTERM is sent to the command this long before the lease ends.
    terminate: Duration,
    /// SIGKILL is sent this long before the lease ends, because killed processes take a moment to
    /// exit.
    kill: Duration,
    /// The grace period: SIGKILL follows this long after SIGTERM, unless the end of the lease
    /// requires it earlier.
    grace: Option<Duration>,
}

impl Lease {
    /// Computes when to signal the command, for a session with this TTL. The first signal comes
    /// only after renewals have failed several times: for a third of the lease, or half of it with
    /// `grace`.
    pub(super) fn new(
        ttl: Duration,
        on_lost: OnLost,
        grace: Option<Duration>,
    ) -> Result<Lease, Failure> {
        let millis = Millis(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        let lease = Duration::from(millis.client_lease());
        let kill = (lease / 8).min(KILL_MAX);
        let Some(wanted) = grace else {
            let terminate = lease / 3;
            return Ok(Lease {
                length: lease,
                terminate,
                kill,
                grace,
            });
        };
        if on_lost != OnLost::Term {
            let on_lost = match on_lost {
                OnLost::Kill => "kill",
                _ => "ignore",
            };
            return Err(Failure::usage(format!(
                "--grace and --on-lost {on_lost} do not go together: there is no SIGTERM \
                 before SIGKILL"
            )));
        }
        let most = lease / 2 - kill;
        if wanted > most {
            let [wanted, ttl, most, needed] =
                [wanted, ttl, whole_millis(most), ttl_for(wanted)].map(humantime::format_duration);
            return Err(Failure::usage(format!(
                "--grace {wanted} and --ttl {ttl} do not go together: the command could still be \
                 running when another holder gets the lock; give --grace {most} at most, or --ttl \
                 {needed} at least"
            )));
        }
        Ok(Lease {
            length: lease,
            terminate: kill + wanted,
            kill,
            grace,
        })
    }
}

/// The longest time by which SIGKILL precedes the end of the lease.
const KILL_MAX: Duration = Duration::from_secs(2);

/// Returns a TTL, in whole seconds, whose lease leaves room for `grace`.
fn ttl_for(grace: Duration) -> Duration {
    // The longest grace period that fits a lease is half the lease, minus the smaller of `lease /
    // 8` and `KILL_MAX`.
    let lease = (grace * 8 / 3).min((grace + KILL_MAX) * 2);
    // A client counts a little more than 98 % of the session's TTL as its lease.
    let seconds = (lease.as_secs_f64() / 0.98 + 0.01).ceil();
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

fn whole_millis(span: Duration) -> Duration {
    Duration::from_millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
}

/// The supervisor's next action on the command that runs under the lock.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Leave the command running until this time.
    Wait(Time),
    /// Send SIGTERM, and let the command exit by itself until this time.
    Terminate(Time),
    Kill,
}

/// Decides the action on the command at `now`, given the lock's state. `asked` is the time at which
/// SIGTERM was sent, if it was.
fn step(
    state: &GuardState,
    now: Time,
    deadline: Time,
    lease: Lease,
    on_lost: OnLost,
    asked: Option<Time>,
) -> Step {
    let mut kill = deadline.before(lease.kill);
    let grace_ends = asked.zip(lease.grace).map(|(at, grace)| at.after(grace));
    kill = grace_ends.map_or(kill, |ends| kill.min(ends));
    let terminate = match (state, on_lost) {
        (_, OnLost::Ignore) => return Step::Wait(Time::MAX),
        // Kill the command at once when the lock is lost, unless an operator broke the lock: other
        // clients are then kept out until the lease ends.
        (GuardState::Lost { reason }, _) if !matches!(reason, LostReason::Broken { .. }) => {
            return Step::Kill;
        }
        (GuardState::Lost { .. }, OnLost::Kill) => return Step::Kill,
        (GuardState::Lost { .. }, OnLost::Term) => Time::default(),
        // A late renewal of the lease does not cancel the grace period that began with SIGTERM.
        (_, OnLost::Term) if grace_ends.is_some() => Time::default(),
        (_, OnLost::Term) => deadline.before(lease.terminate),
        (_, OnLost::Kill) => kill,
    };
    if now >= kill {
        Step::Kill
    } else if now >= terminate {
        Step::Terminate(kill)
    } else {
        Step::Wait(terminate)
    }
}

/// Waits for the command to end, and forwards signals to it. If the lock is being lost, ends the
/// command and all its descendants in time. If a signal ends the command, waits for them too.
pub(super) async fn supervise(
    job: &mut Job,
    guard: &LockGuard,
    terms: Terms,
    signals: &mut Signals,
) -> Result<Outcome, Failure> {
    let Terms { lease, on_lost, .. } = terms;
    let mut watch = Watch {
        limit: terms.at_most.map(|span| now().after(span)),
        leftovers: Leftovers {
            background: terms.background,
            is_scheduled: terms.is_scheduled,
        },
        ..Watch::default()
    };
    loop {
        let next = watch.act(job, guard, lease, on_lost);
        let next = next.min(watch.enforce_limit(job, terms.at_most_grace));
        if watch.is_hopeless(guard) {
            watch.left = watch.out_of_reach.take();
            break;
        }
        // The lease may have been renewed after the command had ended.
        if guard.state() == GuardState::Held && watch.finish(job) {
            break;
        }
        let wait = next.since(now()).min(LOOK_EVERY);
        tokio::select! {
            report = job.next() => match report {
                Some(Report::Ended(how)) => {
                    watch.note(guard);
                    watch.ended = Some(how);
                    // A pending signal, such as Ctrl-C, may be the one that ended the command.
                    while let Some(sent) = signals.take() {
                        watch.pass_on(job, sent);
                    }
                    if watch.is_undisturbed(on_lost) && watch.finish(job) {
                        break;
                    }
                }
                Some(Report::Waiting(processes)) => say(format_args!(
                    "{} stays held while waiting for the stopped command's processes: \
                     {processes}; a further signal goes to all of them",
                    held(guard)
                )),
                Some(Report::WaitingForOrphans(processes)) => say(format_args!(
                    "{} stays held for up to {}s while waiting for the killed command's \
                     processes: {processes}; a signal to lockd goes to all of them",
                    held(guard),
                    ORPHANS_WAIT_MAX.as_secs()
                )),
                Some(Report::LeftOrphans(processes)) => say(format_args!(
                    "warning: releasing {} although the killed command's processes still run: \
                     {processes}; end them if they are workers, and start services with `setsid`",
                    held(guard)
                )),
                Some(Report::Left(processes)) => say(format_args!(
                    "warning: {}: the command has left these processes running: {processes}; its \
                     login ends with the lock, so their writes will be refused: let the command \
                     wait for them",
                    held(guard)
                )),
                Some(Report::Spared(left)) if watch.is_timed_out => watch.left = Some(left),
                Some(Report::Spared(processes)) => say(format_args!(
                    "warning: releasing {} although the command's processes still run: \
                     {processes}; end them if they are workers",
                    held(guard)
                )),
                Some(Report::JobOver) => {
                    job.leave();
                    break;
                }
                Some(Report::Overdue) => {
                    watch.note(guard);
                    let why = "lockd was suspended, or got no CPU time to renew the lock";
                    watch.report(guard, why.to_owned());
                }
                Some(Report::OutOfReach { pid, name }) => {
                    processes::warn_out_of_reach(pid, &name);
                    watch.out_of_reach = Some(format!("{pid} ({})", name.escape_debug()));
                }
                None => {
                    job.end_without_keeper().await;
                    let why = "the process that watches over the command was killed, and so the \
                               command was ended";
                    return Err(Failure::other(why));
                }
            },
            sent = signals.next() => watch.pass_on(job, sent),
            _ = guard.lost(), if watch.why.is_none() => watch.note(guard),
            () = tokio::time::sleep(wait) => {}
        }
    }
    Ok(watch.outcome(on_lost))
}

/// The state of supervising a command that runs under a lock.
#[derive(Default)]
struct Watch {
    /// The time at which the command was sent SIGTERM.
    asked: Option<Time>,
    killed: bool,
    /// The command's exit status, kept while its descendants are still being terminated.
    ended: Option<HowEnded>,
    /// A descendant that cannot be killed, for lack of permission.
    out_of_reach: Option<String>,
    /// The processes that have survived `--at-most`.
    left: Option<String>,
    why: Option<String>,
    /// Whether a signal has arrived that may have stopped the command.
    is_signalled: bool,
    /// The last signal from the terminal.
    typed: Option<Signal>,
    /// Whether the keeper has its order for the ended command's descendants.
    is_finishing: bool,
    /// Whether the lock was being lost during the wait for a stopped command's descendants.
    is_cut_short: bool,
    /// The time of the next signal for exceeding `--at-most`.
    limit: Option<Time>,
    is_timed_out: bool,
    leftovers: Leftovers,
}

impl Watch {
    /// Signals the command if the lock's state requires that now. Returns the time of the next
    /// check.
    fn act(&mut self, job: &mut Job, guard: &LockGuard, lease: Lease, on_lost: OnLost) -> Time {
        let (state, now, deadline) = (guard.state(), now(), guard.deadline());
        if on_lost != OnLost::Ignore {
            // The keeper, a helper process, kills the command before the lease ends even if this
            // process is stopped or starved.
            job.end_at(deadline.before(lease.kill / 2));
        }
        match step(&state, now, deadline, lease, on_lost, self.asked) {
            Step::Wait(until) => until,
            Step::Terminate(until) => {
                self.note_doubt(guard);
                if self.asked.is_none() {
                    self.asked = Some(now);
                    job.terminate();
                }
                let grace_ends = lease.grace.map(|grace| now.after(grace));
                grace_ends.map_or(until, |ends| until.min(ends))
            }
            Step::Kill => {
                self.note_doubt(guard);
                if !self.killed {
                    self.killed = true;
                    job.kill();
                }
                Time::MAX
            }
        }
    }

    /// Signals the command if it has exceeded its time limit. Returns the time of the next check.
    fn enforce_limit(&mut self, job: &mut Job, grace: Duration) -> Time {
        // The wait for the processes of a command that nobody stopped has its own limit.
        if self.killed || (self.is_finishing && !self.is_signalled) {
            return Time::MAX;
        }
        if self.limit.take_if(|limit| now() >= *limit).is_some() {
            if self.is_timed_out {
                job.kill_timed_out();
            } else {
                (self.is_timed_out, self.limit) = (true, Some(now().after(grace)));
                job.time_out();
            }
        }
        self.limit.unwrap_or(Time::MAX)
    }

    fn pass_on(&mut self, job: &mut Job, sent: Sent) {
        self.is_signalled |= sent.signal != Signal::CONT;
        if sent.typed {
            self.typed = Some(sent.signal);
        }
        job.signal(sent);
    }

    /// Gives the keeper its last order, once the command has ended. Returns whether the job is
    /// over; if its other processes are awaited or named, the keeper reports that instead.
    fn finish(&mut self, job: &mut Job) -> bool {
        let Some(how) = self
            .ended
            .filter(|_| !self.is_finishing && !self.is_timed_out)
        else {
            return false;
        };
        self.is_finishing = true;
        let waits = self.is_signalled || how.code() != 0 || self.leftovers.background.is_some();
        match waits {
            true => job.finish(self.leftovers),
            false => job.leave(),
        }
        !waits
    }

    /// Whether no loss of the lock, actual or feared, has affected the job.
    fn is_undisturbed(&self, on_lost: OnLost) -> bool {
        self.why.is_none() || on_lost == OnLost::Ignore
    }

    fn outcome(self, on_lost: OnLost) -> Outcome {
        // A command that succeeds despite SIGTERM keeps its status if the lease was renewed.
        let has_recovered =
            self.ended == Some(HowEnded::Exited(0)) && self.is_finishing && !self.is_cut_short;
        let typed = self.typed;
        match self.ended {
            _ if self.is_timed_out => Outcome::TimedOut { left: self.left },
            Some(how) if self.is_undisturbed(on_lost) || has_recovered => {
                Outcome::Ended { how, typed }
            }
            _ => Outcome::Lost(self.why.unwrap_or_default()),
        }
    }

    /// Whether to stop waiting for an unkillable process: the command has ended and the deadline
    /// passed.
    fn is_hopeless(&self, guard: &LockGuard) -> bool {
        self.ended.is_some() && self.out_of_reach.is_some() && now() >= guard.deadline()
    }

    /// Records and reports the loss of the lock, only once.
    fn note(&mut self, guard: &LockGuard) {
        if let GuardState::Lost { reason } = guard.state() {
            self.report(guard, reason.to_string());
        }
    }

    fn note_doubt(&mut self, guard: &LockGuard) {
        self.note(guard);
        self.report(guard, "it could not be renewed in time".to_owned());
    }

    fn report(&mut self, guard: &LockGuard, why: String) {
        self.is_cut_short |= self.is_finishing;
        if self.why.is_none() {
            say(format_args!("{} is being lost: {why}", held(guard)));
            self.why = Some(why);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    fn lease() -> Lease {
        Lease::new(TTL, OnLost::Term, None).expect("no grace is asked for")
    }

    fn with_grace(grace: Duration) -> Lease {
        Lease::new(TTL, OnLost::Term, Some(grace)).expect("it fits")
    }

    const TTL: Duration = Duration::from_secs(10);

    const DEADLINE_MS: u64 = 20_000;

    fn held(now_ms: u64, on_lost: OnLost) -> Step {
        step(
            &GuardState::Held,
            at(now_ms),
            at(DEADLINE_MS),
            lease(),
            on_lost,
            None,
        )
    }

    fn lost(reason: LostReason, now_ms: u64, on_lost: OnLost) -> Step {
        let state = GuardState::Lost { reason };
        step(&state, at(now_ms), at(DEADLINE_MS), lease(), on_lost, None)
    }

    #[test]
    fn sigterm_then_sigkill_precede_the_deadline() {
        let terminate = at(DEADLINE_MS).before(lease().terminate);
        let kill = at(DEADLINE_MS).before(lease().kill);
        assert!(terminate < kill && kill < at(DEADLINE_MS));
        assert_eq!(held(10_300, OnLost::Term), Step::Wait(terminate));
        assert_eq!(held(17_000, OnLost::Term), Step::Terminate(kill));
        assert_eq!(held(19_000, OnLost::Term), Step::Kill);
        assert_eq!(held(17_000, OnLost::Kill), Step::Wait(kill));
        assert_eq!(held(19_000, OnLost::Kill), Step::Kill);
    }

    #[test]
    fn grace_separates_sigterm_from_sigkill() {
        let lease = with_grace(Duration::from_secs(1));
        let asked = at(DEADLINE_MS).before(lease.terminate);
        let kill = asked.after(Duration::from_secs(1));
        assert!(kill < at(DEADLINE_MS));
        let on_time = |state: &GuardState, now, asked| {
            step(state, now, at(DEADLINE_MS), lease, OnLost::Term, asked)
        };
        assert_eq!(
            on_time(&GuardState::Held, asked, None),
            Step::Terminate(kill)
        );
        assert_eq!(on_time(&GuardState::Held, kill, Some(asked)), Step::Kill);

        // After an operator breaks the lock, the grace period limits the wait, although the lease
        // would allow longer.
        let reason = "maintenance".to_owned();
        let broken = GuardState::Lost {
            reason: LostReason::Broken { reason },
        };
        let (early, over) = (at(11_000), at(12_000));
        assert_eq!(on_time(&broken, early, Some(early)), Step::Terminate(over));
        assert_eq!(on_time(&broken, over, Some(early)), Step::Kill);

        // A renewal that succeeds after SIGTERM does not cancel the grace period.
        let renewed = |now| {
            let deadline = at(2 * DEADLINE_MS);
            step(
                &GuardState::Held,
                now,
                deadline,
                lease,
                OnLost::Term,
                Some(early),
            )
        };
        assert_eq!(renewed(early), Step::Terminate(over));
        assert_eq!(renewed(over), Step::Kill);
    }

    #[test]
    fn grace_too_long_for_the_lease_is_refused() {
        for seconds in [1, 3, 6, 7, 60, 600] {
            let grace = Duration::from_secs(seconds);
            let needed = ttl_for(grace);
            Lease::new(needed, OnLost::Term, Some(grace)).expect("what is named as enough is");
            let less = needed * 9 / 10 - Duration::from_secs(1);
            let refused = Lease::new(less, OnLost::Term, Some(grace)).expect_err("too short");
            assert_eq!(refused.code, crate::cli::exit::USAGE);
        }
        let grace = Some(Duration::from_secs(9));
        let refused = Lease::new(TTL, OnLost::Term, grace).expect_err("too long");
        for part in ["--grace 9s", "--ttl 10s", "--grace 3s", "--ttl 23s"] {
            assert!(
                refused.message.contains(part),
                "{part} in {}",
                refused.message
            );
        }
        let refused = Lease::new(TTL, OnLost::Kill, grace).expect_err("no SIGTERM");
        assert!(
            refused.message.contains("--on-lost kill"),
            "{}",
            refused.message
        );
    }

    #[test]
    fn on_lost_ignore_never_signals_the_command() {
        assert_eq!(held(19_999, OnLost::Ignore), Step::Wait(Time::MAX));
        let gone = lost(LostReason::LeaseRanOut, 21_000, OnLost::Ignore);
        assert_eq!(gone, Step::Wait(Time::MAX));
    }

    #[test]
    fn after_a_loss_the_command_is_killed_at_once() {
        assert_eq!(
            lost(LostReason::LeaseRanOut, 20_000, OnLost::Term),
            Step::Kill
        );
        assert_eq!(lost(LostReason::Closed, 11_000, OnLost::Term), Step::Kill);
    }

    #[test]
    fn command_may_run_until_the_lease_ends_after_a_break() {
        let reason = || LostReason::Broken {
            reason: "maintenance".to_owned(),
        };
        let kill = at(DEADLINE_MS).before(lease().kill);
        assert_eq!(lost(reason(), 11_000, OnLost::Term), Step::Terminate(kill));
        assert_eq!(lost(reason(), 19_000, OnLost::Term), Step::Kill);
        assert_eq!(lost(reason(), 11_000, OnLost::Kill), Step::Kill);
    }
}
