//! The system calls that differ between Linux and macOS.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

/// The maximum length of a host name on Linux.
const HOST_NAME_BYTES_MAX: usize = 64;

/// Returns this machine's name: at most 64 bytes, without control characters.
#[must_use]
pub fn host_name() -> String {
    let system = rustix::system::uname();
    let mut name = system
        .nodename()
        .to_string_lossy()
        .replace(char::is_control, "");
    while name.len() > HOST_NAME_BYTES_MAX {
        name.pop();
    }
    name
}

/// Reads the clock that keeps running while the machine sleeps: `CLOCK_BOOTTIME` on Linux, which a
/// time daemon may slew, and `CLOCK_MONOTONIC_RAW` on macOS.
#[must_use]
pub fn boot_clock() -> Duration {
    platform::boot_clock()
}

/// Reads the clock that no time daemon slews, and that stops while the machine sleeps:
/// `CLOCK_MONOTONIC_RAW` on Linux, `CLOCK_UPTIME_RAW` on macOS.
#[must_use]
pub fn raw_clock() -> Duration {
    platform::raw_clock()
}

/// Evicts a file's clean pages from the page cache, so that the next reads come from the device.
///
/// # Errors
/// [`io::ErrorKind::Unsupported`] on macOS.
pub fn drop_cached_pages(file: &File) -> io::Result<()> {
    platform::drop_cached_pages(file)
}

/// Makes the kernel close a TCP connection whose data stays unacknowledged for `limit`
/// (`TCP_USER_TIMEOUT`).
///
/// # Errors
/// [`io::ErrorKind::Unsupported`] on macOS.
pub fn limit_retransmission(socket: impl AsFd, limit: Duration) -> io::Result<()> {
    // Use at least 1 ms, because a timeout of zero would select the kernel's default.
    let millis = u32::try_from(limit.as_millis().max(1)).unwrap_or(u32::MAX);
    platform::limit_retransmission(socket.as_fd(), millis)
}

#[cfg(target_os = "linux")]
mod platform {
    use std::os::fd::BorrowedFd;

    use rustix::fs::{Advice, fadvise};
    use rustix::time::{ClockId, clock_gettime};

    use super::{Duration, File, io};

    pub(super) fn boot_clock() -> Duration {
        Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
    }

    pub(super) fn raw_clock() -> Duration {
        Duration::try_from(clock_gettime(ClockId::MonotonicRaw)).unwrap_or_default()
    }

    pub(super) fn drop_cached_pages(file: &File) -> io::Result<()> {
        Ok(fadvise(file, 0, None, Advice::DontNeed)?)
    }

    pub(super) fn limit_retransmission(socket: BorrowedFd<'_>, millis: u32) -> io::Result<()> {
        Ok(rustix::net::sockopt::set_tcp_user_timeout(socket, millis)?)
    }
}

#[cfg(target_os = "macos")]
mod platform {
    use std::os::fd::BorrowedFd;

    use nix::libc::{CLOCK_MONOTONIC_RAW, CLOCK_UPTIME_RAW, clockid_t};
    use nix::time::ClockId;

    use super::{Duration, File, io};

    pub(super) fn boot_clock() -> Duration {
        read(CLOCK_MONOTONIC_RAW)
    }

    pub(super) fn raw_clock() -> Duration {
        read(CLOCK_UPTIME_RAW)
    }

    fn read(clock: clockid_t) -> Duration {
        let now = ClockId::from_raw(clock).now();
        now.expect("macOS has had this clock since 10.12").into()
    }

    pub(super) fn drop_cached_pages(_: &File) -> io::Result<()> {
        let reason = "macOS cannot evict a file from its cache";
        Err(io::Error::new(io::ErrorKind::Unsupported, reason))
    }

    pub(super) fn limit_retransmission(_: BorrowedFd<'_>, _: u32) -> io::Result<()> {
        let reason = "macOS cannot limit how long data is retransmitted";
        Err(io::Error::new(io::ErrorKind::Unsupported, reason))
    }
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("lockd needs Linux or macOS. On Windows, use the Go or Java client, or WSL");
