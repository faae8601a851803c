//! Reaching a node that has a name, or may be at one of several addresses. A name is looked up each
//! time, because a machine that comes back may have another address.
//!
//! lockd's own programs also use this module to reach each other; it is not part of the SDK.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// After this long without an answer, the next address is tried in parallel.
pub const STAGGER: Duration = Duration::from_millis(250);

/// Maximum number of addresses tried for one name.
const ADDRESSES_MAX: u32 = 4;

/// The error text for an address that does not answer.
pub const NO_ANSWER: &str = "no answer to UDP packets";

/// Resolves `address` (`host:port`) and tries each result until one succeeds. The last attempt gets
/// all the remaining time. `failed` builds an error from a message.
///
/// # Errors
/// The error of the last attempt, or a failure to resolve the name.
pub async fn at<T, E, F>(
    address: &str,
    within: Duration,
    failed: impl Fn(String) -> E,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let name = address.rsplit_once(':').map_or(address, |(name, _)| name);
    let remotes = match timeout(within, tokio::net::lookup_host(address)).await {
        Ok(Ok(remotes)) => remotes,
        Ok(Err(error)) => return Err(failed(format!("cannot look up {name}: {error}"))),
        Err(_) => return Err(failed(format!("no answer from DNS about {name}"))),
    };
    let mut remotes: Vec<SocketAddr> = remotes.take(ADDRESSES_MAX as usize).collect();
    // Prefer IPv4: local names often have an IPv6 address although the node listens only on IPv4.
    remotes.sort_by_key(SocketAddr::is_ipv6);
    let until = Instant::now() + within;
    let last = remotes.last().copied();
    let mut error = failed(format!("{name} has no address"));
    for remote in remotes {
        let until = match Some(remote) == last {
            true => until,
            false => Instant::now() + within / ADDRESSES_MAX,
        };
        error = match timeout_at(until, attempt(remote)).await {
            Ok(Ok(reached)) => return Ok(reached),
            Ok(Err(error)) => error,
            Err(_) => failed(NO_ANSWER.to_owned()),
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

    #[tokio::test]
    async fn lookup_resolves_a_name_or_reports_it() {
        let within = Duration::from_secs(60);
        let attempt = |remote: SocketAddr| ready(Ok::<_, String>(remote));
        let reached = at("localhost:7", within, |why| why, attempt).await;
        assert!(reached.is_ok_and(|remote| remote.ip().is_loopback()));
        // This host name is too long for a DNS label, so the lookup fails before any query is sent.
        let name = "x".repeat(64);
        let nowhere = at(&format!("{name}:7"), within, |why| why, attempt).await;
        assert!(nowhere.is_err_and(|why| why.contains(&name)));
    }
}
