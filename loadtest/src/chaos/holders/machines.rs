//! The holders' processes, and the verdict on their answers. The workers last for the whole run,
//! and `lockd lock` for one scene.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd_testbed::process::Process;

use super::plan::{MACHINES, Scene};
use super::report::Outcome;
use super::worker::{COMMAND, OK};
use crate::chaos::clients::Worker;
use crate::chaos::network::Network;
use crate::chaos::network::links::Host;
use crate::chaos::operator::link_as_lockd;
use crate::chaos::reason;
use crate::chaos::worker::EXTERNAL_COMMAND;

const RUST: &str = "rust";

/// The only machine that runs the user's workers, since a JVM costs much CPU time. It loses its
/// route to the leader, which is the only route fault that affects a client on TCP.
const EXTERNAL_MACHINE: u8 = 1;

/// The usual number of holders in a worker. Only the first acquires further locks, since a request
/// makes a client notice a fault sooner.
pub(super) const HOLDERS: usize = 2;

/// `lockd lock` stops its job when about this much of the lease is left. The command uses the Rust
/// client, so all Rust holders must keep this margin.
const MARGIN_MS: u64 = 3200;

const HOLD_RETRIES: usize = 5;

const ANSWER_WITHIN: Duration = Duration::from_secs(60);

pub(super) struct Machines {
    workers: Vec<Program>,
    commands: Vec<Program>,
    lockd: PathBuf,
}

struct Program {
    machine: u8,
    /// The worker's name, which indicates its language.
    name: String,
    holders: usize,
    process: Process,
}

impl Machines {
    pub(super) fn start(
        network: &Network,
        program: &Path,
        directory: &Path,
        external: &[Worker],
    ) -> Result<Machines, String> {
        let mut workers = Vec::new();
        for machine in 1..=MACHINES {
            network
                .program(Host::Client(machine), &[])
                .map_err(reason)?;
            let start =
                |name, words: &[&str]| Program::start(machine, name, words, network, directory);
            workers.push(start(RUST, &[COMMAND])?);
            for worker in external.iter().filter(|_| machine == EXTERNAL_MACHINE) {
                let words = worker.arguments.iter().map(String::as_str);
                workers.push(start(
                    &worker.name,
                    &Vec::from_iter(words.chain(["--hold"])),
                )?);
            }
        }
        Ok(Machines {
            workers,
            commands: Vec::new(),
            lockd: link_as_lockd(program, directory).map_err(reason)?,
        })
    }

    /// Connects new holders, `rust_holders` of them in each Rust worker, and waits for their locks.
    pub(super) async fn hold(
        &mut self,
        rust_holders: usize,
        config: &Path,
        network: &Network,
        directory: &Path,
    ) -> Result<(), String> {
        let (config, lockd) = (config.to_string_lossy(), self.lockd.to_string_lossy());
        for number in 1..=rust_holders {
            let all = self.workers.iter_mut();
            let mut growing = Vec::from_iter(all.filter(|it| number <= HOLDERS || it.name == RUST));
            for worker in &mut growing {
                worker.holders = number;
                worker.ask_to_hold(&config);
            }
            for worker in growing {
                worker.confirm_hold(&config).await?;
            }
        }
        for machine in 1..=MACHINES {
            let lock = format!("machine-{machine}/lockd-lock/1");
            let command = [EXTERNAL_COMMAND, "--", "LOCKD_TRANSPORT=auto", &lockd];
            // The job echoes its input, which shows that it still runs.
            let flags = ["lock", &lock, "--wait=1m", "--config", &config, "--", "cat"];
            let words = [&command[..], &flags].concat();
            let started = Program::start(machine, "lockd-lock", &words, network, directory)?;
            self.commands.push(started);
        }
        for command in &mut self.commands {
            command.tell(OK);
            command.confirm().await?;
        }
        Ok(())
    }

    /// Connects one more holder in each worker, and waits for their locks.
    pub(super) async fn add_holders(&mut self, config: &Path) -> Result<(), String> {
        let config = config.to_string_lossy();
        for worker in &mut self.workers {
            worker.holders += 1;
            worker.ask_to_hold(&config);
        }
        for worker in &mut self.workers {
            worker.confirm_hold(&config).await?;
        }
        Ok(())
    }

    /// Makes a machine try to connect to `address`, without involving its holders.
    pub(super) async fn probe(&mut self, machine: u8, address: &str) -> Result<(), String> {
        let is_wanted = |it: &&mut Program| it.machine == machine && it.name == RUST;
        for worker in self.workers.iter_mut().filter(is_wanted) {
            worker.tell(&format!("probe {address}"));
            worker.confirm().await?;
        }
        Ok(())
    }

    /// Has each worker's first holder acquire a free lock. `when` is a word such as "early".
    pub(super) async fn acquire(
        &mut self,
        when: &str,
        scene: &Scene,
        outcome: &mut Outcome,
    ) -> Result<(), String> {
        for worker in &mut self.workers {
            worker.tell(&format!("acquire {}-{when}", worker.holder(1)));
        }
        for worker in &mut self.workers {
            let answer = worker.answer().await;
            let (Ok(text) | Err(text)) = &answer;
            if text != OK {
                let what = format!("could not acquire a lock {when} in the fault: {text}");
                outcome.violations.push(worker.story(1, scene, &what));
            }
            answer?;
        }
        Ok(())
    }

    /// Records each holder that has lost its lock or its job.
    pub(super) async fn judge(
        &mut self,
        scene: &Scene,
        outcome: &mut Outcome,
    ) -> Result<(), String> {
        for worker in &mut self.workers {
            worker.tell("leases");
            let answer = worker.answer().await?;
            let leases: Result<Vec<u64>, _> = answer.split(' ').map(str::parse).collect();
            let leases = leases.ok().filter(|it| it.len() == worker.holders);
            let leases = leases.ok_or_else(|| reason(worker.process.refused(answer)))?;
            for (number, left) in (1..).zip(leases) {
                outcome.holders += 1;
                let least = outcome.least_lease_ms.entry(worker.name.clone());
                least.and_modify(|it| *it = left.min(*it)).or_insert(left);
                let story = harm(&worker.name, left).map(|it| worker.story(number, scene, &it));
                outcome.violations.extend(story);
            }
        }
        for command in &mut self.commands {
            outcome.holders += 1;
            command.tell(OK);
            if let Err(why) = command.confirm().await {
                let what = format!("stopped its job: {}", why.replace('\n', " "));
                outcome.violations.push(command.story(1, scene, &what));
            }
        }
        Ok(())
    }

    /// Ends all holders.
    pub(super) async fn close(&mut self) -> Result<(), String> {
        self.commands.clear();
        self.workers.iter_mut().for_each(|it| it.tell("close"));
        for worker in &mut self.workers {
            worker.confirm().await?;
        }
        Ok(())
    }
}

impl Program {
    fn start(
        machine: u8,
        name: &str,
        words: &[&str],
        network: &Network,
        directory: &Path,
    ) -> Result<Program, String> {
        let log = directory.join(format!("machine-{machine}-{name}.log"));
        let script = network.script(Host::Client(machine));
        let process = Process::start(
            &format!("{name} on machine {machine}"),
            &script,
            words,
            &log,
        );
        Ok(Program {
            machine,
            name: name.to_owned(),
            holders: 0,
            process: process.map_err(reason)?,
        })
    }

    /// Returns the name of a holder, which is also the name of its lock.
    fn holder(&self, number: usize) -> String {
        format!("machine-{}/{}/{number}", self.machine, self.name)
    }

    fn story(&self, number: usize, scene: &Scene, what: &str) -> String {
        let (holder, faults) = (self.holder(number), scene.faults_of(self.machine));
        format!("with {faults}, the holder {holder} {what}")
    }

    fn ask_to_hold(&mut self, config: &str) {
        self.tell(&format!("hold {} {config}", self.holder(self.holders)));
    }

    /// Waits for the new holder's lock. Retries, because connecting can time out on a busy machine
    /// before any fault has begun.
    async fn confirm_hold(&mut self, config: &str) -> Result<(), String> {
        for _ in 0..HOLD_RETRIES {
            if self.answer().await? == OK {
                return Ok(());
            }
            self.ask_to_hold(config);
        }
        self.confirm().await
    }

    fn tell(&mut self, line: &str) {
        // If the process has exited, reading its answer reports that, with its log.
        let _ = self.process.tell(line);
    }

    async fn answer(&mut self) -> Result<String, String> {
        self.process.next_line(ANSWER_WITHIN).await.map_err(reason)
    }

    async fn confirm(&mut self) -> Result<(), String> {
        match self.answer().await? {
            answer if answer == OK => Ok(()),
            answer => Err(reason(self.process.refused(answer))),
        }
    }
}

/// Describes the harm, if any, to a holder whose lease once had only `left_ms` left.
fn harm(worker: &str, left_ms: u64) -> Option<String> {
    match left_ms {
        0 => Some("lost its lock".to_owned()),
        1..MARGIN_MS if worker == RUST => Some(format!(
            "had only {left_ms} ms of its lease left, so `lockd lock` would have stopped its job"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rust_holders_must_keep_the_margin_of_the_command() {
        assert!(harm(RUST, MARGIN_MS).is_none());
        assert!(harm(RUST, MARGIN_MS - 1).is_some());
        assert!(harm("java", 1).is_none());
        assert!(harm("java", 0).is_some());
    }
}
