//! The result that the checks of both Redis fences return.

use super::profile::Profile;
use crate::telemetry::findings::Finding;

/// The result of checking the fence on one Redis server.
#[derive(Default)]
pub(super) struct Report {
    pub(super) run_id: String,
    pub(super) findings: Vec<Finding>,
    /// The server's properties that the fence depends on; `None` if the check ended early.
    pub(super) profile: Option<Profile>,
}
