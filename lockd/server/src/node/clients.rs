//! The parts of serving a client that are the same over QUIC and TCP: checking its certificate and
//! its quota, and passing its frames to the core.

use std::net::SocketAddr;

use lockd_core::node::clients::ConnectionId;
use lockd_protocol::client::Dismissal;
use lockd_protocol::frame::Decoder;
use lockd_protocol::rights::Rights;
use lockd_protocol::roles::Role;
use rustls::pki_types::CertificateDer;
use tokio::task::yield_now;
use tokio::time::sleep;

use super::clock;
use super::revoked::{REVOKED, log_revoked, serials_of};
use super::shell::Shell;
use super::subject::{Serial, Subject};
use crate::limits::FRAMES_PER_TURN_MAX;

/// The reason why a connection is closed after its handshake.
pub(super) struct Rejection {
    pub(super) kind: Dismissal,
    pub(super) reason: String,
}

impl Rejection {
    pub(super) fn new(kind: Dismissal, reason: impl Into<String>) -> Rejection {
        let reason = reason.into();
        Rejection { kind, reason }
    }

    /// Logs and rejects a certificate whose role does not fit the connection's protocol.
    pub(super) fn of_role(address: SocketAddr, role: Option<&Role>) -> Rejection {
        tracing::warn!(
            %address, ?role,
            "refusing a connection with a certificate of the wrong role: nodes need a node's \
             certificate, and clients a client's"
        );
        let reason = match role {
            Some(Role::Node(_)) => {
                "a node's certificate cannot be used by a client: give the client a client.toml \
                 from `lockd client add`"
            }
            Some(Role::Client(_) | Role::Operator(_)) => {
                "a client's certificate cannot be used by a node: correct the certificate in the \
                 node.toml of the node that was refused, which is the one that connected"
            }
            None => {
                "the certificate is neither a node's nor a client's: it lacks the DNS name that \
                 gives it a role (docs/operate/credentials.md)"
            }
        };
        Rejection::new(Dismissal::CERTIFICATE, reason)
    }
}

/// The owner of a certificate that is neither expired nor revoked.
pub(super) struct Verified {
    pub(super) role: Option<Role>,
    pub(super) rights: Rights,
    /// The certificate serial numbers whose revocation ends this connection.
    pub(super) serials: Vec<Serial>,
}

/// Makes the certificate checks that TLS leaves out: expiry in a resumed session, and revocation by
/// the client's name.
pub(super) fn verify(
    shell: &Shell,
    address: SocketAddr,
    certificate: Option<&CertificateDer<'_>>,
) -> Result<Verified, Rejection> {
    let missing = || {
        Rejection::new(
            Dismissal::CERTIFICATE,
            "the client presented no certificate",
        )
    };
    let certificate = certificate.ok_or_else(missing)?;
    let Subject {
        role,
        rights,
        serial,
        expired,
    } = Subject::of(certificate);
    if let Some(at) = expired {
        tracing::warn!(
            %address,
            "the certificate of a client has expired on {at}, so the client is refused; renew it \
             with `lockd cert renew`"
        );
        return Err(Rejection::new(Dismissal::EXPIRED, format!("on {at}")));
    }
    let serials = serials_of(certificate, role.as_ref(), serial);
    if shell.revoked().borrow().has_any(&serials) {
        log_revoked(address);
        return Err(Rejection::new(Dismissal::CERTIFICATE, REVOKED));
    }
    Ok(Verified {
        role,
        rights,
        serials,
    })
}

/// Checks that neither the node nor the client's identity has reached its connection limit.
pub(super) fn check_room(
    shell: &Shell,
    role: &Role,
    address: SocketAddr,
    has_socket: bool,
) -> Result<(), Rejection> {
    let admitted = shell
        .core()
        .admit_connection(role, address_text(address), has_socket);
    admitted.map_err(|reason| Rejection::new(Dismissal::TOO_MANY, reason))
}

/// Formats a client's address. A dual-stack socket reports IPv4 clients as mapped IPv6 addresses.
pub(super) fn address_text(address: SocketAddr) -> String {
    SocketAddr::new(address.ip().to_canonical(), address.port()).to_string()
}

/// Splits the bytes of one client into frames, and passes them to the core.
pub(super) struct FrameReader {
    id: ConnectionId,
    decoder: Decoder,
    /// The number of frames handled since this connection's reader last yielded to other tasks.
    frames: u32,
}

impl FrameReader {
    pub(super) fn new(id: ConnectionId) -> FrameReader {
        FrameReader {
            id,
            decoder: Decoder::default(),
            frames: 0,
        }
    }

    /// Handles received bytes, and pauses if the client floods the node. Returns `false` after a
    /// malformed frame: the core has then queued the error, and later bytes cannot be decoded.
    pub(super) async fn feed(&mut self, shell: &Shell, bytes: &[u8]) -> bool {
        let id = self.id;
        self.decoder.feed(bytes);
        let mut now = clock::now();
        loop {
            let take = |payload| shell.core().client_payload(now, id, payload);
            let payload = self.decoder.next_payload();
            match payload.and_then(|payload| payload.map(take).transpose()) {
                Ok(Some(())) => {}
                Ok(None) => break,
                Err(error) => {
                    shell.core().client_misbehaved(id, error.to_string());
                    shell.wake();
                    return false;
                }
            }
            // Yield now and then, so that the frames buffered on one connection do not delay other
            // connections.
            self.frames = (self.frames + 1) % FRAMES_PER_TURN_MAX;
            if self.frames == 0 {
                shell.wake();
                yield_now().await;
                now = clock::now();
            }
        }
        shell.wake();
        let pause = shell.core().take_pause(id);
        if !pause.is_zero() {
            sleep(pause).await;
        }
        true
    }
}
