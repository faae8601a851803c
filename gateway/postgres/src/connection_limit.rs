//! Gets a holder's login past a connection limit that earlier holders of its locks have filled.
//!
//! The gateway shuts those holders out, and repeats the login on a new connection. It cannot repeat
//! a SCRAM or md5 exchange, whose proof is valid only once, and drivers answer no second challenge.
//! Such a client gets the server's error once there is room for its next attempt.

use std::mem::take;
use std::sync::Arc;

use gateway_core::admission::lingering;
use gateway_core::net::stream::Stream;
use gateway_core::telemetry::{Client, Who};

use super::Gateway;
use super::fence::session::{Session, Writer};
use super::wire::authentication::{
    self, Authenticated, Authentication, AuthenticationError, Exchange, OverLimit,
};
use super::wire::startup::Startup;
use super::wire::{messages, upstream};
use crate::limits::{AUTHENTICATION_REPEATS_MAX, BACKEND_EXIT_PAUSE};

/// The hint field that is added to the server's error if the login cannot be repeated.
const HINT: &[u8] = b"HThe gateway has shut out any earlier holder of this lock. Connect again.\0";

/// Continues a login that has met a connection limit. Replaces `server` if the login succeeds.
pub(super) async fn authenticate_over_limit(
    gateway: &Arc<Gateway>,
    client: &mut Stream,
    server: &mut Stream,
    startup: &Startup,
    who: &Who,
    mut refused: Box<OverLimit>,
) -> Result<Authenticated, AuthenticationError> {
    let making_room = make_room(gateway, startup, who);
    if lingering::attend(client, &mut refused.client_ahead, making_room).await != Ok(true) {
        return Err(AuthenticationError::OverLimit(refused));
    }
    let Some(exchange) = refused.exchange.take() else {
        if messages::error_field(&refused.fields, b'H').is_empty() {
            let end = refused.fields.len().saturating_sub(1);
            drop(refused.fields.splice(end..end, HINT.iter().copied()));
        }
        tokio::time::sleep(BACKEND_EXIT_PAUSE).await;
        return Err(AuthenticationError::OverLimit(refused));
    };
    for repeat in 1..=AUTHENTICATION_REPEATS_MAX {
        tokio::time::sleep(BACKEND_EXIT_PAUSE * repeat).await;
        let Some((next, ahead)) = authenticate(gateway, client, startup, &exchange).await else {
            break;
        };
        *server = next;
        let from_client = take(&mut refused.client_ahead);
        match authentication::relay(
            client,
            server,
            from_client,
            ahead,
            Authentication::authenticated(),
        )
        .await
        {
            Err(AuthenticationError::OverLimit(again)) => refused = again,
            outcome => return outcome,
        }
    }
    Err(AuthenticationError::OverLimit(refused))
}

/// Shuts out the earlier holders of a login's locks, and returns whether it has done so.
async fn make_room(gateway: &Arc<Gateway>, startup: &Startup, who: &Who) -> bool {
    if startup.database() != gateway.server.database.as_bytes() {
        return false;
    }
    let tickets = startup.tickets.as_deref();
    let client = Client::new(Arc::clone(&gateway.telemetry), who.clone());
    let session = Session::new(Arc::clone(gateway), Writer::without_connection(), client);
    Box::pin(session.make_room(&startup.name, tickets)).await
}

/// Returns a new connection after its AuthenticationOk, and the bytes that followed. After any
/// failure, as with a one-time password, the first connection's error tells the client more.
async fn authenticate(
    gateway: &Gateway,
    client: &Stream,
    startup: &Startup,
    exchange: &Exchange,
) -> Option<(Stream, Vec<u8>)> {
    let (target, packet) = (&gateway.server.target, startup.encode());
    let mut server = upstream::dial_for(target, client).await.ok()?;
    let mut ahead = upstream::start_authentication(target, &mut server, &packet)
        .await
        .ok()?;
    let is_accepted = exchange.repeat(&mut server, &mut ahead).await.ok()?;
    is_accepted.then_some((server, ahead))
}
