//! Locks of Terraform and OpenTofu. Their HTTP backend sends `LOCK`, and later `UNLOCK`, with a
//! JSON object that identifies the requester. Competing requests get the holder's object.

use std::fmt;

use hyper::body::Bytes;
use hyper::{Response, StatusCode};
use lockd_client::protocol::client::HolderSummary;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Agent;
use super::answer::{self, Answer};
use super::request::{Refusal, Wanted};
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
    let key = format!("{lock}/{}", Run::of(info)?.id);
    // If this Terraform run already holds the lock, the request is a retry whose first response was
    // lost.
    if agent.keeping.has(&key) {
        return agent.keeping.renew(&key).await;
    }
    let info = String::from_utf8_lossy(info).into_owned();
    let wanted = Wanted::now(lock.clone(), info);
    // Terraform does not renew its lock, and may run for a long time.
    match agent.keep(wanted, AGENT_HOLD_MAX, key).await {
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
    let key = match info.is_empty() {
        true => agent.keeping.key_below(lock),
        false => Some(format!("{lock}/{}", Run::of(info)?.id)),
    };
    let none = || {
        let error = format!(
            "this agent keeps no lock {lock}; if another agent holds it, use `lockd break --now`"
        );
        Refusal::new(StatusCode::NOT_FOUND, error)
    };
    agent.keeping.give_back(&key.ok_or_else(none)?).await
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
