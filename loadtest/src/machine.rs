//! CPU and memory use of the machine and its processes, as Linux reports them, and the disk's sync
//! latency.

mod cpu;
pub mod environment;

pub(crate) use cpu::own_cpu_of;
pub use cpu::{CpuMeter, machine_cpu, own_cpu};
pub use environment::Machine;

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

/// Number of samples for the disk's sync latency.
const SYNC_SAMPLES: usize = 200;

/// Upper bound of latency histograms.
const LATENCY_MAX: Duration = Duration::from_secs(3600);

/// Bytes of each append: about a small log record.
const SYNC_BYTES: usize = 128;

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

/// The fields of `/proc/PID/stat` from the third on. The program's name may contain anything, so
/// they are counted behind its closing parenthesis.
fn stat_fields(stat: &str) -> Option<impl Iterator<Item = &str>> {
    let (_, fields) = stat.rsplit_once(')')?;
    Some(fields.split_whitespace())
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

/// Waits until a server and its relay have handled the end of the connections that were closed.
/// Each end wakes the next process at once, so one of them is busy until the last backend has gone.
pub(crate) async fn until_idle(server: u32, relay: Option<u32>) {
    // One check can miss work that moves between processes.
    let mut idle_checks = 0;
    // A server with lasting work of its own, such as a vacuum, is not waited for.
    let limit = Instant::now() + Duration::from_secs(2);
    while idle_checks < 3 && Instant::now() < limit {
        // The pause also lets the forwarders on this thread run.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut processes = family_of(server).into_iter().chain(relay);
        idle_checks = if processes.any(is_busy) {
            0
        } else {
            idle_checks + 1
        };
    }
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

    #[test]
    fn stat_is_parsed_with_any_program_name() {
        let stat = "7 (a) b (c)) S 3 7 7 0 -1 4194560 100 0 0 0 20 10 31 11 20 0 1 0 5 1 1";
        assert_eq!(parent(stat), Some(3));
        assert_eq!(parent(""), None);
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
