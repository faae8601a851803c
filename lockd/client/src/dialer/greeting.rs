//! Exchanges the client's Hello and the node's Welcome, the first messages on a QUIC or TCP
//! connection.

use lockd_protocol::client::{ClientFrame, NodeFrame};
use lockd_protocol::limits::CLIENT_PROTOCOL_VERSION_MAX;
use lockd_protocol::{CellId, frame};

use crate::dial_error::{DialError, classify_dismissal, classify_gone};
use crate::link::{Link, Received};

/// Sends Hello and waits for Welcome. Only here does a TLS 1.3 client learn that the node refused
/// its certificate, because the client's handshake ends before the node checks it.
pub(super) async fn greet(link: &mut Link, cell: CellId) -> Result<(), DialError> {
    let version = CLIENT_PROTOCOL_VERSION_MAX;
    let mut hello = Vec::new();
    let frame = ClientFrame::Hello { version, cell };
    frame::encode(&frame, &mut hello).map_err(|e| DialError::Rejected(e.to_string()))?;
    let (send, _) = link.split();
    send.write_all(&hello).await.map_err(classify_gone)?;
    loop {
        let frame = link.next_frame();
        match frame.map_err(|error| DialError::Version(error.to_string()))? {
            Some(NodeFrame::Welcome { version: its, .. }) if its != version => {
                let detail =
                    format!("the node speaks version {its}, and this client version {version}");
                return Err(DialError::Version(detail));
            }
            Some(NodeFrame::Welcome { cell: its, .. }) if its != cell => {
                return Err(DialError::OtherCell(its));
            }
            Some(NodeFrame::Welcome { node, .. }) => {
                link.node = Some(node);
                return Ok(());
            }
            Some(NodeFrame::Bye { reason }) => return Err(DialError::Rejected(reason)),
            Some(NodeFrame::Dismissed { kind, reason }) => {
                return Err(classify_dismissal(kind, reason));
            }
            Some(_) => {
                return Err(DialError::Version(
                    "the node did not begin with the greeting of lockd's protocol".to_owned(),
                ));
            }
            None => {}
        }
        let (_, receiver) = link.split();
        if let Received::Gone(gone) = receiver.receive().await {
            return Err(classify_gone(gone));
        }
    }
}
