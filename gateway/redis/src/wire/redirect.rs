//! Recognises a server's orders to connect elsewhere. Drivers obey them, and would then write
//! without the gateway, so no client may get one. Pure.

use super::request::Request;

/// The error that a client gets in place of a redirection. Drivers know its first word from
/// replicas that have lost their primary.
pub(crate) const REPLACEMENT: &str = "MASTERDOWN the server has redirected this command, which \
                                      would bypass the gateway; connect to the gateway again";

/// The subcommand of `CLIENT` that subscribes to the push `MOVING`, with which hosted servers
/// announce their next address.
pub(crate) const SUBSCRIPTION: &str = "maint_notifications";

/// Whether the text of an error is a redirection, such as `MOVED 3999 10.0.0.2:6379`.
pub(crate) fn is_order(error: &[u8]) -> bool {
    let words: [&[u8]; 3] = [b"MOVED ", b"ASK ", b"REDIRECT "];
    words.iter().any(|word| error.starts_with(word)) && error.contains(&b':')
}

/// Builds the command that is sent in place of [`SUBSCRIPTION`]. The server refuses it in order
/// with the other replies, and with the error that drivers expect of a server without the feature.
pub(crate) fn refused_subscription() -> Request {
    let words = ["CLIENT", "FENCE-REFUSED-MAINT-NOTIFICATIONS"];
    Request::of(words.into_iter().map(str::as_bytes))
}
