//! Stops all processes of a server, as a paused machine does. Its port still accepts connections.

use rustix::process::{Pid, Signal, kill_process};

use crate::{Server, ServerError};

/// The stopped processes of a server. Dropping this value resumes them.
pub struct Frozen(Vec<Pid>);

impl Frozen {
    /// Stops a server's process and its children.
    ///
    /// # Errors
    /// [`ServerError`], if the server does not run.
    pub fn new(server: &Server) -> Result<Frozen, ServerError> {
        let main = server
            .pid()
            .ok_or_else(|| std::io::Error::other("the server is not running"))?;
        // Stop the main process first, so that it neither starts nor reaps a child meanwhile.
        let mut frozen = Frozen(Vec::new());
        frozen.stop(&main.to_string());
        let children = std::fs::read_to_string(format!("/proc/{main}/task/{main}/children"))?;
        children.split_whitespace().for_each(|it| frozen.stop(it));
        Ok(frozen)
    }

    fn stop(&mut self, number: &str) {
        let pid = number.parse().ok().and_then(Pid::from_raw);
        let stopped = pid.filter(|pid| kill_process(*pid, Signal::STOP).is_ok());
        self.0.extend(stopped);
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for pid in self.0.iter().rev() {
            // Resuming fails only if the process has been killed.
            let _ = kill_process(*pid, Signal::CONT);
        }
    }
}
