//! Trace spans for clients' work under their tickets: see [`lockd_protocol::spans`].

use std::time::Instant;

use lockd_fence::set::TicketSet;
use lockd_protocol::spans::SPANS;
use lockd_protocol::types::Token;
use tracing::{Level, enabled, trace};

/// A span of work under tickets, which ends on drop.
#[derive(Debug)]
pub struct Work {
    what: &'static str,
    begun: Instant,
    set: TicketSet,
}

impl Work {
    /// Begins a span, or returns `None` if there are no tickets or tracing is off.
    pub fn begin(what: &'static str, set: &TicketSet) -> Option<Work> {
        let is_traced = !set.is_empty() && enabled!(target: SPANS, Level::TRACE);
        is_traced.then(|| Work {
            what,
            begun: Instant::now(),
            set: set.clone(),
        })
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let micros = u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        for presented in self.set.tickets() {
            let (token, lock, what) = (presented.token.0, presented.lock.as_str(), self.what);
            trace!(target: SPANS, token, lock, micros, "{what}");
        }
    }
}

/// Traces the refusal of a ticket, or of a write under it.
pub(super) fn refused(token: Token, lock: &str, resource: &str, code: &str) {
    let (token, micros) = (token.0, 0_u64);
    trace!(target: SPANS, token, lock, resource, code, micros, "refused");
}
