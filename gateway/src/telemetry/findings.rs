//! What `gateway check` finds in a server, whatever its kind.

/// How bad a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The fence does not hold, or cannot be used.
    Problem,
    /// A way around the fence that only the operator can judge.
    Note,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    pub what: String,
    /// Statements or commands that mend it.
    pub remedy: Option<String>,
    /// Stale writes may take effect while this finding holds, so the gateway refuses clients.
    pub opens: bool,
}

impl Finding {
    /// Builds a problem with its remedy. A problem stops the service unless it is marked
    /// [`harmless`](Finding::harmless).
    #[must_use]
    pub fn problem(what: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding {
            severity: Severity::Problem,
            what: what.into(),
            remedy: Some(remedy.into()),
            opens: true,
        }
    }

    /// A way around the fence, and what could be done about it.
    #[must_use]
    pub fn note(what: impl Into<String>, remedy: Option<String>) -> Finding {
        Finding {
            severity: Severity::Note,
            what: what.into(),
            remedy,
            opens: false,
        }
    }

    /// Marks a problem that cannot let a stale write through. The gateway logs it and keeps
    /// serving.
    #[must_use]
    pub fn harmless(mut self) -> Finding {
        self.opens = false;
        self
    }
}
