//! Reaching a node that has a name, or may be at one of several addresses. A name is looked up each
//! time, because a machine that comes back may have another address. While the lookup is slow or
//! fails, the remembered addresses are tried.
//!
//! lockd's own programs also use this module to reach each other; it is not part of the SDK.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::resolver::{Query, Resolver, name_and_port};

/// After this long without an answer, the next address is tried in parallel.
pub const STAGGER: Duration = Duration::from_millis(250);

/// Maximum number of addresses tried for one name.
const ADDRESSES_MAX: u32 = 4;

/// The error text for an address that does not answer.
pub const NO_ANSWER: &str = "no answer to UDP packets";

/// The error of a connection attempt.
pub trait Failure {
    /// Builds the error for an address at which no node answered.
    fn unreachable(reason: String) -> Self;

    /// Whether a node answered, and one side refused the other.
    fn is_refusal(&self) -> bool;

    /// Adds `note` to an error at a remembered address. Another cell may have that address by now,
    /// so the result must not be a refusal.
    #[must_use]
    fn at_remembered(self, note: &str) -> Self;
}

/// The timeouts of one dial.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// The timeout for the attempts at a name's addresses, and also for its first lookup.
    pub attempt: Duration,
    /// How long a refusal at a remembered address waits for DNS to confirm or replace the address.
    /// This also limits how often another cell is dialled there.
    pub refusal: Duration,
    /// The error text for an attempt that times out.
    pub no_answer: &'static str,
}

/// The result of a successful attempt.
#[derive(Debug)]
pub struct Reached<T> {
    /// The value that the attempt returned.
    pub connection: T,
    /// The note for [`Failure::at_remembered`], if DNS has not confirmed the address.
    pub remembered: Option<String>,
}

/// Tries the IP addresses of `address` (`host:port`) until one succeeds. A late answer from DNS
/// with other addresses replaces the attempts at the remembered ones.
///
/// # Errors
/// The error of the last attempt, or a failure to resolve the name. The lookup continues after a
/// timeout, and serves the next call.
pub async fn at<T, E: Failure, F>(
    resolver: &Resolver,
    address: &str,
    patience: Patience,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<Reached<T>, E>
where
    F: Future<Output = Result<T, E>>,
{
    let dial = |remotes| each(remotes, patience, &attempt);
    let confirmed = |connection| Reached {
        connection,
        remembered: None,
    };
    let Some((host, port)) = name_and_port(address) else {
        let invalid = |_| E::unreachable(format!("{address} is not of the form host:port"));
        let remote = address.parse().map_err(invalid)?;
        return dial(vec![remote]).await.map(confirmed);
    };
    let query = Query::begin(resolver, host, port);
    let first = query
        .first(patience.attempt)
        .await
        .map_err(E::unreachable)?;
    if let Some(fresh) = query.fresh() {
        return dial(fresh).await.map(confirmed);
    }
    let differs = |fresh: &[SocketAddr]| BTreeSet::from_iter(fresh) != BTreeSet::from_iter(&first);
    let moved = async { Some(query.until_fresh().await).filter(|fresh| differs(fresh)) };
    let fresh = tokio::select! {
        biased;
        Some(fresh) = moved => fresh,
        dialled = dial(first.clone()) => {
            if dialled.as_ref().is_err_and(E::is_refusal) {
                drop(timeout(patience.refusal, query.until_fresh()).await);
            }
            match (query.fresh(), dialled) {
                (Some(fresh), _) if differs(&fresh) => fresh,
                (Some(_), dialled) => return dialled.map(confirmed),
                (None, Err(error)) => return Err(error.at_remembered(&query.remembered_note())),
                (None, Ok(connection)) => {
                    let remembered = Some(query.remembered_note());
                    return Ok(Reached { connection, remembered });
                }
            }
        }
    };
    dial(fresh).await.map(confirmed)
}

/// Tries each address until one succeeds. The last attempt gets all the remaining time.
async fn each<T, E: Failure, F>(
    mut remotes: Vec<SocketAddr>,
    patience: Patience,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let within = patience.attempt;
    let no_answer = || E::unreachable(patience.no_answer.to_owned());
    remotes.truncate(ADDRESSES_MAX as usize);
    // Prefer IPv4: local names often have an IPv6 address although the node listens only on IPv4.
    remotes.sort_by_key(SocketAddr::is_ipv6);
    let until = Instant::now() + within;
    let last = remotes.last().copied();
    let mut error = no_answer();
    for remote in remotes {
        let until = match Some(remote) == last {
            true => until,
            false => Instant::now() + within / ADDRESSES_MAX,
        };
        error = match timeout_at(until, attempt(remote)).await {
            Ok(Ok(reached)) => return Ok(reached),
            Ok(Err(error)) => error,
            Err(_) => no_answer(),
        };
    }
    Err(error)
}

/// Resolves when the remote machine reports a closed port (ICMP, RFC 1122, 4.1.3.3), which QUIC
/// does not notice. The probe is sent after a short delay.
pub async fn refused(remote: SocketAddr) {
    sleep(STAGGER).await;
    closed(remote).await;
}

/// Resolves when the remote machine reports a closed port, like [`refused`], but sends the probe at
/// once.
pub async fn closed(remote: SocketAddr) {
    // A dual-stack socket reports IPv4 addresses as mapped IPv6 ones.
    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
    let any: IpAddr = match remote.is_ipv6() {
        true => Ipv6Addr::UNSPECIFIED.into(),
        false => Ipv4Addr::UNSPECIFIED.into(),
    };
    let asked = async {
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect(remote).await?;
        // Probe the port with one byte. A live node drops this datagram, which is too short for
        // QUIC.
        socket.send(&[0]).await?;
        socket.recv(&mut [0]).await
    };
    let refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if !asked.await.is_err_and(refused) {
        std::future::pending().await
    }
}

/// Returns the first of these attempts that succeeds. They start in order, each when the previous
/// one has had its head start or has failed.
///
/// # Errors
/// All errors, in the order in which they came.
pub async fn first_of<T, E, F>(
    attempts: impl IntoIterator<Item = F>,
    head_start: Duration,
) -> Result<T, Vec<E>>
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut running = JoinSet::new();
    let mut rest = attempts.into_iter();
    let mut errors = Vec::new();
    loop {
        let more = rest.next().map(|attempt| running.spawn(attempt));
        tokio::select! {
            joined = running.join_next() => match joined {
                Some(Ok(Ok(reached))) => return Ok(reached),
                Some(Ok(Err(error))) => errors.push(error),
                // Ignore a connection attempt whose task was cancelled because the runtime is
                // shutting down.
                Some(Err(_)) => {}
                None => return Err(errors),
            },
            () = sleep(head_start), if more.is_some() => {}
        }
    }
}

#[cfg(test)]
mod name_tests;

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn silent_address_delays_the_next_only_briefly() {
        let silent: Attempt = Box::pin(pending());
        let attempts = [silent, Box::pin(ready(Ok(2)))];
        assert_eq!(first_of(attempts, Duration::from_millis(1)).await, Ok(2));
    }

    #[tokio::test]
    async fn refusal_starts_the_next_attempt_at_once() {
        let refuse = |why| -> Attempt { Box::pin(ready(Err(why))) };
        let never = Duration::from_secs(1_000_000);
        let errors = first_of([refuse("a"), refuse("b")], never).await;
        assert_eq!(errors, Err(vec!["a", "b"]));
    }

    type Attempt = std::pin::Pin<Box<dyn Future<Output = Result<u8, &'static str>> + Send>>;

    #[tokio::test]
    async fn a_port_at_which_no_program_listens_is_noticed() {
        let held = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let remote = held.local_addr().unwrap();
        // A connected socket refuses other senders, and keeps the port from other tests.
        held.connect(remote).await.unwrap();
        refused(remote).await;
    }
}
