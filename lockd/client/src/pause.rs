//! The pause in which a restored cell grants nothing, because clients of the lost cell may still
//! believe in their locks.

use std::time::Duration;

use lockd_protocol::client::{Answer, Query, REPORT_PAUSE_MS};

use crate::ask::{self, Ask};
use crate::error::{AcquireError, QueryError};
use crate::handle::Session;

/// How late the answer to an acquisition may be before the client asks whether the cell is paused.
const OVERDUE: Duration = Duration::from_millis(250);

/// Returns the remaining time of the pause, from the report that answers `query`.
pub(crate) async fn ask_for_pause(
    cell: &impl Ask,
    query: Query,
) -> Result<Option<Duration>, QueryError> {
    match cell.ask(query).await? {
        Answer::Report(report) => {
            let left = report.get(REPORT_PAUSE_MS).and_then(|ms| ms.parse().ok());
            Ok(left.map(Duration::from_millis))
        }
        other => Err(ask::unexpected(other)),
    }
}

/// Waits up to `within` for the answer to an acquisition; the last request timeout of that time is
/// slack. Once the answer is overdue, asks whether the cell is paused after a restore, and fails at
/// once if the pause outlasts the slack.
pub(crate) async fn await_grant<T>(
    session: &Session,
    within: Duration,
    answer: impl Future<Output = T>,
) -> Result<T, AcquireError> {
    let clock = &session.shared.clock;
    let mut ends = None;
    let outlasted = async {
        let slack = session.shared.request_timeout;
        let rest = slack - OVERDUE.min(slack / 2);
        clock.sleep(within.saturating_sub(rest)).await;
        if let Ok(Some(left)) = ask_for_pause(session, Query::Report).await {
            ends = Some(clock.now().after(left));
            if left > rest {
                return;
            }
        }
        std::future::pending().await
    };
    let answered = tokio::select! {
        biased;
        answered = clock.timeout(within, answer) => answered,
        () = outlasted => None,
    };
    answered.ok_or_else(|| match ends {
        Some(ends) => AcquireError::Paused {
            left: ends.since(clock.now()),
        },
        None => AcquireError::Unavailable { within },
    })
}
