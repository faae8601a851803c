//! Ends module commands that write asynchronously, such as `VADD .. CAS`. The server checks rights
//! only before a command starts, and CLIENT UNBLOCK does not end such a command. Only closing its
//! connection does.

use std::collections::BTreeSet;

use super::acl::connection_of;
use crate::backend::redis::wire::link::{Batch, Link, fact, refused};
use crate::backend::redis::wire::resp::Value;
use crate::net::upstream::CallError;

/// Closes the connections of these holders' users that are blocked in a module's command.
///
/// An admission keeps the users in the marks until this function has returned, so the next
/// admission repeats the call after a failure.
pub(crate) async fn end(link: &mut Link, registrations: &[&str]) -> Result<(), CallError> {
    let numbers = registrations.iter().filter_map(|name| connection_of(name));
    let numbers: Vec<String> = numbers.map(|number| number.to_string()).collect();
    if numbers.is_empty() {
        return Ok(());
    }
    let list = ["CLIENT", "LIST", "ID"].into_iter();
    let list: Vec<&str> = list.chain(numbers.iter().map(String::as_str)).collect();
    let mut asking = Batch::default();
    for number in &numbers {
        asking.add(&["CLIENT", "UNBLOCK", number, "ERROR"]);
    }
    asking.add(&list);
    let clients = link.send(&asking).await?.pop().unwrap_or(Value::Nil);
    refused(&clients)?;
    let writing = blocked(clients.text().unwrap_or_default());
    let mut batch = Batch::default();
    for name in registrations.iter().filter(|name| writing.contains(*name)) {
        batch.add(&["ACL", "DELUSER", name]);
    }
    link.send(&batch).await?.iter().try_for_each(refused)
}

/// Returns the users of the blocked connections in a `CLIENT LIST` reply.
fn blocked(clients: &str) -> BTreeSet<&str> {
    let lines = clients.lines();
    let blocked = lines.filter(|line| fact(line, "flags").is_some_and(|of| of.contains('b')));
    blocked.filter_map(|line| fact(line, "user")).collect()
}
