//! The names by which the log and the monitoring pages identify a client.

use crate::limits::CLIENT_NAME_BYTES_MAX;
use crate::net::listen::Peer;

/// A client's identity, as far as its protocol reveals it. The names that it gives may be false.
#[derive(Clone, Debug)]
pub struct Who {
    pub peer: Peer,
    pub user: String,
    pub(crate) application: String,
}

impl Who {
    pub fn new(peer: Peer, user: &[u8], application: &[u8]) -> Who {
        Who {
            peer,
            user: shortened(user),
            application: shortened(application),
        }
    }
}

pub(super) fn shortened(name: &[u8]) -> String {
    let part = name.get(..CLIENT_NAME_BYTES_MAX).unwrap_or(name);
    String::from_utf8_lossy(part).into_owned()
}
