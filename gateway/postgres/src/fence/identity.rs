//! Decides whether a client's session can be fenced, and finds its backend.

use lockd_fence::refusal::Refusal;

use super::incarnation::{self, Backend, Reached};
use crate::Gateway;

const OTHER_DATABASE: Refusal = Refusal::Misplaced(
    "this session is in another database than the one that the gateway fences; connect to the \
     database in the gateway's configuration, or start a gateway for this one. With a test \
     database, use the client's test cell, such as lockd.testing.Cell in Python",
);

/// The facts about a session that its login has revealed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Facts {
    /// `None` if the server has refused to identify itself.
    pub(crate) reached: Option<Reached>,
    /// The process ID that the login announced. A pooler invents it.
    pub(crate) pid: Option<i32>,
    pub(crate) is_superuser: bool,
    pub(crate) is_in_other_database: bool,
}

/// Whether the configuration has guard rules that refuse writes.
pub(crate) fn enforces_rules(gateway: &Gateway) -> bool {
    gateway.has_rules() && !gateway.server.observes
}

/// Returns the session's backend if it has one of its own, or the reason why the session cannot
/// be fenced. Asks over a connection to the server that the session is on.
pub(super) async fn identify(gateway: &Gateway, facts: Facts) -> Result<Option<Backend>, Refusal> {
    if facts.is_in_other_database {
        return Err(OTHER_DATABASE);
    }
    if facts.is_superuser && !gateway.server.allow_superusers {
        return Err(Refusal::SUPERUSER);
    }
    let Some(Reached {
        server, pid, port, ..
    }) = facts.reached
    else {
        return Err(Refusal::Unavailable(incarnation::UNKNOWN.into()));
    };
    if !enforces_rules(gateway) {
        gateway.await_fence().await?;
    }
    if gateway.server.pooled {
        return Ok(None);
    }
    let identity = gateway.admin.identify(server, pid).await;
    let identity = identity.inspect_err(|_| gateway.primary.suspect())?;
    match identity.filter(|it| facts.pid == Some(pid) && it.backend.port == port && it.here) {
        Some(it) if it.superuser && !gateway.server.allow_superusers => Err(Refusal::SUPERUSER),
        Some(it) => Ok(Some(it.backend)),
        None => {
            tracing::warn!(
                pid,
                "a client's session has no PostgreSQL backend of its own; behind a pooler, set \
                 postgres.mode = \"transaction\""
            );
            Ok(None)
        }
    }
}
