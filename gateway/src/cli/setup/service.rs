//! Starts or reloads the gateway of `gateway setup`, and waits for its report. Never restarts it,
//! because that would end running jobs.

use std::path::Path;
use std::time::{Duration, Instant};

use gateway_core::config::Config;
use gateway_core::limits::{RECHECK_PAUSE, RECHECK_TIMEOUT};
use gateway_core::process::in_use;
use lockd_runtime::machine::{Account, Machine};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::unix::UCred;

use super::identity::Identity;
use super::unusable;
use super::verdict::{self, Expected, Reload, Verdict};
use crate::cli::running::Running;
use crate::cli::{Failure, output, runtime};

/// The longest wait for a gateway to work. It outlasts the next periodic check, if that is quick.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const _: () =
    assert!(REPORT_TIMEOUT.as_secs() > RECHECK_PAUSE.as_secs() + RECHECK_TIMEOUT.as_secs());

const POLL_PAUSE: Duration = Duration::from_millis(100);

/// How often a silent gateway is asked before it counts as frozen rather than slow.
const ASK_ATTEMPTS_MAX: u32 = 10;

/// A gateway as a service of this machine.
pub(super) struct Service<'a> {
    pub(super) machine: &'a Machine,
    pub(super) account: Account,
    pub(super) unit: &'a str,
    pub(super) file: &'a Path,
}

impl Service<'_> {
    /// Brings the gateway in line with its file, and returns a warning if doubt remains.
    pub(super) fn apply(
        &self,
        config: &Config,
        cell: &Identity,
    ) -> Result<Option<String>, Failure> {
        let (machine, before) = (self.machine, self.find(config)?);
        let was_active = machine.is_active(self.unit);
        let reload = self.reload(&before, was_active)?;
        if machine.has_systemd() || !matches!(before, Running::Own(..)) {
            self.start(config)?;
        }
        if machine.is_dry_run() {
            return Ok(None);
        }
        let expected = Expected {
            config,
            unit: machine.has_systemd().then_some(self.unit),
            was_active,
            reload,
            needs_cell: matches!(cell, Identity::Accepted(_)),
        };
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            let is_last = Instant::now() > deadline;
            match expected.judge(&self.find(config)?) {
                Verdict::Works { summary, warning } => {
                    output::say(summary);
                    return Ok(warning);
                }
                Verdict::Unconfirmed(warning) => return Ok(Some(warning)),
                Verdict::NotYet(_) if !is_last => std::thread::sleep(POLL_PAUSE),
                Verdict::NotYet(failure) | Verdict::Fails(failure) => return Err(failure),
            }
        }
    }

    fn find(&self, config: &Config) -> Result<Running, Failure> {
        let runtime = runtime()?;
        for _ in 0..ASK_ATTEMPTS_MAX {
            match runtime.block_on(Running::find(config)) {
                Running::Silent => std::thread::sleep(POLL_PAUSE),
                // Any local user can take the name of a status socket.
                Running::Own(_, peer) if ![0, self.account.uid].contains(&peer.uid()) => {
                    return Ok(Running::Unknown);
                }
                found => return Ok(found),
            }
        }
        Ok(Running::Silent)
    }

    /// Reloads a gateway that already runs.
    fn reload(&self, running: &Running, is_active: bool) -> Result<Reload, Failure> {
        let (peer, reload) = match running {
            Running::Own(it, peer) => (Some(peer), Reload::After(it.reloads, *peer)),
            Running::Silent => (None, Reload::Untracked),
            _ => (None, Reload::Needless),
        };
        let announce = || {
            let step = "reload the running gateway; if its server has changed, its sessions end";
            self.machine.step(step)
        };
        if is_active {
            announce();
            self.machine.reload(self.unit).map_err(unusable)?;
        } else if peer.is_some() {
            // A process in another PID namespace has the number 0 here.
            let Some(pid) = peer.and_then(UCred::pid).and_then(Pid::from_raw) else {
                return Ok(Reload::Untracked);
            };
            if announce() && kill_process(pid, Signal::HUP).is_err() {
                return Ok(Reload::Untracked);
            }
        }
        Ok(reload)
    }

    /// Starts the unit, or prints the command. In the second case no gateway reports an unreadable
    /// file, so the files are tested here.
    fn start(&self, config: &Config) -> Result<(), Failure> {
        let can_test = Account::current().uid == 0 && !self.machine.is_dry_run();
        if can_test && !self.machine.has_systemd() {
            for file in in_use::files(config).iter().filter(|file| file.exists()) {
                if !self.account.can_read(file).map_err(unusable)? {
                    return Err(verdict::unreadable(file.display()));
                }
            }
        }
        let started = self.machine.start(self.unit, self.account, self.file);
        started.map(drop).map_err(unusable)
    }
}
