//! The time limit of one query in the check of an SQL fence.

use crate::limits::CHECK_QUERY_TIMEOUT;
use crate::net::topology::Call;
use crate::net::upstream::CallError;

/// Awaits a query to the server at `address`. After a timeout, the query is still in flight.
pub async fn in_time<T>(address: &str, query: Call<'_, T>) -> Result<T, CallError> {
    let answer = tokio::time::timeout(CHECK_QUERY_TIMEOUT, query).await;
    answer.map_err(|_| CallError::Unreachable {
        address: address.to_owned(),
        reason: format!(
            "it did not answer a query of the check within {} s; look for a stall or a long lock \
             there",
            CHECK_QUERY_TIMEOUT.as_secs()
        ),
        is_closed: false,
    })?
}
