//! The drill's proxy for one PostgreSQL connection. It passes all messages through a [`Dialog`].

mod dialog;
mod sql;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Mutex, Notify, oneshot};

use self::dialog::Dialog;
#[cfg(test)]
pub(super) use self::sql::tokens;
use gateway_postgres::wire::messages::{HEADER_BYTES, c_string, frontend, message};
use gateway_postgres::wire::startup::Startup;

use super::ledger::{Ledger, Lock, Period};
use super::tap::{Observer, Sent};
use crate::cli::dev::handshake::{read_message, relay_authentication, relay_startup};

/// Relays a connection until the gateway closes it.
pub(super) async fn relay(mut client: UnixStream, observer: Arc<Observer>) -> io::Result<()> {
    let mut gateway = TcpStream::connect(observer.gateway).await?;
    gateway.set_nodelay(true)?;
    let startup = relay_startup(&mut client, &mut gateway).await?;
    let ledger = log_in(&startup, &observer.lock).unwrap_or_default();
    let dialog = Mutex::new(Dialog::new(Arc::clone(&observer.lock), ledger));
    let (from_client, mut to_client) = client.split();
    let (from_gateway, mut to_gateway) = gateway.split();
    let answered = Notify::new();
    let requests = async {
        let (mut from_client, mut period) = (BufReader::new(from_client), Period::Held);
        loop {
            let buffered = from_client.buffer().len();
            if matches!(from_client.fill_buf().await, Ok([]) | Err(_)) {
                dialog.lock().await.is_abandoned = true;
            }
            // This also waits for the answer to the last unit of a job that has gone.
            while !dialog.lock().await.is_ready() {
                answered.notified().await;
            }
            let Ok((kind, body)) = read_message(&mut from_client).await else {
                break;
            };
            if buffered < HEADER_BYTES + body.len() {
                let has_ticket = dialog.lock().await.ledger.has_ticket();
                period = observer.period(has_ticket).await;
            }
            let (bytes, candidate) = dialog.lock().await.request(kind, &body, period);
            if let Some(candidate) = candidate {
                let (sender, answer) = oneshot::channel();
                dialog.lock().await.unanswered.push(sender);
                if !observer.offer(candidate, answer).await {
                    return;
                }
            }
            if to_gateway.write_all(&bytes).await.is_err() {
                break;
            }
        }
        let _ = to_gateway.shutdown().await;
        std::future::pending().await
    };
    let answers = async {
        let mut from_gateway = BufReader::new(from_gateway);
        while let Ok((kind, body)) = read_message(&mut from_gateway).await {
            let mut dialog = dialog.lock().await;
            let is_for_client = dialog.response(kind, &body);
            observer.collect(&mut dialog.ledger);
            drop(dialog);
            answered.notify_one();
            if is_for_client {
                let _ = to_client.write_all(&message(kind, &body)).await;
            }
        }
    };
    tokio::select! {
        () = requests => {}
        () = answers => {}
    }
    observer.close(&mut dialog.into_inner().ledger);
    Ok(())
}

/// Connects to the gateway, and relays a login. Succeeds even if the client has gone, because it
/// may have sent statements ahead.
pub(super) async fn open_untapped(
    client: &mut UnixStream,
    gateway: SocketAddr,
) -> io::Result<TcpStream> {
    let mut gateway = TcpStream::connect(gateway).await?;
    gateway.set_nodelay(true)?;
    relay_authentication(client, &mut gateway).await?;
    Ok(gateway)
}

/// Reads a client's next message, without interpreting its SQL.
pub(super) async fn read_untapped(client: &mut (impl AsyncRead + Unpin)) -> io::Result<Sent> {
    let (kind, body) = read_message(client).await?;
    Ok(Sent {
        bytes: message(kind, &body),
        is_statement: [frontend::QUERY, frontend::EXECUTE, frontend::FUNCTION_CALL].contains(&kind),
    })
}

/// Reads the locks and tickets of a start-up packet.
fn log_in(startup: &[u8], lock: &Lock) -> Option<Ledger> {
    let (version, mut parameters) = startup.split_first_chunk()?;
    let tickets = Startup::parse(*version, parameters).ok()?.tickets;
    let mut user = &[][..];
    while let Some((name, rest)) = c_string(parameters)
        && let Some((value, rest)) = c_string(rest)
    {
        parameters = rest;
        if name == b"user" {
            user = value;
        }
    }
    let mut ledger = Ledger::default();
    let tickets = lock.in_tickets(tickets.unwrap_or_default().as_bytes());
    ledger.log_in(lock.log_in(user).max(tickets));
    Some(ledger)
}
