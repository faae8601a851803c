//! Commands of modules that write after they were let in, as `VADD .. CAS` does once a thread of
//! the module has found the place. The server looks at rights before a command and not again, and
//! CLIENT UNBLOCK does not end such a command. Only closing its connection does.

use std::collections::BTreeSet;

use super::hash::connection_of;
use super::link::{Batch, Link, fact, refused};
use super::mark::Registered;
use super::resp::Value;
use crate::upstream::CallError;

/// Ends the connections of these registrations that would still write, though their rights are
/// gone: a connection that cannot be unblocked waits for a module.
///
/// The marks list the registrations until this is done. If it breaks off, the next admission finds
/// them again.
pub(super) async fn end(link: &mut Link, below: &[Registered]) -> Result<(), CallError> {
    let numbers = below.iter().filter_map(|one| connection_of(&one.name));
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
    for one in below
        .iter()
        .filter(|one| writing.contains(one.name.as_str()))
    {
        batch.add(&["ACL", "DELUSER", &one.name]);
    }
    link.send(&batch).await?.iter().try_for_each(refused)
}

/// Users of the connections in this list that are blocked.
fn blocked(clients: &str) -> BTreeSet<&str> {
    let lines = clients.lines();
    let blocked = lines.filter(|line| fact(line, "flags").is_some_and(|of| of.contains('b')));
    blocked.filter_map(|line| fact(line, "user")).collect()
}
