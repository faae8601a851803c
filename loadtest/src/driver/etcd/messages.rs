//! The few messages of etcd's version 3 protocol that a lock needs, with the field numbers of its
//! `rpc.proto` and `kv.proto`. Fields that are not used here are left out; a `oneof` of which one
//! kind is used is an optional field, which is the same on the wire.

use prost::Message;

pub(super) const ASCENDING: i32 = 1;
pub(super) const DESCENDING: i32 = 2;
/// etcd's code for sorting keys by the revision at which they were created.
pub(super) const BY_CREATION: i32 = 2;
/// etcd's code for comparing the revision at which a key was created.
pub(super) const CREATION: i32 = 1;
pub(super) const EQUAL: i32 = 0;
/// etcd's code for a watch event that reports a deleted key.
pub(super) const DELETE: i32 = 1;

/// The header of every response.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Header {
    /// The ID of the etcd member that sent the response.
    #[prost(uint64, tag = "2")]
    pub(super) member_id: u64,
    #[prost(int64, tag = "3")]
    pub(super) revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    #[prost(int64, tag = "2")]
    pub(super) create_revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    /// Exclusive end of the range; empty for a single key.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub(super) limit: i64,
    #[prost(int32, tag = "5")]
    pub(super) sort_order: i32,
    #[prost(int32, tag = "6")]
    pub(super) sort_target: i32,
    /// Excludes keys created after this revision.
    #[prost(int64, tag = "13")]
    pub(super) max_create_revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct RangeResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<Header>,
    #[prost(message, repeated, tag = "2")]
    pub(super) kvs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    /// The lease whose expiry deletes the key.
    #[prost(int64, tag = "3")]
    pub(super) lease: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DeleteRangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    /// Exclusive end of the range; empty for a single key.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) range_end: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DeleteRangeResponse {
    #[prost(int64, tag = "2")]
    pub(super) deleted: i64,
}

/// A condition of a transaction.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Compare {
    /// The comparison operator.
    #[prost(int32, tag = "1")]
    pub(super) result: i32,
    #[prost(int32, tag = "2")]
    pub(super) target: i32,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) key: Vec<u8>,
    /// The revision to compare with; 0 for a key that does not exist.
    #[prost(int64, optional, tag = "5")]
    pub(super) create_revision: Option<i64>,
}

/// A step of a transaction. Exactly one field is set.
#[derive(Clone, PartialEq, Message)]
pub(super) struct RequestOp {
    #[prost(message, optional, tag = "1")]
    pub(super) range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    pub(super) put: Option<PutRequest>,
    #[prost(message, optional, tag = "3")]
    pub(super) delete: Option<DeleteRangeRequest>,
}

/// The result of a transaction's step.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    pub(super) range: Option<RangeResponse>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TxnRequest {
    /// Conditions that must all hold.
    #[prost(message, repeated, tag = "1")]
    pub(super) compare: Vec<Compare>,
    /// Steps to run if the conditions hold.
    #[prost(message, repeated, tag = "2")]
    pub(super) success: Vec<RequestOp>,
    /// Steps to run if a condition does not hold.
    #[prost(message, repeated, tag = "3")]
    pub(super) failure: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TxnResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<Header>,
    /// Whether the conditions held.
    #[prost(bool, tag = "2")]
    pub(super) succeeded: bool,
    /// The result of each step.
    #[prost(message, repeated, tag = "3")]
    pub(super) responses: Vec<ResponseOp>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    pub(super) create: Option<WatchCreateRequest>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchCreateRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    /// Exclusive end of the range; empty for a single key.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub(super) start_revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchResponse {
    /// Whether this response confirms the new watch.
    #[prost(bool, tag = "3")]
    pub(super) created: bool,
    /// Whether the watch has ended.
    #[prost(bool, tag = "4")]
    pub(super) canceled: bool,
    #[prost(string, tag = "6")]
    pub(super) cancel_reason: String,
    #[prost(message, repeated, tag = "11")]
    pub(super) events: Vec<Event>,
}

/// A watch event that reports a change of an etcd key.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Event {
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct LeaseGrantRequest {
    /// Requested TTL, seconds.
    #[prost(int64, tag = "1")]
    pub(super) ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    pub(super) id: i64,
    /// Granted TTL in seconds, which may exceed the requested one.
    #[prost(int64, tag = "3")]
    pub(super) ttl: i64,
}

/// A request to revoke or renew a lease.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LeaseRequest {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct LeaseKeepAliveResponse {
    /// The new TTL in seconds; 0 if the lease no longer exists.
    #[prost(int64, tag = "3")]
    pub(super) ttl: i64,
}

/// An empty request, or a response whose fields are not needed.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Nothing {}

/// The status of a member.
#[derive(Clone, PartialEq, Message)]
pub(super) struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<Header>,
    #[prost(string, tag = "2")]
    pub(super) version: String,
    /// The leader's ID, as far as this member knows; 0 if there is none.
    #[prost(uint64, tag = "4")]
    pub(super) leader: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_match_the_etcd_wire_format() {
        let compare = Compare {
            result: EQUAL,
            target: CREATION,
            key: b"k".to_vec(),
            create_revision: Some(0),
        };
        // A revision of 0 is still encoded, because it selects the `oneof` variant.
        assert_eq!(compare.encode_to_vec(), b"\x10\x01\x1a\x01k\x28\x00");
        let range = RangeRequest {
            key: b"a".to_vec(),
            range_end: b"b".to_vec(),
            limit: 1,
            sort_order: DESCENDING,
            sort_target: BY_CREATION,
            max_create_revision: 5,
        };
        let expected = b"\x0a\x01a\x12\x01b\x18\x01\x28\x02\x30\x02\x68\x05";
        assert_eq!(range.encode_to_vec(), expected);
        let put = RequestOp {
            put: Some(PutRequest {
                key: b"a".to_vec(),
                lease: 7,
            }),
            ..RequestOp::default()
        };
        assert_eq!(put.encode_to_vec(), b"\x12\x05\x0a\x01a\x18\x07");
        let answer: WatchResponse = Message::decode(&b"\x5a\x02\x08\x01"[..]).unwrap();
        assert_eq!(answer.events[0].kind, DELETE);
    }
}
