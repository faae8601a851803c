//! Invariant 22: no client renews, uses or closes the session of another client.
//!
//! Simulated clients try to, with sequence numbers that no session ever reaches. No such request
//! may enter the log or be answered as if it came from the session's owner.

use lockd_core::state::command::Command;
use lockd_protocol::Sequence;
use lockd_protocol::client::{NodeFrame, Outcome};

use super::{Verdict, must};

pub(crate) const NAME: &str = "22 nobody uses another client's session";

/// The sequence or renewal number that marks a simulated client's attempt to use another client's
/// session.
pub(crate) const STRANGE: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(crate) struct OwnSessionsOnly {
    pub(crate) checked: u64,
}

impl OwnSessionsOnly {
    pub(crate) fn on_command(&mut self, command: &Command) -> Verdict {
        let strange = match command {
            Command::Request { sequence, .. } | Command::Refuse { sequence, .. } => {
                *sequence == Sequence(STRANGE)
            }
            _ => false,
        };
        must(!strange, NAME, || format!("in the log: {command:?}"))
    }

    /// Checks a frame that a node sent to a client.
    pub(crate) fn on_told(&mut self, frame: &NodeFrame) -> Verdict {
        let (strange, refused) = match frame {
            NodeFrame::KeptAlive { number, .. } => (*number == STRANGE, false),
            NodeFrame::Reply {
                sequence, outcome, ..
            } => {
                let refused = matches!(outcome, Outcome::Refused(_));
                (*sequence == Sequence(STRANGE), refused)
            }
            _ => return Ok(()),
        };
        self.checked += u64::from(strange);
        must(!strange || refused, NAME, || format!("said: {frame:?}"))
    }
}
