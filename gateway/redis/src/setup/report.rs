//! The result that the checks of both Redis fences return.

use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::findings::Finding;

use crate::fence::profile::Profile;

/// The result of checking the fence on one Redis server.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) run_id: String,
    pub(crate) findings: Vec<Finding>,
    /// The server's properties that the fence depends on; `None` if the check ended early.
    pub(crate) profile: Option<Profile>,
    /// The users with `nopass`, except for `default`, which each connection tests for itself.
    pub(crate) passwordless: Vec<String>,
    /// Whether the check ended at its last finding because the gateway's login or rights were
    /// refused. The report then says nothing about the rights of applications.
    pub(crate) is_inconclusive: bool,
}

impl Report {
    /// Converts an inconclusive report into an error. A running gateway keeps its last findings
    /// then, whereas `gateway check` and a starting gateway treat the report as a problem.
    pub(crate) fn if_conclusive(mut self) -> Result<Report, CallError> {
        // The findings before the last one were established.
        let is_open = self.findings.iter().rev().skip(1).any(|it| it.opens);
        match self.findings.pop_if(|_| self.is_inconclusive && !is_open) {
            Some(finding) => Err(CallError::Unsupported(finding.what)),
            None => Ok(self),
        }
    }
}
