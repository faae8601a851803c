//! The parser of ZooKeeper's answers, fed by fuzzers: see `gateway/fuzz`.

use super::message::{Opened, Reply};

/// Parses a server's frame without its length prefix. If it lists a node of an exclusive lock, the
/// queue must have a first node among those listed.
pub(crate) fn answer(input: &[u8]) {
    // A parse error is fine for fuzzed input; only a panic is a failure.
    let _ = Opened::read(input);
    let Ok(reply) = Reply::read(input) else {
        return;
    };
    let _ = reply.created();
    if let Ok(children) = reply.children() {
        let first = children.first();
        assert!(first.is_none_or(|first| children.names.iter().any(|name| name == first)));
        let mut names = children.names.iter();
        assert!(first.is_some() || !names.any(|name| super::queue::is_exclusive(name)));
    }
}
