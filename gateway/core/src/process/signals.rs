//! Signals to a gateway: SIGTERM and SIGINT end it, and SIGHUP has it read its files again.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Returns the stream of SIGHUPs from now on, or `None` if the handler cannot be installed.
pub(crate) fn hangups() -> Option<Signal> {
    let hangups = signal(SignalKind::hangup());
    hangups
        .inspect_err(|error| {
            tracing::error!(
                %error,
                "cannot handle SIGHUP, so that signal will not reload the configuration"
            )
        })
        .ok()
}

/// The signals that end the program.
pub struct Ends {
    terminate: Signal,
    interrupt: Signal,
}

impl Ends {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// If signals cannot be received.
    pub fn new() -> io::Result<Ends> {
        // Handle SIGHUP from here on, so that it does not end even a gateway that has no
        // certificate to reload.
        drop(hangups());
        Ok(Ends {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for SIGTERM or SIGINT.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
