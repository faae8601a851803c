//! The time for which a *doubtful* machine, on which the job would probably fail, leaves a run to
//! the others.
//!
//! Nobody can use a head start while the lock is held, so a machine with a fault watches the lock,
//! and counts from its release. If its identity may not read the lock, only its own tries reveal a
//! holder, and it can overlook a release during its first head start.

use std::time::Duration;

use lockd_protocol::client::runs::Job;

use crate::Time;

/// The time for which a machine whose latest run has ended badly lets the others go first.
pub const HEAD_START: Duration = Duration::from_secs(10);

/// The time for which a machine with a fault leaves the free lock to the others. It exceeds
/// [`HEAD_START`], because a machine that has failed once has the better chance.
pub const FAULT_HEAD_START: Duration = Duration::from_secs(20);

/// The delay of a further attempt. An outage of the database may have ended the previous run, and a
/// gateway needs about a second to notice one.
const ATTEMPT_DELAY: Duration = Duration::from_secs(2);

/// A reason why the job would fail if this machine started it now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The job's program or gateway does not work here, but may on another machine.
    Local,
    /// The gateway reports its database as unavailable, so the job would fail on every machine.
    Database,
}

/// One machine's reasons to wait before it competes for the next run.
#[derive(Debug)]
pub(super) struct Yielding {
    /// The name under which the machine records its runs.
    host: String,
    /// The end of the wait that the record asks for.
    record_until: Time,
    fault: Option<Fault>,
    /// The end of the wait for a [`Fault::Local`].
    fault_until: Time,
    /// Whether another session had the lock at the last look or try.
    was_lock_held: bool,
}

impl Yielding {
    pub(super) fn new(host: String) -> Yielding {
        Yielding {
            host,
            record_until: Time::default(),
            fault: None,
            fault_until: Time::default(),
            was_lock_held: false,
        }
    }

    /// Starts the head starts again, for the run that would follow the runs of `job`.
    pub(super) fn restart(&mut self, now: Time, job: Option<&Job>, is_further_attempt: bool) {
        let own = job.and_then(|job| job.runs.iter().find(|run| run.host == self.host));
        self.record_until = match own.is_some_and(|run| run.result.is_bad()) {
            true => now.after(HEAD_START),
            false if is_further_attempt => now.after(ATTEMPT_DELAY),
            false => Time::default(),
        };
        self.fault = None;
    }

    pub(super) fn observe_machine(&mut self, now: Time, fault: Option<Fault>) {
        if std::mem::replace(&mut self.fault, fault) != fault {
            self.fault_until = now.after(FAULT_HEAD_START);
        }
    }

    pub(super) fn observe_lock(&mut self, now: Time, is_held: bool) {
        if std::mem::replace(&mut self.was_lock_held, is_held) || is_held {
            self.fault_until = now.after(FAULT_HEAD_START);
        }
    }

    /// Records that this machine has tried the lock and found it held. The wait is not extended
    /// here: a machine that may not read the lock has to keep trying, or it would not notice the
    /// release.
    pub(super) fn observe_refusal(&mut self) {
        self.was_lock_held = true;
    }

    pub(super) fn watches_lock(&self) -> bool {
        self.fault == Some(Fault::Local)
    }

    /// Returns the time from which the machine competes, if its patience lasts that long.
    pub(super) fn until(&self) -> Time {
        match self.fault {
            None => self.record_until,
            Some(Fault::Local) => self.record_until.max(self.fault_until),
            Some(Fault::Database) => Time::MAX,
        }
    }
}
