//! Locks of Terraform and OpenTofu. Their HTTP backend sends `LOCK`, and later `UNLOCK`, with a
//! JSON object that identifies the requester. Competing requests get the holder's object.

use std::fmt;

use hyper::body::Bytes;
use hyper::{Response, StatusCode};
use lockd_client::protocol::client::HolderSummary;
use lockd_protocol::LockName;
use serde::Deserialize;
use serde_json::{Value, json};

use super::answer::{self, Answer};
use super::keys::Proof;
use super::request::{Refusal, Wanted};
use super::{Agent, orphans};
use crate::limits::AGENT_HOLD_MAX;

/// The lock info that identifies a run of Terraform.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Run {
    #[serde(rename = "ID")]
    id: String,
}

impl Run {
    fn of(info: &[u8]) -> Result<Run, Refusal> {
        let refusal = |why: &dyn fmt::Display| {
            let error = format!("the request's body is not Terraform's lock information: {why}");
            Refusal::new(StatusCode::BAD_REQUEST, error)
        };
        let run: Run = serde_json::from_slice(info).map_err(|error| refusal(&error))?;
        // Refuse a slash in Terraform's lock ID, which would make the ID look like part of another
        // lock's name.
        match run.id.contains('/') {
            true => Err(refusal(&"`ID` contains a slash")),
            false => Ok(run),
        }
    }
}

/// Acquires `lock` for the run that `info` describes.
pub(super) async fn lock(
    agent: &Agent,
    lock: String,
    info: &Bytes,
) -> Result<Response<Answer>, Refusal> {
    let proof = Proof::Run(Run::of(info)?.id);
    let key = proof.key(&lock);
    // If this Terraform run already holds the lock, the request is a retry whose first response was
    // lost.
    if agent.keeping.has(&key) {
        return agent.renew(&key).await;
    }
    let info = String::from_utf8_lossy(info).into_owned();
    let wanted = Wanted::now(lock.clone(), info);
    // Terraform does not renew its lock, and may run for a long time.
    match agent.keep(wanted, AGENT_HOLD_MAX, proof).await {
        Err(refusal) if refusal.status() == StatusCode::CONFLICT => {
            let holder = holder(agent, &lock).await;
            Ok(answer::whole(StatusCode::LOCKED, &holder))
        }
        answer => answer,
    }
}

/// Releases `lock`. `terraform force-unlock` does not identify the run that held it.
pub(super) async fn unlock(
    agent: &Agent,
    lock: &str,
    info: &[u8],
) -> Result<Response<Answer>, Refusal> {
    if !info.is_empty() {
        return agent
            .give_back(&Proof::Run(Run::of(info)?.id).key(lock))
            .await;
    }
    // There are several keys if earlier runs have lost the lock and never unlocked it.
    let mut released = None;
    for key in agent.keeping.keys_below(lock) {
        match agent.keeping.give_back(&key).await {
            Some(failure) if failure.status().is_server_error() => return Ok(failure),
            answer => released = released.or(answer),
        }
    }
    if let (None, Ok(lock)) = (&released, LockName::new(lock)) {
        released = orphans::release_tagged(&agent.client, &lock, &agent.place_tag).await?;
    }
    released.ok_or_else(|| {
        let error = format!(
            "this agent keeps no lock {lock}; if another agent holds it, use `lockd break --now`"
        );
        Refusal::new(StatusCode::NOT_FOUND, error)
    })
}

/// Returns the holder's lock info, which Terraform shows to its user.
async fn holder(agent: &Agent, lock: &str) -> Value {
    // The query may find no holder: the lock may be free again, or this client may lack the right
    // to read it.
    let detail = agent.client.who(lock).await.ok().flatten();
    let holder = detail.and_then(|detail| detail.holders.into_iter().next());
    holder.map_or_else(|| json!({ "ID": "" }), |holder| said_of(&holder))
}

fn said_of(holder: &HolderSummary) -> Value {
    let metadata = holder.metadata.as_ref();
    let said = metadata.and_then(|metadata| {
        let info = metadata.value.as_bytes();
        Run::of(info).ok().and(serde_json::from_slice(info).ok())
    });
    said.unwrap_or_else(|| {
        let id = format!("token {}", holder.token);
        json!({ "ID": id, "Who": holder.about.description })
    })
}
