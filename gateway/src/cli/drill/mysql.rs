//! The drill's proxy for one MariaDB or MySQL connection. It forwards one command at a time, and
//! between commands sends the probes with which its [`Dialog`] detects hidden writes.

mod dialog;
mod request;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gateway_core::config::UpstreamTls;
use gateway_core::net::tls::OwnCertificate;
use gateway_core::net::upstream::Target;
use gateway_core::net::wire::Location;
use gateway_mysql::wire::command::{self, PING, PREPARE, QUERY};
use gateway_mysql::wire::handshake::{self, Greeting, SSL_REQUEST_BYTES, is_ssl_request};
use gateway_mysql::wire::packet::{self, Fields, HEADER_BYTES, Header};
use gateway_mysql::wire::response::{Dialect, Response, Taken};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use self::dialog::{Dialog, Outcome, PROBE};
use self::request::{Request, Statement};
use super::ledger::{Answer, LOGIN, Ledger};
use super::tap::{Observer, Sent};

/// The longest message, which is the highest `max_allowed_packet`, and its headers.
const MESSAGE_BYTES_MAX: usize = (1 << 30) + 1024;

/// The errors of a connection that its peer has closed.
const CLOSED: [io::ErrorKind; 3] = [
    io::ErrorKind::UnexpectedEof,
    io::ErrorKind::ConnectionReset,
    io::ErrorKind::BrokenPipe,
];

/// A connection with or without TLS.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// A connection whose client has answered the gateway's greeting.
pub(super) struct Opened {
    pub(super) client: Box<dyn Duplex>,
    pub(super) gateway: Box<dyn Duplex>,
    greeting: Greeting,
    response: Message,
}

struct Tap {
    client: BufReader<Box<dyn Duplex>>,
    gateway: BufReader<Box<dyn Duplex>>,
    dialect: Dialect,
    observer: Arc<Observer>,
}

/// Relays a connection until one side closes it.
pub(super) async fn relay(client: UnixStream, observer: Arc<Observer>) -> io::Result<()> {
    let (mut tap, mut dialog) = Box::pin(Tap::authenticate(client, observer)).await?;
    let end = Box::pin(tap.serve(&mut dialog)).await;
    // The job may have gone, but its last statement still has to be judged.
    if dialog.has_suspect() {
        dialog.probed(&tap.probe().await.unwrap_or_default());
    }
    tap.observer.close(&mut dialog.ledger);
    end
}

/// Reads a client's next message, without interpreting its SQL.
pub(super) async fn read_untapped(client: &mut (impl AsyncRead + Unpin)) -> io::Result<Sent> {
    let message = Message::read(client).await?;
    // Only a command has the number 0. A prepared statement cannot run without its `PREPARE`.
    let is_statement =
        message.header.sequence == 0 && matches!(message.payload(), [QUERY | PREPARE, ..]);
    Ok(Sent {
        bytes: message.bytes,
        is_statement,
    })
}

impl Opened {
    /// Relays the start of a login. If the client asks for TLS, both connections get it, so that
    /// the packets keep their numbers and the password methods see the same protection on both.
    pub(super) async fn relay(mut client: UnixStream, gateway: SocketAddr) -> io::Result<Opened> {
        let host = gateway.ip().to_string();
        let place = Location::Tcp(host.clone(), gateway.port());
        let target = Target::new("the gateway", place, &host, UpstreamTls::Require, None);
        let target = target.map_err(io::Error::other)?;
        let (mut gateway, _) = target.connect().await?;
        let hello = Message::read(&mut gateway).await?;
        hello.send(&mut client).await?;
        let greeting = Greeting::parse(hello.payload()).map_err(io::Error::other)?;
        let mut response = Message::read(&mut client).await?;
        response.send(&mut gateway).await?;
        let (client, gateway): (Box<dyn Duplex>, Box<dyn Duplex>) =
            if is_ssl_request(response.payload()) {
                let certificate = OwnCertificate::new().map_err(io::Error::other)?;
                let mut client = TlsAcceptor::from(certificate.config).accept(client).await?;
                let mut gateway = target.encrypt(gateway).await?;
                response = Message::read(&mut client).await?;
                response.send(&mut gateway).await?;
                (Box::new(client), Box::new(gateway))
            } else {
                (Box::new(client), Box::new(gateway))
            };
        Ok(Opened {
            client,
            gateway,
            greeting,
            response,
        })
    }
}

impl Tap {
    /// Relays the login.
    async fn authenticate(
        client: UnixStream,
        observer: Arc<Observer>,
    ) -> io::Result<(Tap, Dialog)> {
        let Opened {
            client,
            gateway,
            greeting,
            response,
        } = Opened::relay(client, observer.gateway).await?;
        // The gateway reports a malformed login to the client.
        let answer = handshake::Answer::parse(response.payload(), &greeting).ok();
        let dialect = answer.as_ref().map(|it| it.dialect).unwrap_or_default();
        let tickets = answer.and_then(|it| it.tickets).unwrap_or_default();
        let user = Fields(
            response
                .payload()
                .get(SSL_REQUEST_BYTES..)
                .unwrap_or_default(),
        )
        .text();
        let (lock, mut ledger) = (Arc::clone(&observer.lock), Ledger::default());
        let user = lock.log_in(user.unwrap_or_default());
        ledger.log_in(user.max(lock.in_tickets(tickets.as_bytes())));
        let mut tap = Tap {
            client: BufReader::new(client),
            gateway: BufReader::new(gateway),
            dialect,
            observer,
        };
        let outcome = tap.answer(Response::Authentication, true).await?;
        if !outcome.is_abandoned {
            ledger.note_refusal(LOGIN, &outcome.answer());
        }
        Ok((tap, Dialog::new(lock, ledger, dialect, outcome.status())))
    }

    async fn serve(&mut self, dialog: &mut Dialog) -> io::Result<()> {
        loop {
            let command = tokio::select! {
                command = Message::read(&mut self.client) => command?,
                _ = self.gateway.fill_buf() => return self.pass_on_farewell().await,
            };
            let mut request = dialog.read(command.header, &command.bytes);
            if dialog.needs_probe_before(&request) && !self.probe_between(dialog).await? {
                continue;
            }
            // While the previous command waits for its probe, the ledger may still show a ticket
            // that this command has used up.
            if request.statements.iter().any(Statement::may_write) {
                let has_ticket = dialog.ledger.has_ticket() && !dialog.has_suspect();
                request.period = self.observer.period(has_ticket).await;
            }
            self.observer.collect(&mut dialog.ledger);
            let (sender, answer) = oneshot::channel();
            if let Some(candidate) = dialog.candidate(&request) {
                tokio::select! {
                    is_released = self.observer.offer(candidate, answer) => if !is_released {
                        return Ok(());
                    },
                    _ = self.gateway.fill_buf() => {
                        let _ = sender.send(Answer::Ended);
                        return self.pass_on_farewell().await;
                    }
                }
            }
            let outcome = self.deliver(&command, &request).await;
            let answer = match &outcome {
                Ok(outcome) => Some(outcome.answer()),
                // Only a closed connection shows that the server has ended the session. Any other
                // read error leaves the write's outcome unknown.
                Err(error) => CLOSED.contains(&error.kind()).then_some(Answer::Ended),
            };
            if let Some(answer) = answer {
                dialog.note_refusal(&request, &answer);
                // The drill ignores most answers.
                let _ = sender.send(answer);
            }
            dialog.answered(request, outcome?);
            self.observer.collect(&mut dialog.ledger);
        }
    }

    async fn deliver(&mut self, command: &Message, request: &Request) -> io::Result<Outcome> {
        command.send(&mut self.gateway).await?;
        let Some(response) = request.response else {
            return Ok(Outcome::default());
        };
        let mut outcome = self.answer(response, true).await?;
        // An error has no status flags.
        if outcome.error.is_some()
            && !request.statements.is_empty()
            && let Ok(ping) = self.ask(&[PING]).await
        {
            outcome.status_after_error = ping.status();
        }
        Ok(outcome)
    }

    /// Sends a probe before the client's next command. With autocommit the probe uses up tickets
    /// that were meant for that command, so they are presented again. Returns false if one is
    /// refused; the client then gets that error as the answer to its command.
    async fn probe_between(&mut self, dialog: &mut Dialog) -> io::Result<bool> {
        dialog.probed(&self.probe().await?);
        for presentation in dialog.unused_tickets() {
            let outcome = self.ask(&presentation).await?;
            if outcome.error.is_some() {
                dialog.lose_tickets(&outcome.answer());
                self.client.write_all(&outcome.first_packet).await?;
                self.client.flush().await?;
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn probe(&mut self) -> io::Result<Outcome> {
        self.ask(&command::query(PROBE, self.dialect)).await
    }

    /// Sends a command whose answer the client does not see.
    async fn ask(&mut self, payload: &[u8]) -> io::Result<Outcome> {
        self.gateway.write_all(&packet::packet(0, payload)).await?;
        self.gateway.flush().await?;
        self.answer(Response::Result, false).await
    }

    async fn answer(&mut self, mut response: Response, is_relayed: bool) -> io::Result<Outcome> {
        let (mut outcome, is_authentication) =
            (Outcome::default(), response == Response::Authentication);
        loop {
            let message = Message::read(&mut self.gateway).await?;
            let (was_row, payload) = (response == Response::Rows, message.payload());
            let taken = response.take(message.header, payload, self.dialect);
            let taken = taken.map_err(io::Error::other)?;
            if is_authentication && matches!(taken, Taken::Failed) {
                let input = timeout(Duration::ZERO, self.client.fill_buf()).await;
                outcome.is_abandoned = matches!(input, Ok(Ok([]) | Err(_)));
            }
            if is_relayed {
                // The outcome matters even if the job has gone.
                let _ = message.send(&mut self.client).await;
            }
            if outcome.first_packet.is_empty() {
                outcome.first_packet.clone_from(&message.bytes);
            }
            match taken {
                Taken::More if was_row && !is_relayed => outcome.add_counter(payload),
                Taken::More => {}
                Taken::Next(status) => outcome.statuses.push(status),
                Taken::Ask => drop(self.pass_on_message().await?),
                Taken::File => {
                    while let piece @ [_, ..] = self.pass_on_message().await?.payload() {
                        outcome.file.add(piece, &self.observer.lock.prefixes);
                    }
                }
                Taken::Done(status) => return Ok(outcome.done(status, payload)),
                Taken::Failed => return Ok(outcome.failed(payload)),
            }
        }
    }

    async fn pass_on_message(&mut self) -> io::Result<Message> {
        let message = Message::read(&mut self.client).await?;
        message.send(&mut self.gateway).await?;
        Ok(message)
    }

    /// Forwards the error with which an idle session is ended, if there is one.
    async fn pass_on_farewell(&mut self) -> io::Result<()> {
        self.client.write_all(self.gateway.buffer()).await?;
        self.client.shutdown().await
    }
}

/// A packet and its continuations, with their headers.
struct Message {
    header: Header,
    bytes: Vec<u8>,
}

impl Message {
    async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Message> {
        let (mut bytes, mut first) = (Vec::new(), None);
        while bytes.len() < MESSAGE_BYTES_MAX {
            let mut head = [0; HEADER_BYTES];
            from.read_exact(&mut head).await?;
            let next = packet::header(&head).ok_or(io::ErrorKind::InvalidData)?;
            let (header, mut payload) = (*first.get_or_insert(next), vec![0; next.payload]);
            from.read_exact(&mut payload).await?;
            bytes.extend(head);
            bytes.append(&mut payload);
            if !next.is_continued() {
                return Ok(Message { header, bytes });
            }
        }
        Err(io::ErrorKind::InvalidData.into())
    }

    /// Returns the payload of the first packet.
    fn payload(&self) -> &[u8] {
        let range = HEADER_BYTES..self.header.total();
        self.bytes.get(range).unwrap_or_default()
    }

    async fn send(&self, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        to.write_all(&self.bytes).await?;
        to.flush().await
    }
}
