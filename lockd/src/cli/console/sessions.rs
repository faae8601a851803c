//! The console's view of sessions.

use std::cmp::Reverse;

use lockd_protocol::client::Labels;
use lockd_protocol::limits::PAGE_ITEMS_MAX;
use serde_json::{Value, json};

use crate::cli::config::ConfigArgs;
use crate::cli::exit::Failure;
use crate::cli::reading::Reader;
use crate::cli::sessions::to_json;
use crate::limits::CONSOLE_ITEMS_MAX;

/// Lists the sessions with the most holds and waits. The cell lists sessions by age, so all of its
/// pages are read.
pub(super) async fn largest(config: ConfigArgs) -> Result<Value, Failure> {
    let (reader, labels) = (Reader::Cell(config.observer().await?), Labels::new());
    let (mut largest, mut after, mut total) = (Vec::new(), None, 0);
    loop {
        let page = reader.sessions(&labels, after, Some(PAGE_ITEMS_MAX));
        let page = page.await?;
        after = page.items.last().map(|last| last.session);
        total += page.items.len();
        largest.extend(page.items);
        largest.sort_by_key(|session| Reverse(session.holds.saturating_add(session.waits)));
        largest.truncate(CONSOLE_ITEMS_MAX as usize);
        if !page.more {
            let sessions: Value = largest.iter().map(to_json).collect();
            return Ok(json!({ "sessions": sessions, "more": total > largest.len() }));
        }
    }
}
