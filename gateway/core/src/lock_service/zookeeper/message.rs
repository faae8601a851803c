//! Requests and replies as ZooKeeper writes them (its `zookeeper.jute`): big-endian numbers,
//! length-prefixed strings and buffers. Nothing here connects to anything.

use std::time::Duration;

use lockd_protocol::types::Token;

/// The `xid` of the reply to a ping.
pub(super) const PING_XID: i32 = -2;
/// The `xid` of a login and its reply.
const AUTHENTICATION_XID: i32 = -4;

/// The size of the header of each ZooKeeper reply: `xid`, `zxid` and error code.
const REPLY_HEADER_BYTES: usize = 16;

/// Length of the placeholder password that requests a new session, bytes.
const SESSION_PASSWORD_BYTES: usize = 16;

/// The ZooKeeper ACL bits that grant all permissions on a node.
const ALL_PERMISSIONS: i32 = 31;

/// ZooKeeper's operation codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Create = 1,
    Delete = 2,
    Exists = 3,
    Sync = 9,
    Ping = 11,
    Children = 12,
    Authentication = 100,
    Close = -11,
}

/// A node's lifetime, with ZooKeeper's code for it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// The znode exists until it is explicitly deleted.
    Persistent = 0,
    /// The znode is deleted when its session ends. The server appends a sequence number to its
    /// name.
    EphemeralSequential = 3,
}

/// A ZooKeeper request that has not been given its request ID (`xid`) yet.
#[derive(Clone, Debug)]
pub(super) struct Request {
    operation: Operation,
    body: Writer,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) xid: i32,
    /// The ID of the last transaction that the ZooKeeper server had applied when it replied.
    pub(super) zxid: Token,
    pub(super) error: Option<Refused>,
    body: Vec<u8>,
}

/// An error code in a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refused {
    #[error("there is no such node")]
    NoNode,
    #[error("the node to be created already exists")]
    NodeExists,
    #[error("the node's ACL does not permit it: check user and password")]
    NoPermission,
    #[error("the login failed: check `user` and `password` in [locks]")]
    AuthenticationFailed,
    /// The ZooKeeper session has expired, or has moved to another connection.
    #[error("the gateway's session has ended")]
    SessionEnded,
    #[error("error {0}")]
    Other(i32),
}

/// A response that cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("ZooKeeper's answer cannot be understood; check the addresses in [locks]")]
pub(super) struct Garbled;

/// The server's reply to a connection request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Opened {
    /// The ID and password of the ZooKeeper session, or `None` if the session has expired.
    pub(super) session: Option<SessionKey>,
    /// The negotiated session timeout.
    pub(super) timeout: Duration,
}

/// The ID and password with which another connection can resume a ZooKeeper session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SessionKey {
    id: i64,
    password: Vec<u8>,
}

/// The child znodes of a ZooKeeper node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Children {
    pub(super) names: Vec<String>,
    /// The transaction that last added or removed a child (`pzxid`).
    pub(super) changed: Token,
}

impl Request {
    fn new(operation: Operation, body: Writer) -> Request {
        Request { operation, body }
    }

    /// Builds a request that makes the server catch up with the leader.
    pub(super) fn sync(path: &str) -> Request {
        Request::new(Operation::Sync, Writer::default().text(path))
    }

    /// Builds a request for a node's `czxid`; see [`Reply::created`].
    pub(super) fn exists(path: &str) -> Request {
        Request::new(Operation::Exists, Writer::default().text(path).flag(false))
    }

    /// Builds a request for a node's children; see [`Reply::children`].
    pub(super) fn children(path: &str) -> Request {
        let body = Writer::default().text(path).flag(false);
        Request::new(Operation::Children, body)
    }

    /// Builds a request that creates an empty node. With a login, only that user may access it.
    pub(super) fn create(path: &str, kind: Kind, has_credentials: bool) -> Request {
        let (scheme, id) = if has_credentials {
            ("auth", "")
        } else {
            ("world", "anyone")
        };
        let body = Writer::default().text(path).buffer(b"");
        let body = body.int(1).int(ALL_PERMISSIONS).text(scheme).text(id);
        Request::new(Operation::Create, body.int(kind as i32))
    }

    pub(super) fn delete(path: &str) -> Request {
        const ANY_VERSION: i32 = -1;
        let body = Writer::default().text(path).int(ANY_VERSION);
        Request::new(Operation::Delete, body)
    }

    pub(super) fn authentication(user: &str, password: &str) -> Request {
        let credentials = format!("{user}:{password}");
        let body = Writer::default().int(0).text("digest");
        Request::new(
            Operation::Authentication,
            body.buffer(credentials.as_bytes()),
        )
    }

    pub(super) fn ping() -> Request {
        Request::new(Operation::Ping, Writer::default())
    }

    /// Builds the request that ends the ZooKeeper session and so deletes all its ephemeral nodes.
    pub(super) fn close() -> Request {
        Request::new(Operation::Close, Writer::default())
    }

    /// Encodes the request, and returns the `xid` of its reply with the frame. Pings and logins use
    /// fixed `xid`s.
    pub(super) fn frame(&self, xid: i32) -> (i32, Vec<u8>) {
        let xid = match self.operation {
            Operation::Ping => PING_XID,
            Operation::Authentication => AUTHENTICATION_XID,
            _ => xid,
        };
        let mut frame = Writer::default().int(xid).int(self.operation as i32);
        frame.0.extend(&self.body.0);
        (xid, Writer::default().buffer(&frame.0).0)
    }
}

/// Encodes a connection's first frame, which opens a new session or resumes the given one.
pub(super) fn open(session: Option<&SessionKey>, timeout: Duration) -> Vec<u8> {
    let none = SessionKey {
        id: 0,
        password: vec![0; SESSION_PASSWORD_BYTES],
    };
    let session = session.unwrap_or(&none);
    let timeout = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    let (version, last_zxid_seen, read_only) = (0, 0, false);
    let body = Writer::default().int(version).long(last_zxid_seen);
    let body = body.int(timeout).long(session.id).buffer(&session.password);
    Writer::default().buffer(&body.flag(read_only).0).0
}

impl Opened {
    pub(super) fn read(frame: &[u8]) -> Result<Opened, Garbled> {
        let mut reader = Reader(frame);
        let _version = reader.int()?;
        let timeout = u64::try_from(reader.int()?).map_err(|_| Garbled)?;
        let (id, password) = (reader.long()?, reader.buffer()?.to_vec());
        Ok(Opened {
            session: (id != 0).then_some(SessionKey { id, password }),
            timeout: Duration::from_millis(timeout),
        })
    }
}

impl Reply {
    pub(super) fn read(frame: &[u8]) -> Result<Reply, Garbled> {
        let mut reader = Reader(frame);
        let xid = reader.int()?;
        // The reply to a ping may have a negative `zxid`.
        let zxid = Token(u64::try_from(reader.long()?).unwrap_or_default());
        let error = match reader.int()? {
            0 => None,
            -101 => Some(Refused::NoNode),
            -102 => Some(Refused::NoPermission),
            -110 => Some(Refused::NodeExists),
            -112 | -118 => Some(Refused::SessionEnded),
            -115 => Some(Refused::AuthenticationFailed),
            code => Some(Refused::Other(code)),
        };
        let body = frame.get(REPLY_HEADER_BYTES..).unwrap_or_default().to_vec();
        Ok(Reply {
            xid,
            zxid,
            error,
            body,
        })
    }

    /// Returns the node's `czxid`, if the node exists.
    pub(super) fn created(&self) -> Result<Option<Token>, Garbled> {
        match self.error {
            None => Ok(Some(Reader(&self.body).stat()?.0)),
            Some(_) => Ok(None),
        }
    }

    /// Returns the node's children, or an empty list if the node does not exist.
    pub(super) fn children(&self) -> Result<Children, Garbled> {
        if self.error.is_some() {
            return Ok(Children::default());
        }
        let mut reader = Reader(&self.body);
        let names = (0..reader.int()?).map(|_| reader.text());
        let names = names.collect::<Result<_, Garbled>>()?;
        let (_, changed) = reader.stat()?;
        Ok(Children { names, changed })
    }
}

#[derive(Clone, Debug, Default)]
struct Writer(Vec<u8>);

impl Writer {
    fn int(mut self, number: i32) -> Writer {
        self.0.extend(number.to_be_bytes());
        self
    }

    fn long(mut self, number: i64) -> Writer {
        self.0.extend(number.to_be_bytes());
        self
    }

    fn flag(mut self, flag: bool) -> Writer {
        self.0.push(flag.into());
        self
    }

    fn buffer(self, bytes: &[u8]) -> Writer {
        // No request comes near `i32::MAX` bytes.
        let mut writer = self.int(i32::try_from(bytes.len()).unwrap_or(i32::MAX));
        writer.0.extend(bytes);
        writer
    }

    fn text(self, text: &str) -> Writer {
        self.buffer(text.as_bytes())
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Garbled> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(Garbled)?;
        self.0 = rest;
        Ok(*taken)
    }

    fn int(&mut self) -> Result<i32, Garbled> {
        Ok(i32::from_be_bytes(self.array()?))
    }

    fn long(&mut self) -> Result<i64, Garbled> {
        Ok(i64::from_be_bytes(self.array()?))
    }

    fn zxid(&mut self) -> Result<Token, Garbled> {
        Ok(Token(u64::try_from(self.long()?).map_err(|_| Garbled)?))
    }

    fn buffer(&mut self) -> Result<&'a [u8], Garbled> {
        let length = usize::try_from(self.int()?).map_err(|_| Garbled)?;
        let (taken, rest) = self.0.split_at_checked(length).ok_or(Garbled)?;
        self.0 = rest;
        Ok(taken)
    }

    fn text(&mut self) -> Result<String, Garbled> {
        let text = std::str::from_utf8(self.buffer()?);
        Ok(text.map_err(|_| Garbled)?.to_owned())
    }

    /// Parses a znode's metadata, and returns the transactions that created it (`czxid`) and that
    /// last changed its children (`pzxid`).
    fn stat(&mut self) -> Result<(Token, Token), Garbled> {
        /// The size of the skipped fields in a znode's metadata: `mzxid`, `ctime`, `mtime`, three
        /// versions, owner, length, and number of children.
        const BETWEEN: usize = 3 * 8 + 3 * 4 + 8 + 2 * 4;
        let created = self.zxid()?;
        self.array::<BETWEEN>()?;
        Ok((created, self.zxid()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a reply with `xid` 7, `zxid` 9, and this error and body.
    fn reply(error: i32, body: &Writer) -> Reply {
        let mut frame = Writer::default().int(7).long(9).int(error);
        frame.0.extend(&body.0);
        Reply::read(&frame.0).unwrap()
    }

    fn stat(created: i64, changed: i64) -> Writer {
        let stat = Writer::default().long(created).long(1).long(2).long(3);
        let stat = stat.int(4).int(5).int(6).long(7).int(8).int(9);
        stat.long(changed)
    }

    #[test]
    fn a_request_starts_with_length_xid_and_operation() {
        let (xid, frame) = Request::exists("/a").frame(5);
        assert_eq!(xid, 5);
        let expected = b"\0\0\0\x0f\0\0\0\x05\0\0\0\x03\0\0\0\x02/a\0";
        assert_eq!(frame, expected);
        assert_eq!(Request::ping().frame(5).0, PING_XID);
    }

    #[test]
    fn replies_report_czxid_and_pzxid() {
        let node = reply(0, &stat(17, 18));
        assert_eq!((node.xid, node.zxid), (7, Token(9)));
        assert_eq!(node.created(), Ok(Some(Token(17))));
        assert_eq!(reply(-101, &Writer::default()).created(), Ok(None));

        let mut body = Writer::default().int(2).text("a").text("b");
        body.0.extend(stat(17, 18).0);
        let children = reply(0, &body).children().unwrap();
        assert_eq!(children.names, ["a", "b"]);
        assert_eq!(children.changed, Token(18));
    }

    #[test]
    fn an_answer_that_is_cut_off_is_not_understood() {
        let mut body = Writer::default().int(2).text("a").text("b");
        body.0.extend(stat(17, 18).0);
        let whole = reply(0, &body);
        for length in 0..whole.body.len() {
            let body = whole.body[..length].to_vec();
            assert_eq!(
                Reply {
                    body,
                    ..whole.clone()
                }
                .children(),
                Err(Garbled)
            );
        }
        let many = Writer::default().int(i32::MAX);
        assert_eq!(reply(0, &many).children(), Err(Garbled));
        assert_eq!(Reply::read(b"\0\0\0"), Err(Garbled));
        assert_eq!(Opened::read(b"\0\0\0\0\0\0\0\x01"), Err(Garbled));
    }
}
