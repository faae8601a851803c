//! Requests from later releases. Later releases only append operations and queries, and keep the
//! fields that precede them. So a node can refuse such a request and keep the connection.

use serde::Deserialize;

use super::{Answer, NodeFrame, Outcome, Refusal};
use crate::types::{Sequence, SessionId};

/// How many variants [`Operation`](super::Operation) has.
const OPERATIONS: u32 = 9;

/// How many variants [`Query`](super::Query) has.
const QUERIES: u32 = 12;

/// The leading fields of a [`ClientFrame`](super::ClientFrame), decoded separately so that an
/// unknown request can be refused.
#[derive(Deserialize)]
enum Head {
    Hello,
    Open,
    KeepAlive,
    Request {
        session: SessionId,
        sequence: Sequence,
        _acknowledged: Sequence,
        operation: u32,
    },
    Query {
        id: u64,
        query: u32,
    },
}

/// Builds the refusal of a frame with an operation or query from a later release. Returns `None`
/// for any other `payload`.
#[must_use]
pub fn refusal_of_unknown(payload: &[u8]) -> Option<NodeFrame> {
    let node = env!("CARGO_PKG_VERSION").to_owned();
    let refusal = Refusal::Unsupported { node };
    match postcard::take_from_bytes(payload).ok()?.0 {
        Head::Request {
            session,
            sequence,
            operation: OPERATIONS..,
            ..
        } => Some(NodeFrame::Reply {
            session,
            sequence,
            outcome: Outcome::Refused(refusal),
            tickets: Vec::new(),
        }),
        Head::Query {
            id,
            query: QUERIES..,
        } => Some(NodeFrame::Answer {
            id,
            answer: Answer::Refused(refusal),
            stale: None,
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientFrame;

    #[test]
    fn exactly_the_unknown_variants_are_refused() {
        for head in [&[3, 1, 1, 0][..], &[4, 9]] {
            for variant in 0..20 {
                let payload = [head, &[variant]].concat();
                // An operation or query is known to this release if its frame decodes completely,
                // or fails only for lack of its fields.
                let is_known = matches!(
                    postcard::from_bytes::<ClientFrame>(&payload),
                    Ok(_)
                        | Err(postcard::DeserializerError::Decode(
                            postcard::DecodeError::Pop(_)
                        ))
                );
                let refusal = refusal_of_unknown(&payload);
                assert_eq!(refusal.is_none(), is_known, "{payload:?}");
            }
        }
    }
}
