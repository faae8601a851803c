//! `<service>:<place>:<number>`: the ticket format for lock services that sign nothing. Such a
//! ticket proves nothing until the service confirms that place in the lock's queue.

use lockd_fence::set::VerifiedTicket;
use lockd_protocol::limits::TICKET_TEXT_BYTES_MAX;
use lockd_protocol::types::{LockName, Token};

/// Parses a ticket with this prefix into its key or path, and the lock and token that it claims.
/// `lock` derives the lock's name from the part before the last slash.
pub(super) fn parse<'a>(
    text: &'a str,
    prefix: &str,
    lock: impl FnOnce(&'a str) -> Option<&'a str>,
) -> Option<(&'a str, VerifiedTicket)> {
    let text = Some(text).filter(|text| text.len() <= TICKET_TEXT_BYTES_MAX)?;
    let (place, number) = text.strip_prefix(prefix)?.rsplit_once(':')?;
    let (parent, _) = place.rsplit_once('/')?;
    // etcd and ZooKeeper use signed integers, and a holder's is always positive.
    let number: i64 = number.parse().ok().filter(|&number| number > 0)?;
    let presented = VerifiedTicket {
        lock: LockName::new(lock(parent)?).ok()?,
        token: Token(number.unsigned_abs()),
    };
    Some((place, presented))
}
