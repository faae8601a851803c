//! Measures the wall and CPU time of each step, for the table at the end of a run.
//!
//! A step's CPU time is that of the programs which it started, with all descendants that their
//! parents waited for. A server that outlives its test is missing from that sum, so the table also
//! has the CPU time of the whole machine as an upper bound.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::fs;
use std::process::Child;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The steps that have ended, in that order.
static STEPS: Mutex<Vec<Step>> = Mutex::new(Vec::new());

thread_local! {
    /// The CPU time of all programs that this thread has run.
    static CPU: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// One row of the table.
struct Step {
    name: String,
    wall: Duration,
    cpu: Duration,
}

/// Divides the wall time of a test program among its modules.
///
/// The stable test harness reports no times. So each result is charged the time since the previous
/// one, which is a fair estimate because the tests of a module run one after another.
#[derive(Default)]
pub(crate) struct Modules {
    last: Option<Instant>,
    times: BTreeMap<String, Duration>,
}

impl Modules {
    /// Reads a line of the test program's output.
    pub(crate) fn read(&mut self, line: &str, now: Instant) {
        if line.starts_with("running ") {
            self.last = Some(now);
        }
        let result = line
            .strip_prefix("test ")
            .and_then(|it| it.split_once(" ... "));
        if let Some((name, _)) = result
            && let Some(last) = self.last.replace(now)
            && let Some((module, _)) = name.rsplit_once("::")
        {
            let outer = Vec::from_iter(module.split("::").take(2)).join("::");
            *self.times.entry(outer).or_default() += now - last;
        }
    }
}

impl fmt::Display for Modules {
    /// Lists the modules that took a second or more, the slowest first.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = Vec::from_iter(self.times.iter().map(|(name, time)| (time.as_secs(), name)));
        rows.sort_unstable();
        for (seconds, name) in rows.into_iter().rev().filter(|(seconds, _)| *seconds > 0) {
            writeln!(formatter, "xtask: {seconds:>4} s in {name}")?;
        }
        Ok(())
    }
}

/// Runs a whole command, and prints the table of its steps even if it fails.
pub(crate) fn with_table<T>(run: impl FnOnce() -> T) -> T {
    let (started, machine) = (Instant::now(), machine_cpu());
    let result = run();
    let steps = STEPS.lock().unwrap_or_else(PoisonError::into_inner);
    let machine = machine_cpu().saturating_sub(machine);
    println!("{}", table(&steps, started.elapsed(), machine));
    result
}

/// Runs a step, and adds its times to the row of this name. Steps must not be nested.
pub(crate) fn step<T>(name: &str, run: impl FnOnce() -> T) -> T {
    let (started, before) = (Instant::now(), CPU.get());
    let result = run();
    let (wall, cpu) = (started.elapsed(), CPU.get() - before);
    let mut steps = STEPS.lock().unwrap_or_else(PoisonError::into_inner);
    match steps.iter_mut().find(|step| step.name == name) {
        Some(step) => (step.wall, step.cpu) = (step.wall + wall, step.cpu + cpu),
        None => steps.push(Step {
            name: name.to_owned(),
            wall,
            cpu,
        }),
    }
    result
}

/// Adds the CPU time of a child that has exited, and is not yet reaped, to this thread's step.
pub(crate) fn count(child: &Child) {
    let stat = fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap_or_default();
    CPU.set(CPU.get() + from_ticks(process_ticks(&stat)));
}

/// Sums `utime`, `stime`, `cutime` and `cstime` in the text of `/proc/PID/stat`.
fn process_ticks(stat: &str) -> u64 {
    // The program's name is in parentheses, and may itself contain spaces and parentheses.
    let (_, fields) = stat.rsplit_once(')').unwrap_or_default();
    let times = fields.split_whitespace().skip(11).take(4);
    times.flat_map(str::parse::<u64>).sum()
}

/// Returns the time that all CPUs have spent in user and kernel code since the machine started.
fn machine_cpu() -> Duration {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let user_nice_system = stat.split_whitespace().skip(1).take(3);
    from_ticks(user_nice_system.flat_map(str::parse::<u64>).sum())
}

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second())
}

/// Formats a time as minutes and seconds.
pub(crate) fn clock(time: Duration) -> String {
    format!("{}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

fn table(steps: &[Step], wall: Duration, machine: Duration) -> String {
    let mut text = format!("\n{:<48}{:>7}{:>7}\n", "step (min:s)", "wall", "CPU");
    let rows = steps.iter().map(|step| (&*step.name, step.wall, step.cpu));
    let totals = [
        (
            "all steps, side by side",
            wall,
            steps.iter().map(|step| step.cpu).sum(),
        ),
        ("the whole machine, with other programs", wall, machine),
    ];
    for (name, wall, cpu) in rows.chain(totals) {
        let _ = writeln!(text, "{name:<48}{:>7}{:>7}", clock(wall), clock(cpu));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_is_charged_the_time_before_its_results() {
        let (mut modules, start) = (Modules::default(), Instant::now());
        for (second, line) in [
            (5, "running 4 tests"),
            (6, "test a::one ... ok"),
            (8, "test b::c::d::two ... FAILED"),
            (9, "test b::c::three ... ok"),
            (9, "test e::four ... ignored"),
        ] {
            modules.read(line, start + Duration::from_secs(second));
        }
        let expected = "xtask:    3 s in b::c\nxtask:    1 s in a\n";
        assert_eq!(modules.to_string(), expected);
    }

    #[test]
    fn the_time_of_a_process_includes_its_children() {
        let stat = "7 (a) b (c) Z 1 7 7 0 -1 4194304 90 80 0 0 1 20 300 4000 20 0 1 0 555";
        assert_eq!(process_ticks(stat), 4321);
    }

    #[test]
    fn the_table_sums_cpu_time_but_not_wall_time() {
        let seconds = Duration::from_secs;
        let steps = [("a", 61, 100), ("b", 50, 25)].map(|(name, wall, cpu)| Step {
            name: name.to_owned(),
            wall: seconds(wall),
            cpu: seconds(cpu),
        });
        let table = table(&steps, seconds(70), seconds(130));
        let total = table.lines().find(|line| line.starts_with("all steps"));
        assert!(total.unwrap().ends_with("   1:10   2:05"), "{table}");
    }
}
