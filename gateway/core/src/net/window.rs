//! Exempts a server that merely does not read from the limit on unacknowledged data.
//!
//! Bytes in the kernel have passed the gateway's checks, and must not be retransmitted long after a
//! failback. `TCP_USER_TIMEOUT` ensures that, but also ends a connection whose peer keeps its
//! window closed, as a server does while a batch waits for a lock. So the option is lifted while
//! the window is closed and the server's host answers the kernel's probes. At all other times the
//! kernel enforces the limit, even for a gateway that is paused or killed.

use std::io;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// The number of inspections of a busy connection within its limit.
const LOOKS_PER_LIMIT: u32 = 24;

/// The length of Linux's `struct tcp_info` up to `tcpi_snd_wnd`.
const INFO_BYTES: usize = 232;

/// Watches the send window of one connection to a server.
pub(super) struct Window {
    limit: Duration,
    /// Runs while the kernel may have bytes to deliver.
    timer: Option<Pin<Box<Sleep>>>,
    is_exempt: bool,
    last: Queue,
}

/// The state of a connection's send queue in the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Queue {
    Empty,
    /// Data or a probe of the window awaits its acknowledgement.
    InFlight,
    /// The peer has answered the last transmission, and has no room.
    Blocked,
}

impl Window {
    /// `limit` is the connection's `TCP_USER_TIMEOUT`.
    pub(super) fn new(limit: Duration) -> Window {
        Window {
            limit,
            timer: None,
            is_exempt: false,
            last: Queue::Empty,
        }
    }

    pub(super) fn is_exempt(&self) -> bool {
        self.is_exempt
    }

    pub(super) fn note_write(&mut self) {
        self.timer
            .get_or_insert_with(|| Box::pin(sleep(self.limit / LOOKS_PER_LIMIT)));
    }

    /// Inspects the connection if that is due, and wakes the task for the next inspection.
    pub(super) fn watch(&mut self, cx: &mut Context<'_>, stream: &TcpStream) -> io::Result<()> {
        while let Some(timer) = &mut self.timer
            && timer.as_mut().poll(cx).is_ready()
        {
            let next = Instant::now() + self.limit / LOOKS_PER_LIMIT;
            timer.as_mut().reset(next);
            let queue = Queue::of(stream);
            match (std::mem::replace(&mut self.last, queue), queue) {
                (_, Queue::Empty) => {
                    self.timer = None;
                    self.set_exempt(stream, false)?;
                }
                // The answer to a probe may be on its way.
                (Queue::Blocked, Queue::InFlight) => {}
                _ => self.set_exempt(stream, queue == Queue::Blocked)?,
            }
        }
        Ok(())
    }

    /// Lifts or restores the limit. The kernel counts it from the first unanswered transmission or
    /// the closing of the window, and not from this call.
    pub(super) fn set_exempt(&mut self, stream: &TcpStream, is_exempt: bool) -> io::Result<()> {
        if is_exempt != self.is_exempt {
            // The kernel accepts no longer limit than this, which is 24 days.
            let longest = Duration::from_millis(i32::MAX.unsigned_abs().into());
            let limit = if is_exempt { longest } else { self.limit };
            lockd_runtime::os::limit_retransmission(stream, limit)?;
            self.is_exempt = is_exempt;
        }
        Ok(())
    }
}

/// Whether the kernel still has bytes to deliver on this connection.
pub(super) fn has_backlog(stream: &TcpStream) -> bool {
    Queue::of(stream) != Queue::Empty
}

impl Queue {
    /// Returns `Empty` if the system does not report the state, so that the limit stays.
    fn of(stream: &TcpStream) -> Queue {
        Queue::parse(&tcp_info(stream)).unwrap_or(Queue::Empty)
    }

    /// Reads a `struct tcp_info` of `<linux/tcp.h>`, which only grows at its end.
    fn parse(info: &[u8]) -> Option<Queue> {
        let field = |at: usize| Some(u32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
        let (probes, unacked, notsent_bytes) = (*info.get(3)?, field(24)?, field(144)?);
        let (since_data_sent, since_ack, send_window) = (field(44)?, field(56)?, field(228));
        Some(match (unacked, notsent_bytes) {
            (0, 0) => Queue::Empty,
            (0, _) if probes == 0 => Queue::Blocked,
            // A peer that is short of memory drops data for which it has offered room.
            (1.., _) if send_window == Some(0) && since_ack <= since_data_sent => Queue::Blocked,
            _ => Queue::InFlight,
        })
    }
}

/// Returns the option `TCP_INFO`, or no bytes if the system lacks it.
#[expect(unsafe_code, reason = "rustix, nix and socket2 do not wrap TCP_INFO")]
fn tcp_info(stream: &TcpStream) -> Vec<u8> {
    use std::ffi::{c_int, c_void};
    use std::os::fd::AsRawFd;

    const IPPROTO_TCP: c_int = 6;
    const TCP_INFO: c_int = 11;
    unsafe extern "C" {
        fn getsockopt(
            fd: c_int,
            level: c_int,
            name: c_int,
            to: *mut c_void,
            len: *mut u32,
        ) -> c_int;
    }
    if !cfg!(target_os = "linux") {
        return Vec::new();
    }
    let (mut info, mut length) = (vec![0_u8; INFO_BYTES], INFO_BYTES as u32);
    let (fd, to) = (stream.as_raw_fd(), info.as_mut_ptr().cast());
    // SAFETY: `stream` keeps the descriptor open, and the kernel writes at most `length` bytes.
    let status = unsafe { getsockopt(fd, IPPROTO_TCP, TCP_INFO, to, &raw mut length) };
    info.truncate(if status == 0 { length as usize } else { 0 });
    info
}
