//! The findings of `gateway check`, for any kind of server.

pub use lockd_runtime::machine::quoted;

/// The severity of a finding of `gateway check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The fence does not hold, or cannot be used.
    Problem,
    /// The check has found a way to bypass the fence, whose risk only the operator can judge.
    Note,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub severity: Severity,
    pub what: String,
    /// Statements or commands that fix the finding.
    pub remedy: Option<String>,
    /// Stale writes may take effect while this finding holds, so the gateway refuses clients.
    pub opens: bool,
    /// The one tenant's schema in which the fence is open. The gateway then refuses only the
    /// statements for that schema.
    pub tenant: Option<String>,
    /// Whether the gateway refuses only tickets while the fence is open, and serves other work.
    pub is_only_for_tickets: bool,
    /// Whether only guard rules are affected, and not tickets or logins.
    pub is_only_for_rules: bool,
}

impl Finding {
    /// The ways forward from a fence that is older than that of release 0.11.0.
    pub const UPGRADE: &str = "upgrade through 0.11.0, or stop all gateways, run this \
        release's `gateway install`, and start the new programs";

    /// Builds a problem with its remedy. A problem stops the service unless it is marked
    /// [`harmless`](Finding::harmless).
    #[must_use]
    pub fn problem(what: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding {
            severity: Severity::Problem,
            what: what.into(),
            remedy: Some(remedy.into()),
            opens: true,
            tenant: None,
            is_only_for_tickets: false,
            is_only_for_rules: false,
        }
    }

    /// Builds a note about a way around the fence, with an optional remedy.
    #[must_use]
    pub fn note(what: impl Into<String>, remedy: Option<String>) -> Finding {
        Finding {
            severity: Severity::Note,
            what: what.into(),
            remedy,
            opens: false,
            tenant: None,
            is_only_for_tickets: false,
            is_only_for_rules: false,
        }
    }

    /// Whether the gateway refuses all clients while this finding holds.
    #[must_use]
    pub fn stops_service(&self) -> bool {
        self.opens && self.tenant.is_none() && !self.is_only_for_tickets
    }

    /// Marks a problem that does not concern work without a ticket.
    #[must_use]
    pub fn only_for_tickets(mut self) -> Finding {
        self.is_only_for_tickets = true;
        self
    }

    /// Marks a problem that cannot let a stale write through. The gateway logs it and keeps
    /// serving.
    #[must_use]
    pub fn harmless(mut self) -> Finding {
        self.opens = false;
        self
    }
}
