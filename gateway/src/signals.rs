//! What signals mean to a gateway: SIGTERM and SIGINT end it, SIGHUP has it read its files again.
//! At a terminal, SIGHUP means that the terminal was closed, and ends the gateway like any other
//! program.

use std::io::{self, IsTerminal as _};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Each SIGHUP from now on; `None` where it ends the program.
pub(crate) fn hangups() -> Option<Signal> {
    if io::stdin().is_terminal() {
        return None;
    }
    let hangups = signal(SignalKind::hangup());
    hangups
        .inspect_err(|error| tracing::error!(%error, "SIGHUP cannot be received"))
        .ok()
}

/// The signals that end the program.
pub(crate) struct Ends {
    terminate: Signal,
    interrupt: Signal,
}

impl Ends {
    /// Receives them from now on.
    ///
    /// # Errors
    /// If signals cannot be received.
    pub(crate) fn new() -> io::Result<Ends> {
        // Handle SIGHUP from here on, so that it does not end even a gateway that has no
        // certificate to reload.
        drop(hangups());
        Ok(Ends {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next one.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
