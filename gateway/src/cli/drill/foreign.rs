//! Finds out whether a foreign connection sends a statement: a new connection to the gateway that
//! the drill cannot attribute to its job.
//!
//! It may belong to an unrelated program, and so must be neither held back nor closed at the
//! drill's end. Each one is therefore relayed by a process of its own, `gateway drill --relay`,
//! which ends with the connection. That process has the connection as its standard input, and
//! reports with one byte on its standard output.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net;
use std::process::Stdio;

use lockd_runtime::processes::{Pid, Process};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadHalf, copy, split};
use tokio::net::UnixStream;
use tokio::process::Command;

use super::tap::Sent;
use super::{mysql, postgres};
use crate::cli::dev::directory::{Server, State};

/// The most foreign connections that may be open at once without having sent a statement.
const RELAYS_MAX: usize = 128;

// The reports of a relay. Only its first one counts.
const STATEMENT: u8 = b's';
const CLOSED: u8 = b'c';

/// The foreign connections of all runs.
#[derive(Default)]
pub(super) struct ForeignConnections {
    /// The standard outputs of the relays that have not reported yet.
    pending: Vec<net::UnixStream>,
    may_have_worked: bool,
}

impl ForeignConnections {
    /// Starts a relay for the connection, and returns its process. Leaves the connection to the
    /// gateway if it can no longer change the verdict.
    pub(super) fn watch(&mut self, client: UnixStream) -> Option<Process> {
        if !self.may_have_worked()
            && self.pending.len() < RELAYS_MAX
            && let Ok(relay) = self.spawn(client)
        {
            return relay;
        }
        self.may_have_worked = true;
        None
    }

    /// Whether a foreign connection has sent a statement so far, or could not be watched.
    pub(super) fn may_have_worked(&mut self) -> bool {
        self.pending.retain_mut(|relay| {
            let mut report = [0];
            let read = relay.read(&mut report);
            let is_pending = read.is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock);
            self.may_have_worked |= !is_pending && report != [CLOSED];
            is_pending
        });
        self.may_have_worked
    }

    fn spawn(&mut self, client: UnixStream) -> io::Result<Option<Process>> {
        let (reports, output) = net::UnixStream::pair()?;
        reports.set_nonblocking(true)?;
        let relay = Command::new(std::env::current_exe()?)
            .args(["drill", "--relay"])
            .stdin(OwnedFd::from(client.into_std()?))
            .stdout(OwnedFd::from(output))
            .stderr(Stdio::null())
            // Ctrl-C must not close the connection.
            .process_group(0)
            .spawn()?;
        self.pending.push(reports);
        let pid = relay.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        Ok(pid.and_then(Process::read))
    }
}

/// Runs `gateway drill --relay`.
pub(super) async fn relay(gateway: &State) -> io::Result<()> {
    let client = net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // Fail before changing the mode of anything but a socket, such as a terminal.
    client.local_addr()?;
    client.set_nonblocking(true)?;
    let mut client = UnixStream::from_std(client)?;
    let end = async {
        client.write_u8(1).await?;
        match gateway.server {
            Server::Postgres => {
                let gateway = postgres::open_untapped(&mut client, gateway.inner).await?;
                forward(client, gateway, postgres::read_untapped).await
            }
            Server::Mysql => {
                let opened = mysql::Opened::relay(client, gateway.inner).await?;
                forward(opened.client, opened.gateway, mysql::read_untapped).await
            }
        }
    };
    let end = Box::pin(end).await;
    report(CLOSED);
    end
}

/// Relays a connection unchanged. Reports its first statement before the gateway gets it.
async fn forward<C: AsyncRead + AsyncWrite>(
    client: C,
    gateway: impl AsyncRead + AsyncWrite,
    read: impl AsyncFn(&mut ReadHalf<C>) -> io::Result<Sent>,
) -> io::Result<()> {
    let (mut from_client, mut to_client) = split(client);
    let (mut from_gateway, mut to_gateway) = split(gateway);
    let requests = async {
        while let Ok(sent) = read(&mut from_client).await {
            if sent.is_statement {
                report(STATEMENT);
                let mut rest = tokio::io::AsyncReadExt::chain(&sent.bytes[..], &mut from_client);
                let _ = copy(&mut rest, &mut to_gateway).await;
                break;
            } else if copy(&mut &sent.bytes[..], &mut to_gateway).await.is_err() {
                break;
            }
        }
        // Even after an error, the client must get the gateway's remaining answers.
        let _ = to_gateway.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        () = requests => {}
        _ = copy(&mut from_gateway, &mut to_client) => {}
    }
    to_client.shutdown().await
}

fn report(byte: u8) {
    let mut drill = io::stdout();
    // The drill may have ended.
    let _ = drill.write_all(&[byte]).and_then(|()| drill.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add_relay(foreign: &mut ForeignConnections) -> net::UnixStream {
        let (reports, output) = net::UnixStream::pair().unwrap();
        reports.set_nonblocking(true).unwrap();
        foreign.pending.push(reports);
        output
    }

    #[test]
    fn a_statement_and_a_relay_that_dies_both_count_as_work() {
        for (reports, has_worked) in [
            (&[CLOSED][..], false),
            (&[STATEMENT, CLOSED], true),
            (&[], true),
        ] {
            let mut foreign = ForeignConnections::default();
            let mut relay = add_relay(&mut foreign);
            assert!(!foreign.may_have_worked());
            relay.write_all(reports).unwrap();
            relay.shutdown(std::net::Shutdown::Write).unwrap();
            assert_eq!(foreign.may_have_worked(), has_worked);
            assert!(foreign.pending.is_empty());
        }
    }

    #[tokio::test]
    async fn a_connection_beyond_the_limit_counts_as_work() {
        let mut foreign = ForeignConnections::default();
        let _relays = [(); RELAYS_MAX].map(|()| add_relay(&mut foreign));
        assert!(!foreign.may_have_worked());
        assert!(foreign.watch(UnixStream::pair().unwrap().0).is_none());
        assert!(foreign.may_have_worked());
    }
}
