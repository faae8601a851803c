//! CPU and memory use of the machine and its processes, as Linux reports them, and the disk's sync
//! latency.

pub mod environment;

pub use environment::Machine;

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rustix::time::ClockId;

/// Number of samples for the disk's sync latency.
const SYNC_SAMPLES: usize = 200;

/// Upper bound of latency histograms.
const LATENCY_MAX: Duration = Duration::from_secs(3600);

/// Bytes of each append: about a small log record.
const SYNC_BYTES: usize = 128;

/// CPU time of this process so far, user and system.
#[must_use]
pub fn own_cpu() -> Duration {
    let spent = rustix::time::clock_gettime(ClockId::ProcessCPUTime);
    Duration::try_from(spent).unwrap_or_default()
}

/// Returns the user and system CPU time of a process and all its descendants, including exited
/// ones. Zero if the process is gone.
#[must_use]
pub fn cpu_of(pid: u32) -> Duration {
    let spent = |pid: &u32| {
        let ended_children = ended_children_ticks(&stat_of(*pid)).unwrap_or_default();
        own_cpu_of(*pid).unwrap_or_default() + ticks(ended_children)
    };
    family_of(pid).iter().map(spent).sum()
}

/// Returns the CPU time of a process without its children. Uses its CPU clock, because `/proc`
/// rounds down to ticks, which loses most of the time of a server with one process per client.
pub(crate) fn own_cpu_of(pid: u32) -> Option<Duration> {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(pid).ok()?);
    let clock = nix::time::clock_getcpuclockid(pid).ok()?;
    nix::time::clock_gettime(clock).ok().map(Duration::from)
}

/// Returns a process and all its current descendants.
pub(crate) fn family_of(pid: u32) -> Vec<u32> {
    let parents = parents();
    let mut family = vec![pid];
    let mut next = 0;
    while let Some(&parent) = family.get(next) {
        let children = parents.iter().filter(|(_, of)| *of == parent);
        family.extend(children.map(|(child, _)| child));
        next += 1;
    }
    family
}

/// Every process of this machine with its parent.
fn parents() -> Vec<(u32, u32)> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid| Some((pid, parent(&stat_of(pid))?)))
        .collect()
}

fn stat_of(pid: u32) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default()
}

/// Extracts the parent's process ID from the text of `/proc/PID/stat`.
fn parent(stat: &str) -> Option<u32> {
    stat_fields(stat)?.nth(1)?.parse().ok()
}

/// User plus system ticks of the process's children that have ended, with theirs, out of
/// `/proc/PID/stat`.
fn ended_children_ticks(stat: &str) -> Option<u64> {
    let mut fields = stat_fields(stat)?.skip(13);
    let mut next = || fields.next()?.parse::<u64>().ok();
    Some(next()? + next()?)
}

/// The fields of `/proc/PID/stat` from the third on. The program's name may contain anything, so
/// they are counted behind its closing parenthesis.
fn stat_fields(stat: &str) -> Option<impl Iterator<Item = &str>> {
    let (_, fields) = stat.rsplit_once(')')?;
    Some(fields.split_whitespace())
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

/// Returns the proportional set size of a process and all its descendants, in bytes. Zero if the
/// process is gone.
#[must_use]
pub fn memory_of(pid: u32) -> u64 {
    family_of(pid).into_iter().map(own_memory_of).sum()
}

/// Returns the proportional set size of a process without its descendants, in bytes.
#[must_use]
pub fn own_memory_of(pid: u32) -> u64 {
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"));
    proportional_bytes(&rollup.unwrap_or_default()).unwrap_or_default()
}

fn proportional_bytes(rollup: &str) -> Option<u64> {
    Some(kib_of(rollup, "Pss:")? * 1024)
}

/// Returns the peak resident memory of a process, in bytes. Zero if the process is gone.
#[must_use]
pub fn peak_memory_of(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    kib_of(&status, "VmHWM:").unwrap_or_default() * 1024
}

/// Returns whether a process has a thread of this name.
#[must_use]
pub fn has_thread(pid: u32, name: &str) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    threads.into_iter().flatten().flatten().any(|thread| {
        let found = std::fs::read_to_string(thread.path().join("comm"));
        found.is_ok_and(|found| found.trim_end() == name)
    })
}

/// Returns whether a thread of a process is running, or waiting for a processor or a disk.
pub(crate) fn is_busy(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    threads.into_iter().flatten().flatten().any(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        let state = stat_fields(&stat).and_then(|mut fields| fields.next());
        matches!(state, Some("R" | "D"))
    })
}

fn kib_of(text: &str, field: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// How fast the disk under a directory makes small appends durable.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct SyncLatency {
    /// The median sync latency, in microseconds.
    pub p50: f64,
    /// The 99th percentile of the sync latency, in microseconds.
    pub p99: f64,
    /// The file system's type and device.
    #[serde(default)]
    pub filesystem: String,
}

impl SyncLatency {
    /// Returns the bytes written to the device so far, or `None` if it is not a block device.
    #[must_use]
    pub fn written(&self) -> Option<u64> {
        let (_, device) = self.filesystem.rsplit_once(" on /dev/")?;
        let stat = std::fs::read_to_string(format!("/sys/class/block/{device}/stat")).ok()?;
        // The kernel counts 512-byte sectors, regardless of the device's sector size.
        let sectors: u64 = stat.split_whitespace().nth(6)?.parse().ok()?;
        Some(sectors * 512)
    }
}

/// Measures the latency of an append and `fdatasync` in `directory`.
///
/// # Errors
/// When the file cannot be written there.
pub fn sync_latency(directory: &Path) -> std::io::Result<SyncLatency> {
    let mut file = tempfile::tempfile_in(directory)?;
    let mut histogram = latencies();
    for _ in 0..SYNC_SAMPLES {
        let start = Instant::now();
        file.write_all(&[b'.'; SYNC_BYTES])?;
        file.sync_data()?;
        histogram.saturating_record(nanoseconds(start.elapsed()));
    }
    let microseconds = |quantile| histogram.value_at_quantile(quantile) as f64 / 1000.0;
    Ok(SyncLatency {
        p50: microseconds(0.5),
        p99: microseconds(0.99),
        filesystem: environment::filesystem_of(directory),
    })
}

/// Creates a latency histogram in nanoseconds, with three significant digits from a microsecond to
/// an hour.
#[must_use]
pub fn latencies() -> Histogram<u64> {
    // Creating the histogram cannot fail, because these bounds are valid.
    Histogram::new_with_bounds(1000, nanoseconds(LATENCY_MAX), 3)
        .unwrap_or_else(|error| panic!("the histogram's bounds are wrong: {error}"))
}

/// Converts a duration to nanoseconds, saturating.
#[must_use]
pub fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_found_by_its_name() {
        let is_there = || has_thread(std::process::id(), "named-for-test");
        assert!(!is_there());
        let thread = std::thread::Builder::new().name("named-for-test".into());
        assert!(thread.spawn(is_there).unwrap().join().unwrap());
    }
    use lockd_testbed::process::Process;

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

    #[test]
    fn stat_is_parsed_with_any_program_name() {
        let stat = "7 (a) b (c)) S 3 7 7 0 -1 4194560 100 0 0 0 20 10 31 11 20 0 1 0 5 1 1";
        assert_eq!(ended_children_ticks(stat), Some(42));
        assert_eq!(parent(stat), Some(3));
        assert_eq!(ended_children_ticks(""), None);
        assert_eq!(parent(""), None);
    }

    #[test]
    fn cpu_time_has_sub_tick_resolution() {
        let mut family = Family::start();
        let (shell, child) = (family.shell.pid(), family.child);
        // Only the shell's child uses CPU time. An empty command costs far less than a clock tick,
        // so a CPU time counted in ticks could not rise after each one.
        for _ in 0..5 {
            let before = cpu_of(shell);
            assert_eq!(family.run(":"), "done");
            until(|| cpu_of(shell) > before);
        }
        until(|| cpu_of(shell) == own_cpu_of(shell).unwrap() + own_cpu_of(child).unwrap());
        assert_eq!(own_cpu_of(u32::MAX), None);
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
    fn cpu_time_includes_exited_children() {
        let mut family = Family::start();
        let (shell, child) = (family.shell.pid(), family.child);
        let count = "i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done";
        while own_cpu_of(child).unwrap() < ticks(10) {
            assert_eq!(family.run(count), "done");
        }
        let with_child = cpu_of(shell);
        assert!(with_child >= ticks(10));
        assert_eq!(family.run("exit"), "ended");
        assert_eq!(family_of(shell), [shell]);
        // The kernel rounds an exited child's user time and its system time down to ticks.
        assert!(cpu_of(shell) + ticks(2) >= with_child);
    }

    #[test]
    fn busy_time_leaves_out_idle_and_waiting() {
        assert_eq!(
            busy_ticks("cpu  1 2 4 100 100 8 16 32 0 0\ncpu0 1 1"),
            Some(63)
        );
        assert_eq!(busy_ticks("cpu  1 2"), None);
    }

    #[test]
    fn memory_is_the_proportional_share() {
        let rollup = "5581-7ffc ---p 0 [rollup]\nRss:  1 kB\nPss:    12 kB\nPss_Dirty: 3 kB\n";
        assert_eq!(proportional_bytes(rollup), Some(12 * 1024));
    }

    #[test]
    fn this_process_uses_memory_and_time() {
        assert!(memory_of(std::process::id()) > 0);
        // Leave out the children of other tests, because the peak is that of this process alone.
        let memory = own_memory_of(std::process::id());
        // Allow a margin: the kernel updates a process's peak memory in per-CPU batches, so the
        // value can lag.
        assert!(memory > 0 && peak_memory_of(std::process::id()) >= memory / 2);
        assert!(own_cpu() > Duration::ZERO);
        assert!(machine_cpu() > Duration::ZERO);
    }

    #[test]
    fn the_disk_s_latency_can_be_measured() {
        let directory = tempfile::tempdir().unwrap();
        let latency = sync_latency(directory.path()).unwrap();
        assert!(latency.p50 > 0.0 && latency.p99 >= latency.p50);
    }
}
