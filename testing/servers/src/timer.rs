//! A kernel timer (timerfd). The runtime's timers have millisecond resolution, and an open loop
//! that sent each request up to a millisecond late would mostly measure that delay.

use std::io;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::net::unix::pipe::Receiver;

/// Wakes one task at a given time.
///
/// The runtime cannot wrap a timerfd without `unsafe`, so it is wrapped as a pipe. Only readiness
/// and reads are needed, and those work alike for both.
pub struct Timer(Receiver);

impl Timer {
    /// Creates a timer in the current runtime.
    ///
    /// # Errors
    /// If too many files are open.
    pub fn new() -> io::Result<Timer> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        Ok(Timer(Receiver::from_owned_fd_unchecked(timer)?))
    }

    /// Sleeps until `at`. If that has passed, only yields to other tasks.
    ///
    /// # Errors
    /// If setting or reading the timerfd fails.
    pub async fn sleep_until(&self, at: Instant) -> io::Result<()> {
        let span = at.saturating_duration_since(Instant::now());
        if span.is_zero() {
            tokio::task::yield_now().await;
            return Ok(());
        }
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once(span))?;
        loop {
            self.0.readable().await?;
            match self.0.try_read(&mut [0; 8]) {
                Ok(_) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }
}

fn once(span: Duration) -> Itimerspec {
    Itimerspec {
        it_interval: Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        },
        // Use the longest possible timeout if the duration does not fit into a `Timespec`.
        it_value: Timespec::try_from(span).unwrap_or(Timespec {
            tv_sec: i64::MAX,
            tv_nsec: 0,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn reused_timer_never_wakes_early() {
        let timer = Timer::new().unwrap();
        for wait_us in [0, 300, 1, 2000] {
            let at = Instant::now() + Duration::from_micros(wait_us);
            timer.sleep_until(at).await.unwrap();
            assert!(Instant::now() >= at);
        }
        let given_up = timer.sleep_until(Instant::now() + Duration::from_secs(3600));
        let _ = tokio::time::timeout(Duration::from_millis(1), given_up).await;
        let at = Instant::now() + Duration::from_micros(100);
        timer.sleep_until(at).await.unwrap();
        assert!(Instant::now() >= at);
    }
}
