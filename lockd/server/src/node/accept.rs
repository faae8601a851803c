//! Accepts incoming QUIC connections, and tells peers from clients by their certificates.

use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use lockd_core::node::clients::ConnectionId;
use lockd_protocol::NodeId;
use lockd_protocol::client::Dismissal;
use lockd_protocol::frame::Decoder;
use lockd_protocol::limits::{CLIENT_ALPN, PEER_ALPN};
use lockd_protocol::peer::Introduction;
use lockd_protocol::rights::Rights;
use lockd_protocol::roles::Role;
use paxos::Message;
use quinn::{Connection, ConnectionError, Endpoint, Incoming, RecvStream, SendStream, VarInt};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinSet, spawn_local, yield_now};
use tokio::time::{Instant, timeout};

use super::clients::{FrameReader, Rejection, Verified, check_room, verify};
use super::dial::{expired, is_of_tls};
use super::handshake_log;
use super::handshake_queue::{Guests, HandshakeQueue};
use super::incarnations::Refusal;
use super::revoked::close_when_any_is_revoked;
use super::shell::Shell;
use super::subject::certificate_on;
use super::transport::protocol_of;
use super::{clock, old_peers, transport};
use crate::limits::{HANDSHAKE_TIMEOUT, HANDSHAKE_TURN, HANDSHAKES_AT_ONCE_MAX};

/// Accepts connections until the endpoint fails, which ends the node.
///
/// After a failover all clients of the cell may connect at once. A handshake costs as much as many
/// requests, so if all ran concurrently, none would finish before its client times out.
pub(super) async fn accept_connections(shell: Rc<Shell>, endpoint: Endpoint) {
    let turns = Arc::new(Semaphore::new(HANDSHAKES_AT_ONCE_MAX));
    let mut queue = HandshakeQueue::default();
    let mut guests = Guests::default();
    loop {
        tokio::select! {
            incoming = endpoint.accept() => {
                let Some(incoming) = incoming else {
                    return shell.socket_failed();
                };
                // A follower limits the rate of new connections: it could only redirect them, and a
                // refused client has few other nodes to try.
                if shell.follows() && !guests.admits(Instant::now()) {
                    incoming.refuse();
                } else if let Some(oldest) = queue.join(Instant::now(), incoming) {
                    oldest.ignore();
                }
            }
            Ok(turn) = turns.clone().acquire_owned(), if !queue.is_empty() => {
                let (next, late) = queue.next(Instant::now());
                late.into_iter().for_each(Incoming::ignore);
                if let Some(incoming) = next {
                    spawn_local(serve_connection(shell.clone(), incoming, turn));
                }
                // Lets the other tasks run between two handshakes.
                yield_now().await;
            }
        }
    }
}

async fn serve_connection(shell: Rc<Shell>, incoming: Incoming, turn: OwnedSemaphorePermit) {
    let address = incoming.remote_address();
    let mut handshake = pin!(timeout(HANDSHAKE_TIMEOUT, incoming));
    let soon = timeout(HANDSHAKE_TURN, &mut handshake).await;
    drop(turn);
    let done = match soon {
        Ok(done) => done,
        Err(_) => handshake.await,
    };
    let Ok(handshake) = done else {
        tracing::info!(
            %address,
            "closing an incoming QUIC connection: its handshake took too long"
        );
        return;
    };
    let connection = match handshake {
        Ok(connection) => connection,
        Err(error) => return tell_failure(address, &error),
    };
    if let Err(Rejection { kind, reason }) = serve_verified(&shell, &connection).await {
        let code = match kind {
            Dismissal::EXPIRED => transport::CLOSE_EXPIRED,
            Dismissal::TOO_MANY => transport::CLOSE_TOO_MANY,
            _ => transport::CLOSE_WRONG_ROLE,
        };
        connection.close(code, reason.as_bytes());
    }
}

/// Verifies the other side's certificate, and serves it as a peer or as a client.
async fn serve_verified(shell: &Rc<Shell>, connection: &Connection) -> Result<(), Rejection> {
    let address = connection.remote_address();
    let Verified {
        role,
        rights,
        serials,
    } = verify(shell, address, certificate_on(connection).as_ref())?;
    if let Some(Role::Node(peer)) = role
        && let Some(reason) = old_peers::refuse(connection, peer)
    {
        if handshake_log::is_due(address) {
            old_peers::log_refusal(peer, &reason);
        }
        return Ok(());
    }
    let revocable = close_when_any_is_revoked(shell.revoked(), connection.clone(), serials);
    spawn_local(revocable);
    let protocol = protocol_of(connection);
    let speaks = |alpn: &[u8]| protocol.as_deref() == Some(alpn);
    match role {
        Some(Role::Node(peer)) if speaks(PEER_ALPN) => {
            connection.set_receive_window(transport::PEER_WINDOW);
            hear_peer(shell, connection, peer, true).await;
            shell.parted(peer, connection);
        }
        Some(role @ (Role::Client(_) | Role::Operator(_))) if speaks(CLIENT_ALPN) => {
            serve_client(shell, connection, role, rights).await?;
        }
        role => return Err(Rejection::of_role(address, role.as_ref())),
    }
    Ok(())
}

/// Logs a failed handshake: TLS errors as warnings, network errors at the info level.
fn tell_failure(address: SocketAddr, error: &ConnectionError) {
    if is_of_tls(error) && !handshake_log::is_due(address) {
        return;
    }
    if let Some(reason) = expired(error) {
        tracing::warn!(%address, reason, "a handshake failed on an incoming QUIC connection");
    } else if is_of_tls(error) {
        let message = "a handshake failed: the other side's certificate is not of this cell's \
            authority, or is revoked; check the client or node at that address with `lockd \
            check-config`";
        tracing::warn!(%address, %error, message);
    } else {
        tracing::info!(%address, %error, "a handshake failed on an incoming QUIC connection");
    }
}

/// Receives messages of a peer on the streams that it opens, until the connection breaks. With
/// `answer`, which is for connections that the peer dialled, this node also sends on it.
pub(super) async fn hear_peer(
    shell: &Rc<Shell>,
    connection: &Connection,
    peer: NodeId,
    answer: bool,
) {
    // The tasks that read the peer's streams are aborted when this set is dropped.
    let mut tasks = JoinSet::new();
    let mut answer = answer;
    while let Ok(stream) = connection.accept_uni().await {
        // Reap the stream tasks that have ended.
        while tasks.try_join_next().is_some() {}
        let (hearing, hears) = (shell.clone(), connection.clone());
        let answers = std::mem::take(&mut answer);
        tasks.spawn_local(async move {
            hear_stream(hearing, hears, stream, peer, answers).await;
        });
    }
}

async fn hear_stream(
    shell: Rc<Shell>,
    connection: Connection,
    mut stream: RecvStream,
    peer: NodeId,
    answer: bool,
) {
    let mut decoder = Decoder::default();
    let mut greeted = false;
    while let Ok(Some(chunk)) = stream.read_chunk(transport::READ_BYTES, true).await {
        decoder.feed(&chunk.bytes);
        if !greeted {
            match greet(&shell, &mut decoder, peer) {
                Ok(false) => continue,
                Ok(true) => greeted = true,
                Err(Refusal { code, reason }) => {
                    let address = connection.remote_address();
                    tracing::warn!(
                        %peer, %address, reason,
                        "refusing a node that connected to this one as a peer; correct or stop \
                         that node, as `reason` says"
                    );
                    return connection.close(code, reason.as_bytes());
                }
            }
            if answer {
                let (shell, connection) = (shell.clone(), connection.clone());
                // The task that sends to the peer needs no join handle, because it ends when the
                // connection does.
                spawn_local(async move {
                    shell.links().answer(peer, &connection).await;
                });
            }
        }
        let now = clock::now();
        loop {
            match next_message(&mut decoder) {
                Ok(Some(message)) => shell.core().peer_message(now, peer, message),
                Ok(None) => break,
                Err(reason) => {
                    tracing::warn!(
                        %peer,
                        reason,
                        "cannot decode a message from a peer; closing the connection. Check that \
                         all nodes run compatible versions of lockd"
                    );
                    connection.close(transport::CLOSE_BAD_BYTES, reason.as_bytes());
                    return;
                }
            }
        }
        shell.wake();
    }
}

/// Reads a peer's introduction and admits the peer. Returns `false` if the frame is incomplete.
fn greet(shell: &Rc<Shell>, decoder: &mut Decoder, peer: NodeId) -> Result<bool, Refusal> {
    let introduction = decoder.next::<Introduction>();
    let introduction = introduction.map_err(|error| Refusal {
        code: transport::CLOSE_BAD_BYTES,
        reason: error.to_string(),
    })?;
    match introduction {
        Some(introduction) => shell.admit(peer, introduction).map(|()| true),
        None => Ok(false),
    }
}

fn next_message(decoder: &mut Decoder) -> Result<Option<Message>, String> {
    let Some(payload) = decoder.next_payload().map_err(|error| error.to_string())? else {
        return Ok(None);
    };
    Message::decode(payload)
        .map(Some)
        .map_err(|error| error.to_string())
}

/// Serves a client on the one stream that it opens.
async fn serve_client(
    shell: &Rc<Shell>,
    connection: &Connection,
    role: Role,
    rights: Rights,
) -> Result<(), Rejection> {
    let Ok(Ok((send, receive))) = timeout(HANDSHAKE_TIMEOUT, connection.accept_bi()).await else {
        connection.close(transport::CLOSE_BAD_BYTES, b"no stream was opened");
        return Ok(());
    };
    // Nothing is awaited between the check and the registration, so a burst cannot pass together.
    check_room(shell, &role, connection.remote_address(), true)?;
    let _counted = shell.monitoring().count_connection("quic");
    let (id, notify) = shell.join(&role, rights, connection.remote_address());
    spawn_local(write_frames(
        shell.clone(),
        connection.clone(),
        send,
        id,
        notify.clone(),
    ));
    read_frames(shell, connection, receive, id).await;
    shell.leave(id);
    // Wake the task that writes to this client, so that it ends too.
    notify.notify_one();
    Ok(())
}

async fn read_frames(
    shell: &Shell,
    connection: &Connection,
    mut stream: RecvStream,
    id: ConnectionId,
) {
    let mut reader = FrameReader::new(id);
    while let Ok(Some(chunk)) = stream.read_chunk(transport::READ_BYTES, true).await {
        if !reader.feed(shell, &chunk.bytes).await {
            // Stop reading from the client. The writing task sends the error and closes the
            // connection.
            let _ = stream.stop(VarInt::from_u32(0));
            let _ = timeout(HANDSHAKE_TIMEOUT, connection.closed()).await;
            return;
        }
    }
}

async fn write_frames(
    shell: Rc<Shell>,
    connection: Connection,
    mut stream: SendStream,
    id: ConnectionId,
    notify: Rc<Notify>,
) {
    let mut spare = Vec::new();
    loop {
        notify.notified().await;
        let outgoing = shell.core().take_outgoing(id, std::mem::take(&mut spare));
        let Some(outgoing) = outgoing else {
            return connection.close(transport::CLOSE_DISMISSED, b"");
        };
        if stream.write_all(&outgoing.bytes).await.is_err() {
            return connection.close(transport::CLOSE_DISMISSED, b"");
        }
        if outgoing.more {
            shell.wake();
        }
        if outgoing.close {
            let _ = stream.finish();
            let _ = timeout(HANDSHAKE_TIMEOUT, stream.stopped()).await;
            return connection.close(transport::CLOSE_DISMISSED, b"");
        }
        spare = outgoing.bytes;
        spare.clear();
    }
}
