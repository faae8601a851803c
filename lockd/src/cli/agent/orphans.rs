//! Releases *orphans*: kept locks that an earlier agent has left in the cell.
//!
//! Each kept lock has a dedicated session, and session ids are never reused. So closing the session
//! with the right tag frees no other grant. An orphan is never renewed, because its agent may still
//! be running, and would release the lock at the time that it has promised.

use hyper::{Response, StatusCode};
use lockd_client::{Client, QueryError};
use lockd_protocol::client::Refusal::{NoRight, OtherIdentity};
use lockd_protocol::{LockName, SessionId};
use serde_json::json;

use super::DESCRIPTION_PREFIX;
use super::answer::{self, Answer};
use super::keeping::{PATIENCE, not_kept};
use super::keys::Proof;
use super::request::Refusal;

const ENDED: &str = "its `hold` time was over, or it was released";
const MALFORMED: &str = "the path is wrong";

/// Explains why the lock under `key`, which this agent does not keep, cannot be renewed.
pub(super) async fn refuse_renewal(client: &Client, key: &str) -> Refusal {
    let Some((lock, proof)) = Proof::parse(key) else {
        return not_kept(MALFORMED);
    };
    let (cell, tag) = (cell_of(client, &lock), proof.tag());
    let found = tokio::time::timeout(PATIENCE, find(&cell, &lock, &tag)).await;
    match found.unwrap_or(Err(QueryError::Unavailable { within: PATIENCE })) {
        Ok(Some(_)) => {
            let error = format!(
                "{lock} is still held, but cannot be renewed after a restart or by another agent: \
                 stop the work within the time last promised, and release the lock with DELETE"
            );
            Refusal::new(StatusCode::GONE, error)
        }
        Ok(None) => not_kept(ENDED),
        Err(error) => not_kept(&uncertain(&lock, &error)),
    }
}

/// Releases the orphan under `key`.
pub(super) async fn release(client: &Client, key: &str) -> Result<Response<Answer>, Refusal> {
    let (lock, proof) = Proof::parse(key).ok_or_else(|| not_kept(MALFORMED))?;
    let released = release_tagged(client, &lock, &proof.tag()).await?;
    released.ok_or_else(|| not_kept(ENDED))
}

/// Releases the grant of `lock` whose session has this tag. Returns `None` if there is none.
pub(super) async fn release_tagged(
    client: &Client,
    lock: &LockName,
    tag: &str,
) -> Result<Option<Response<Answer>>, Refusal> {
    let cell = cell_of(client, lock);
    let refusal = |error: QueryError| match error {
        QueryError::Refused(NoRight { .. } | OtherIdentity { .. }) => {
            not_kept(&uncertain(lock, &error))
        }
        _ => Refusal::new(StatusCode::SERVICE_UNAVAILABLE, uncertain(lock, &error)),
    };
    let Some(session) = find(&cell, lock, tag).await.map_err(refusal)? else {
        return Ok(None);
    };
    cell.close_abandoned(session).await.map_err(refusal)?;
    tracing::info!(%lock, %session, "released a lock that an earlier or another agent had kept");
    Ok(Some(answer::whole(
        StatusCode::OK,
        &json!({ "held": false }),
    )))
}

async fn find(cell: &Client, lock: &LockName, tag: &str) -> Result<Option<SessionId>, QueryError> {
    let holders = cell.who(lock).await?.map(|detail| detail.holders);
    for holder in holders.unwrap_or_default() {
        let description = &holder.about.description;
        if holder.is_lost() || !description.starts_with(DESCRIPTION_PREFIX) {
            continue;
        }
        if description.split(' ').any(|word| word == tag) {
            return Ok(Some(holder.session));
        }
    }
    Ok(None)
}

fn cell_of(client: &Client, lock: &LockName) -> Client {
    let cell = client.in_cell(client.cell_map().cell_of(lock.as_str()));
    cell.unwrap_or_else(|| client.clone())
}

fn uncertain(lock: &LockName, error: &QueryError) -> String {
    format!("{lock} may still be held from before a restart or through another agent, but {error}")
}
