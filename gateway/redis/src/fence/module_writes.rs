//! Ends module commands that write asynchronously, such as `VADD .. CAS`. The server checks rights
//! only before a command starts, and CLIENT UNBLOCK does not end such a command. Only closing its
//! connection does.

use std::collections::BTreeSet;

use gateway_core::net::upstream::CallError;

use super::acl::connection_of;
use super::hash::Connected;
use crate::wire::link::{Batch, fact, refused};
use crate::wire::resp::Value;

/// Runs a transaction that revokes rights of these holders' users and unblocks their connections,
/// and then closes the connections that it has left blocked. Returns `false` if it was aborted.
///
/// The connections are listed within the transaction. A command that blocks later was checked
/// against the new rights, and may come from the connection's next borrower.
///
/// An admission keeps the users in the marks until this function has returned, so the next
/// admission repeats the call after a failure.
pub(crate) async fn revoke_and_end(
    server: &mut Connected,
    mut revocation: Batch,
    registrations: &[&str],
) -> Result<bool, CallError> {
    let numbers = registrations.iter().filter_map(|name| connection_of(name));
    let numbers: Vec<String> = numbers.map(|number| number.to_string()).collect();
    if numbers.is_empty() {
        return server.transact(&revocation).await;
    }
    let list = ["CLIENT", "LIST", "ID"].into_iter();
    let list: Vec<&str> = list.chain(numbers.iter().map(String::as_str)).collect();
    revocation.add(&list);
    let Some(replies) = server.execute(&revocation).await? else {
        return Ok(false);
    };
    let writing = blocked(replies.last().and_then(Value::text).unwrap_or_default());
    let mut batch = Batch::default();
    for name in registrations.iter().filter(|name| writing.contains(*name)) {
        batch.add(&["ACL", "DELUSER", name]);
    }
    let replies = server.link.send(&batch).await?;
    replies.iter().try_for_each(refused).map(|()| true)
}

/// Returns the users of the blocked connections in a `CLIENT LIST` reply.
fn blocked(clients: &str) -> BTreeSet<&str> {
    let lines = clients.lines();
    let blocked = lines.filter(|line| fact(line, "flags").is_some_and(|of| of.contains('b')));
    blocked.filter_map(|line| fact(line, "user")).collect()
}
