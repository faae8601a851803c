//! CPU time of this process, of a server with its child processes, and of the whole machine.

use std::collections::BTreeMap;
use std::time::Duration;

use rustix::time::ClockId;

use super::{family_of, stat_fields, stat_of};

/// Measures the user and system CPU time of a process and all its descendants.
///
/// Linux reports the time of a running process exactly, but that of exited children only in clock
/// ticks, usually of 10 ms. The total can therefore fall when a child exits. The meter adds up
/// running and exited processes separately, so that this rounding cannot hide work of running ones.
pub struct CpuMeter {
    pid: u32,
    start: Reading,
}

/// The CPU times of a process and its descendants at one moment, by process ID.
type Reading = BTreeMap<u32, Times>;

#[derive(Clone, Copy, Default)]
struct Times {
    own: Duration,
    exited_children: Duration,
}

impl CpuMeter {
    /// Starts measuring the process `pid` and its descendants.
    #[must_use]
    pub fn start(pid: u32) -> CpuMeter {
        let start = read(family_of(pid), times_of);
        CpuMeter { pid, start }
    }

    /// Returns the CPU time since the start, or zero if the process is gone. If children have
    /// exited, their share can be wrong by two ticks for each parent.
    #[must_use]
    pub fn spent(&self) -> Duration {
        spent_between(&self.start, &read(family_of(self.pid), times_of))
    }
}

/// Reads the times of `family`, in which parents come before their children.
fn read(mut family: Vec<u32>, times_of: impl Fn(u32) -> Option<Times>) -> Reading {
    loop {
        let times = family.iter().filter_map(|&pid| Some((pid, times_of(pid)?)));
        let reading: Reading = times.collect();
        if family.iter().all(|pid| reading.contains_key(pid)) {
            return reading;
        }
        // A child has exited, and Linux has added its CPU time to its parent's counter. That may
        // have happened after the parent was read, so read the remaining processes again.
        family.retain(|pid| reading.contains_key(pid));
    }
}

fn spent_between(start: &Reading, end: &Reading) -> Duration {
    let (mut by_running, mut by_exited) = (Duration::ZERO, Duration::ZERO);
    for (pid, now) in end {
        let before = start.get(pid).copied().unwrap_or_default();
        by_running += now.own.saturating_sub(before.own);
        by_exited += now.exited_children.saturating_sub(before.exited_children);
    }
    // A parent is charged with its child's whole life, including the time before the start.
    let exited = start.iter().filter(|(pid, _)| !end.contains_key(pid));
    let before_start = exited.map(|(_, times)| times.own + times.exited_children);
    by_running + by_exited.saturating_sub(before_start.sum())
}

fn times_of(pid: u32) -> Option<Times> {
    Some(Times {
        exited_children: ticks(exited_children_ticks(&stat_of(pid))?),
        own: own_cpu_of(pid)?,
    })
}

/// CPU time of this process so far, user and system.
#[must_use]
pub fn own_cpu() -> Duration {
    let spent = rustix::time::clock_gettime(ClockId::ProcessCPUTime);
    Duration::try_from(spent).unwrap_or_default()
}

/// Returns the CPU time of a process without its children. Uses its CPU clock, because `/proc`
/// rounds down to ticks, which loses most of the time of a server with one process per client.
pub(crate) fn own_cpu_of(pid: u32) -> Option<Duration> {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(pid).ok()?);
    let clock = nix::time::clock_getcpuclockid(pid).ok()?;
    nix::time::clock_gettime(clock).ok().map(Duration::from)
}

/// Extracts the user and system ticks of all exited descendants from the text of `/proc/PID/stat`.
fn exited_children_ticks(stat: &str) -> Option<u64> {
    let mut fields = stat_fields(stat)?.skip(13);
    let mut next = || fields.next()?.parse::<u64>().ok();
    Some(next()? + next()?)
}

/// CPU time that all processors together have spent on anything but idling.
#[must_use]
pub fn machine_cpu() -> Duration {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    ticks(busy_ticks(&stat).unwrap_or_default())
}

/// Busy ticks out of the first line of `/proc/stat`: user, nice, system, irq, softirq and steal.
/// Steal is the time that the host of a virtual machine has given to other guests.
fn busy_ticks(stat: &str) -> Option<u64> {
    let fields: Vec<u64> = stat
        .lines()
        .next()?
        .split_whitespace()
        .skip(1)
        .map_while(|field| field.parse().ok())
        .collect();
    let busy = [0, 1, 2, 5, 6, 7].iter().filter_map(|&at| fields.get(at));
    (fields.len() > 6).then(|| busy.sum())
}

fn ticks(count: u64) -> Duration {
    let per_second = rustix::param::clock_ticks_per_second().max(1);
    Duration::from_secs_f64(count as f64 / per_second as f64)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::path::Path;
    use std::time::Instant;

    use lockd_testbed::process::Process;

    use super::*;

    /// A timeout that only a hang reaches.
    const PATIENCE: Duration = Duration::from_secs(60);

    /// A shell whose child runs each line of the input as a command, and then prints `done`. The
    /// shell prints `ended` after the child's exit. Other tests cannot disturb this process tree.
    struct Family {
        shell: Process,
        child: u32,
        _directory: tempfile::TempDir,
    }

    impl Family {
        fn start() -> Family {
            let directory = tempfile::tempdir().unwrap();
            let script = r#"(while read -r line; do eval "$line"; echo done; done)
                echo ended; read -r forever"#;
            let log = directory.path().join("log");
            let mut shell = Process::start("sh", Path::new("sh"), &["-c", script], &log).unwrap();
            shell.tell(":").unwrap();
            assert_eq!(shell.read_line(PATIENCE).unwrap(), "done");
            let [_, child] = family_of(shell.pid())[..] else {
                panic!("the shell must have exactly one child");
            };
            Family {
                shell,
                child,
                _directory: directory,
            }
        }

        /// Makes the child run a command, and returns the next line of output.
        fn run(&mut self, command: &str) -> String {
            self.shell.tell(command).unwrap();
            self.shell.read_line(PATIENCE).unwrap()
        }
    }

    /// Polls a condition. The kernel may add a process's CPU time only when it goes to sleep.
    #[track_caller]
    fn until(holds: impl Fn() -> bool) {
        let start = Instant::now();
        while !holds() {
            assert!(start.elapsed() < PATIENCE, "timed out");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Builds a reading from tuples of a process ID, the process's own CPU time, and the CPU time
    /// of its exited children. Times are in milliseconds.
    fn reading(processes: &[(u32, u64, u64)]) -> Reading {
        let entry = |&(pid, own, exited_children)| {
            let [own, exited_children] = [own, exited_children].map(Duration::from_millis);
            let times = Times {
                own,
                exited_children,
            };
            (pid, times)
        };
        processes.iter().map(entry).collect()
    }

    #[test]
    fn exit_of_a_child_does_not_hide_the_work_of_another() {
        // Process 2 exits after 8 ms of CPU time, which Linux rounds down to zero ticks. Meanwhile,
        // process 3 uses 2 ms.
        let start = reading(&[(1, 50, 0), (2, 8, 0), (3, 5, 0)]);
        let end = reading(&[(1, 50, 0), (3, 7, 0)]);
        assert_eq!(spent_between(&start, &end).as_millis(), 2);
    }

    #[test]
    fn only_the_time_since_the_start_counts() {
        // Between the readings, process 2 uses 300 ms of CPU time and exits. Process 3 starts and
        // uses 4 ms, and a child of process 3 uses 20 ms and exits.
        let start = reading(&[(1, 50, 1000), (2, 200, 100)]);
        let end = reading(&[(1, 51, 1600), (3, 4, 20)]);
        assert_eq!(spent_between(&start, &end).as_millis(), 1 + 300 + 4 + 20);
        assert_eq!(spent_between(&start, &start), Duration::ZERO);
        assert_eq!(spent_between(&start, &Reading::new()), Duration::ZERO);
    }

    #[test]
    fn child_that_exits_during_a_reading_is_counted_once() {
        let before_exit = reading(&[(1, 50, 0), (2, 300, 0)]);
        let after_exit = reading(&[(1, 50, 300)]);
        for reads_before_exit in 0..=2 {
            let reads = Cell::new(0);
            let times_of = |pid| match reads.replace(reads.get() + 1) < reads_before_exit {
                true => before_exit.get(&pid).copied(),
                false => after_exit.get(&pid).copied(),
            };
            let total = spent_between(&Reading::new(), &read(vec![1, 2], times_of));
            assert_eq!(total.as_millis(), 350, "{reads_before_exit}");
        }
    }

    #[test]
    fn cpu_time_has_sub_tick_resolution() {
        let mut family = Family::start();
        let (shell, child) = (family.shell.pid(), family.child);
        // Only the shell's child uses CPU time. An empty command costs far less than a clock tick,
        // so a CPU time counted in ticks could not rise after each one.
        for _ in 0..5 {
            let meter = CpuMeter::start(shell);
            assert_eq!(family.run(":"), "done");
            until(|| meter.spent() > Duration::ZERO);
        }
        let meter = since_birth(shell);
        until(|| meter.spent() == own_cpu_of(shell).unwrap() + own_cpu_of(child).unwrap());
        assert_eq!(own_cpu_of(u32::MAX), None);
    }

    fn since_birth(pid: u32) -> CpuMeter {
        let start = Reading::new();
        CpuMeter { pid, start }
    }

    #[test]
    fn cpu_time_includes_exited_children() {
        let mut family = Family::start();
        let (shell, child) = (family.shell.pid(), family.child);
        let count = "i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done";
        while own_cpu_of(child).unwrap() < ticks(10) {
            assert_eq!(family.run(count), "done");
        }
        let (whole_life, late) = (since_birth(shell), CpuMeter::start(shell));
        let with_child = whole_life.spent();
        assert!(with_child >= ticks(10));
        assert_eq!(family.run("exit"), "ended");
        assert_eq!(family_of(shell), [shell]);
        // The kernel rounds an exited child's user time and its system time down to ticks.
        assert!(whole_life.spent() + ticks(2) >= with_child);
        // The shell has worked to print its line, and the child's rounded time must not hide that.
        until(|| late.spent() > Duration::ZERO);
    }

    #[test]
    fn process_is_counted_with_all_its_descendants() {
        let mut started = Family::start();
        let own = std::process::id();
        let family = family_of(own);
        assert_eq!(family[0], own);
        assert!(family.contains(&started.shell.pid()) && family.contains(&started.child));
        assert_eq!(started.run("exit"), "ended");
        assert!(!family_of(own).contains(&started.child));
    }

    #[test]
    fn ticks_are_parsed_with_any_program_name() {
        let stat = "7 (a) b (c)) S 3 7 7 0 -1 4194560 100 0 0 0 20 10 31 11 20 0 1 0 5 1 1";
        assert_eq!(exited_children_ticks(stat), Some(42));
        assert_eq!(exited_children_ticks(""), None);
    }

    #[test]
    fn busy_time_leaves_out_idle_and_waiting() {
        assert_eq!(
            busy_ticks("cpu  1 2 4 100 100 8 16 32 0 0\ncpu0 1 1"),
            Some(63)
        );
        assert_eq!(busy_ticks("cpu  1 2"), None);
    }
}
