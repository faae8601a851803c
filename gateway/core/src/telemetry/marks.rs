//! The monitoring pages that list marks: `/fences` has the newest, and `/marks` those of the locks
//! in its query.

use lockd_protocol::types::LockName;
use lockd_runtime::monitoring::Page;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::metrics::policy_label;
use super::watched::Watched;
use super::{LockFence, Selection};
use crate::limits::{FENCES_LISTED_MAX, MARKS_NAMED_MAX, PROBE_TIMEOUT};

/// Answers `/fences?limit=N`.
pub(super) async fn newest(watched: &dyn Watched, query: &str) -> Result<Page, String> {
    let limit = match values(query, "limit").next() {
        Some(limit) => limit.parse().map_err(|_| "`limit` must be a number")?,
        None => FENCES_LISTED_MAX,
    };
    let limit = FENCES_LISTED_MAX.min(limit);
    let fences = select(watched, &Selection::Newest(limit + 1)).await?;
    let more = fences.len() > limit || fences.len() >= FENCES_LISTED_MAX;
    let fences: Vec<_> = fences.iter().take(limit).map(LockFence::to_json).collect();
    Ok(page(watched, json!({ "fences": fences, "more": more })))
}

/// Answers `/marks?lock=A&lock=B`. Leaves out the locks that have no mark.
pub(super) async fn named(watched: &dyn Watched, query: &str) -> Result<Page, String> {
    let decode = |name| LockName::from_bytes(&Vec::from_iter(percent_decode_str(name)));
    let locks: Result<Vec<_>, _> = values(query, "lock").map(decode).collect();
    let locks = locks.map_err(|error| error.to_string())?;
    if locks.len() > MARKS_NAMED_MAX {
        return Err(format!("ask for at most {MARKS_NAMED_MAX} locks at once"));
    }
    let presented = &watched.telemetry().presented;
    let in_json = |fence: &LockFence| {
        let mut mark = json!({ "lock": fence.lock, "token": fence.token });
        if let Some(drained) = fence.drained {
            mark["drained"] = json!(drained);
        }
        if LockName::new(&fence.lock).is_ok_and(|it| presented.latest(&it) == Some(fence.mark())) {
            mark["presented"] = json!(true);
        }
        mark
    };
    let marks = select(watched, &Selection::Named(locks)).await?;
    let marks: Vec<_> = marks.iter().map(in_json).collect();
    Ok(page(watched, json!({ "marks": marks })))
}

fn values<'a>(query: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.filter_map(move |(name, value)| (name == key).then_some(value))
}

async fn select(watched: &dyn Watched, selection: &Selection) -> Result<Vec<LockFence>, String> {
    let selected = tokio::time::timeout(PROBE_TIMEOUT, watched.select(selection)).await;
    selected.map_err(|_| "the server does not answer")?
}

/// Adds the settings under which a mark does not prove that its holder is fenced.
fn page(watched: &dyn Watched, mut object: Value) -> Page {
    let telemetry = watched.telemetry();
    object["policy"] = json!(policy_label(telemetry.policy));
    object["eager"] = json!(telemetry.presented.is_eager());
    Page::json(object.to_string())
}
