//! Waits until the lock is granted or the user gives up, and names its holder meanwhile.

use std::time::Duration;

use lockd_client::protocol::client::LockDetail;
use lockd_client::protocol::{LockName, SessionId};
use lockd_client::{AcquireError, Client, LockGuard};
use lockd_runtime::logging::say;

use super::ancestors::Nesting;
use super::signals::{Sent, Signals};
use crate::cli::end_pause::in_seconds;
use crate::cli::exit::Failure;
use crate::cli::reading::age_to_text;

/// After waiting this long for a lock, `lockd lock` tells the user who holds it.
pub(super) const TELL_AFTER: Duration = Duration::from_secs(1);

/// The timeout for finding out who holds a lock.
pub(super) const HOLDER_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of waiting for a lock.
pub(super) enum Waited {
    Granted(LockGuard),
    Refused(AcquireError),
    Interrupted(Sent),
    /// An ancestor of this command holds the lock.
    Nested(Failure),
}

/// Awaits an acquisition. After [`TELL_AFTER`], prints who holds one of the locks `names`, or
/// gives up if that is an ancestor.
pub(super) async fn acquire(
    acquire: impl Future<Output = Result<LockGuard, AcquireError>>,
    names: &[LockName],
    nesting: &Nesting<'_>,
    client: &Client,
    signals: &mut Signals,
) -> Waited {
    let tell = Box::pin(async {
        tokio::time::sleep(nesting.delay()).await;
        if let Some(failure) = nesting.refusal(client).await {
            return failure;
        }
        tell_who_has_it(names, client).await;
        std::future::pending().await
    });
    tokio::select! {
        result = acquire => match result {
            Ok(guard) => Waited::Granted(guard),
            Err(error) => Waited::Refused(error),
        },
        sent = signals.next_to_end() => Waited::Interrupted(sent),
        failure = tell => Waited::Nested(failure),
    }
}

/// Describes the session that `error` names as the lock's holder, to be appended to its message.
/// Returns `None` if the lock has moved since, or the cell does not answer or refuses the query.
pub(super) async fn describe_holder(error: &AcquireError, client: &Client) -> Option<String> {
    let AcquireError::NotAvailable {
        lock,
        holder: Some(session),
        ..
    } = error
    else {
        return None;
    };
    let query = Box::pin(client.who_page(lock, 0, 0, 1));
    let answer = tokio::time::timeout(HOLDER_QUERY_TIMEOUT, query).await;
    let detail = answer.ok()?.ok()??;
    let holder = detail.holders.iter().find(|it| it.session == *session)?;
    Some(format!(
        " of {} ({}), for {}",
        holder.identity,
        holder.about.description,
        age_to_text(holder.age)
    ))
}

/// Prints one holder or waiter that blocks the acquisition. Prints nothing if the cell does not
/// answer, since the acquisition waits for the cell too.
async fn tell_who_has_it(names: &[LockName], client: &Client) {
    for name in names {
        let cell = client.in_cell(client.cell_map().cell_of(name.as_str()));
        if let Some(cell) = &cell
            && let Ok(Some(left)) = cell.pause_left().await
        {
            let left = in_seconds(left);
            return say(format_args!(
                "waiting for {name}: the cell was restored, and grants nothing for another {left}"
            ));
        }
        let first = client.who_page(name, 0, 0, 1).await.ok().flatten();
        let own = cell.and_then(|cell| cell.session_id());
        if let Some(line) = first.and_then(|first| in_the_way(&first, own)) {
            say(format_args!("waiting for {name}: {line}"));
            return;
        }
    }
}

/// Describes a holder of the lock, or a waiter ahead of this session.
fn in_the_way(detail: &LockDetail, own: Option<SessionId>) -> Option<String> {
    let others = |count: u32| match count {
        0 => String::new(),
        count => format!(", and {count} more"),
    };
    if let Some(holder) = detail.holders.first() {
        // A slow cell may have granted the lock to this command meanwhile.
        if Some(holder.session) == own {
            return None;
        }
        return Some(format!(
            "{} holds it ({}, session {}), for {}{}",
            holder.identity,
            holder.about.description,
            holder.session,
            age_to_text(holder.age),
            others(detail.summary.holders.saturating_sub(1)),
        ));
    }
    let first = detail.waiters.first()?;
    (Some(first.session) != own).then(|| {
        format!(
            "{} is ahead in the queue ({}, session {})",
            first.identity, first.about.description, first.session
        )
    })
}
