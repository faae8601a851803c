//! Decides whether a signal has stopped the command, and which of its processes have missed it.
//!
//! A shell dies of SIGTERM at once while its children continue, so a stopped job keeps its lock
//! until its last process has ended. Processes that missed the signal get one SIGTERM, because a
//! script's `helper &` ignores SIGINT, and `nohup` ignores SIGHUP. Processes that started after the
//! signal are the job's clean-up, and get none. Unix sessions that were created after the signal
//! are daemons that the clean-up has restarted, and are not even awaited.
//!
//! A *stop* is Ctrl-C, or SIGINT, SIGTERM or SIGQUIT sent to `lockd`. SIGHUP, SIGUSR1 and SIGUSR2
//! often ask for a reload, so they count only if the command dies of them, or fails within 5 s. The
//! keeper's `machine` applies these rules, in which "session" means a Unix session:
//!
//! | the command | the lock waits for | lockd's own signals |
//! |---|---|---|
//! | exits without a stop, or dies of SIGPIPE | nothing | none |
//! | does so under `once --login` | all processes, for up to 5 s | none |
//! | is killed without a stop (1) | its session, for up to 60 s | one SIGTERM after 10 s (2) |
//! | ends after a stop | all but new sessions (3) | one SIGTERM where the stop was missed (4) |
//! | exits with 0, over 5 s after Ctrl-C (5) | its session | as after a stop, in that session |
//! | exceeds `--at-most` | all but new sessions (3) | SIGTERM, and SIGKILL after the grace |
//! | is losing its lock | all processes, until the lease ends | as `--on-lost` says |
//! | outlives a killed `lockd` | all processes, until the lease ends | SIGKILL |
//!
//! 1. It dies of another signal, or exits with 137 or 143. `--at-most` no longer applies then.
//! 2. Only under `once`, or if the command itself died of SIGKILL.
//! 3. These are the sessions created since the stop or the limit. If the command runs for more than
//!    5 s after Ctrl-C and is then stopped again, the later stop counts.
//! 4. A worker's own children get their SIGTERM only after the worker has exited.
//! 5. A console does this, because Ctrl-C only cancels its current line.
//!
//! This module reads no clock and sends no signal. Times are those of the boot-time clock.

use std::collections::BTreeSet;
use std::time::Duration;

use lockd_runtime::processes::{Pid, Process};
use rustix::process::Signal;

use super::keeper::HowEnded;
use crate::limits::{STOP_CTRL_C_LAPSES_AFTER, STOP_FAILURE_DELAY_MAX};

/// A signal that `lockd lock` has received.
#[derive(Debug, Clone, Copy)]
pub(super) struct Received {
    pub(super) signal: Signal,
    /// Whether the terminal has sent the signal to the command's process group too.
    pub(super) typed: bool,
    pub(super) at: Duration,
}

/// The arrivals of the signals that may have stopped the command: at most one for each signal.
#[derive(Debug, Default)]
pub(super) struct Arrivals(Vec<Arrival>);

#[derive(Debug)]
pub(super) struct Arrival {
    pub(super) signal: Signal,
    /// The job's Unix sessions when the stop began.
    pub(super) sessions: BTreeSet<i32>,
    /// The time of the signal's latest arrival.
    at: Duration,
    /// Whether the signal has asked the command to stop. SIGHUP may only ask for a reload.
    is_request: bool,
    is_ctrl_c: bool,
    /// The processes that existed then, and did not get the signal or ignored it.
    missed: Vec<Process>,
}

impl Arrival {
    /// Whether this is a Ctrl-C that may only have cancelled a line in a console.
    pub(super) fn has_lapsed(&self, now: Duration) -> bool {
        self.is_ctrl_c && now.saturating_sub(self.at) > STOP_CTRL_C_LAPSES_AFTER
    }

    /// Whether the process has missed this signal, and had no request to stop since.
    pub(super) fn is_missed_by(&self, process: &Process) -> bool {
        self.missed.iter().any(|it| it.is(process))
    }
}

impl Arrivals {
    /// Records a signal, the existing processes that have `missed` it, and the existing sessions.
    pub(super) fn note(
        &mut self,
        Received { signal, typed, at }: Received,
        command: Option<Pid>,
        missed: Vec<Process>,
        sessions: BTreeSet<i32>,
    ) {
        let is_request = asks_to_stop(signal) && !missed.iter().any(|it| Some(it.pid) == command);
        let is_ctrl_c = typed && signal == Signal::INT;
        let sessions = self
            .stop_in_progress(at)
            .map_or(sessions, |it| it.sessions.clone());
        // Keep the first request, because the clean-up may be running when the user repeats it.
        self.0.retain(|it| it.signal != signal || it.is_request);
        match self.0.iter_mut().find(|it| it.signal == signal) {
            Some(first) => {
                (first.at, first.sessions) = (at, sessions);
                first.is_ctrl_c &= is_ctrl_c;
            }
            None => self.0.push(Arrival {
                signal,
                sessions,
                at,
                is_request,
                is_ctrl_c,
                missed,
            }),
        }
    }

    /// Records that a process has had a signal. Many programs abandon their clean-up at a second
    /// request to stop, so this process needs none for an earlier signal.
    pub(super) fn note_delivery(&mut self, signal: Signal, process: &Process) {
        if asks_to_stop(signal) {
            for arrival in &mut self.0 {
                arrival.missed.retain(|it| it.pid != process.pid);
            }
        }
    }

    /// Returns the signal that has stopped the command; `None` if none has.
    pub(super) fn cause(&self, how: HowEnded, now: Duration) -> Option<&Arrival> {
        // `trap 'exit 1' HUP` differs from a reload only in the failure that follows.
        let precedes_failure =
            |it: &&Arrival| how.code() != 0 && now.saturating_sub(it.at) <= STOP_FAILURE_DELAY_MAX;
        let cause = self.0.iter().find(|it| how.is_by(it.signal));
        let cause = cause
            .or(self.stop_in_progress(now))
            .or(self.first_request());
        cause.or(self.0.iter().rfind(precedes_failure))
    }

    /// Returns the first request to stop that has not lapsed.
    pub(super) fn stop_in_progress(&self, now: Duration) -> Option<&Arrival> {
        self.0
            .iter()
            .find(|it| it.is_request && !it.has_lapsed(now))
    }

    pub(super) fn first_request(&self) -> Option<&Arrival> {
        self.0.iter().find(|it| it.is_request)
    }

    pub(super) fn of(&self, signal: Signal) -> Option<&Arrival> {
        self.0.iter().find(|it| it.signal == signal)
    }
}

fn asks_to_stop(signal: Signal) -> bool {
    matches!(signal, Signal::TERM | Signal::INT | Signal::QUIT)
}

#[cfg(test)]
mod tests {
    use super::HowEnded::{Exited, Killed};
    use super::*;

    fn note(arrivals: &mut Arrivals, signal: Signal, missed: Vec<Process>) {
        let (typed, at) = (false, Duration::ZERO);
        arrivals.note(
            Received { signal, typed, at },
            None,
            missed,
            BTreeSet::new(),
        );
    }

    fn process() -> Process {
        Process::read(rustix::process::getpid()).expect("it runs")
    }

    #[test]
    fn a_stop_is_told_from_a_signal_that_the_command_survives() {
        let (hup, int, term) = (Signal::HUP, Signal::INT, Signal::TERM);
        let (soon, late) = (STOP_FAILURE_DELAY_MAX, STOP_FAILURE_DELAY_MAX * 2);
        for (signals, how, now, cause) in [
            (&[][..], Killed(15), soon, None),
            (&[term], Exited(0), late, Some(term)),
            (&[hup], Killed(1), late, Some(hup)),
            (&[hup], Exited(129), late, Some(hup)),
            (&[hup], Exited(1), soon, Some(hup)),
            (&[hup], Exited(1), late, None),
            (&[hup], Exited(0), soon, None),
            (&[hup, int, term], Exited(1), soon, Some(int)),
            (&[int, term], Killed(15), soon, Some(term)),
        ] {
            let mut arrivals = Arrivals::default();
            for &signal in signals {
                note(&mut arrivals, signal, Vec::new());
            }
            let found = arrivals.cause(how, now).map(|it| it.signal);
            assert_eq!(found, cause, "{signals:?} {how:?}");
        }
    }

    #[test]
    fn a_repeated_request_does_not_note_the_clean_up() {
        let mut arrivals = Arrivals::default();
        for (signal, noted) in [(Signal::HUP, 1), (Signal::TERM, 0)] {
            note(&mut arrivals, signal, Vec::new());
            note(&mut arrivals, signal, vec![process()]);
            assert_eq!(arrivals.of(signal).expect("noted").missed.len(), noted);
        }
    }
}
