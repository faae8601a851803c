//! Resolves host names in the background, and remembers the last good answer for each.
//!
//! A lookup runs on its own thread and outlives its callers, so an answer that arrives after they
//! have stopped waiting serves the next ones. A slow or failing name service thus delays a change
//! of address, but no connection to a known address.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::limits::{
    ADDRESSES_PER_HOST_MAX, LOOKUP_LIFETIME, LOOKUP_OUTDATED, LOOKUP_OUTDATED_PATIENCE,
    LOOKUP_PATIENCE, NAMES_MAX,
};

/// A blocking function that returns the addresses of a name.
type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A name service, and its last answers.
#[derive(Clone)]
pub(crate) struct Resolver {
    lookup: Arc<Lookup>,
    names: Arc<Mutex<HashMap<String, watch::Sender<Name>>>>,
}

/// The lookups of one name.
#[derive(Default)]
struct Name {
    /// The last answer that had any address, in the order of the name service.
    addresses: Vec<SocketAddr>,
    /// The error of the last lookup that failed.
    error: String,
    /// The start of the lookup in flight.
    asked: Option<Instant>,
    /// The end of the last lookup, whatever its result.
    ended: Option<Instant>,
}

impl Resolver {
    /// Returns the operating system's resolver, whose answers the whole process shares.
    pub(crate) fn system() -> Resolver {
        static SYSTEM: LazyLock<Resolver> =
            LazyLock::new(|| Resolver::new(|name| Ok((name, 0).to_socket_addrs()?.collect())));
        SYSTEM.clone()
    }

    pub(crate) fn new(
        lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Resolver {
        Resolver {
            lookup: Arc::new(lookup),
            names: Arc::default(),
        }
    }

    /// Connects to the first address of a host that accepts the connection.
    pub(crate) async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        if let Ok(address) = host.parse::<IpAddr>() {
            return TcpStream::connect((address, port)).await;
        }
        let known = self.resolve(host, port).await?;
        let error = match TcpStream::connect(known.as_slice()).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        // The name may have moved, and the answer that says so may still be in flight.
        match answer(&self.name(host), port, Duration::MAX).await? {
            latest if latest == known => Err(error),
            latest => TcpStream::connect(latest.as_slice()).await,
        }
    }

    /// Returns the addresses of a name. If its lookup is slow or fails, returns the last good
    /// answer.
    pub(crate) async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let name = self.name(host);
        self.look_up_if_due(host, &name);
        let patience = name.borrow().patience();
        answer(&name, port, patience).await
    }

    fn name(&self, host: &str) -> watch::Sender<Name> {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= NAMES_MAX && !names.contains_key(host) {
            let oldest = names.iter().min_by_key(|(_, name)| name.borrow().ended);
            if let Some(oldest) = oldest.map(|(host, _)| host.clone()) {
                names.remove(&oldest);
            }
        }
        names.entry(host.to_owned()).or_default().clone()
    }

    fn look_up_if_due(&self, host: &str, name: &watch::Sender<Name>) {
        if !name.send_if_modified(Name::begin_if_due) {
            return;
        }
        let (lookup, host, shared) = (Arc::clone(&self.lookup), host.to_owned(), name.clone());
        // Tokio's blocking pool is not used, because a runtime waits for it when it shuts down.
        let thread = std::thread::Builder::new().name("resolver".into());
        let spawned = thread.spawn(move || {
            let found = lookup(&host);
            if let Err(error) = &found {
                tracing::debug!(host, %error, "cannot resolve a host name");
            }
            shared.send_modify(|name| name.end(found));
        });
        if let Err(error) = spawned {
            name.send_modify(|name| name.end(Err(error)));
        }
    }
}

impl Name {
    /// Records the start of a lookup, unless one is in flight or has just ended.
    fn begin_if_due(&mut self) -> bool {
        let is_due = self.asked.is_none() && !self.has_ended_within(LOOKUP_LIFETIME);
        if is_due {
            self.asked = Some(Instant::now());
        }
        is_due
    }

    fn end(&mut self, found: io::Result<Vec<SocketAddr>>) {
        (self.asked, self.ended) = (None, Some(Instant::now()));
        match found {
            Ok(addresses) if addresses.is_empty() => {
                self.error = "the host name resolves to no address".into()
            }
            Ok(mut addresses) => {
                addresses.truncate(ADDRESSES_PER_HOST_MAX);
                self.addresses = addresses;
            }
            Err(error) => self.error = error.to_string(),
        }
    }

    /// Returns how much longer a caller waits for the lookup in flight.
    fn patience(&self) -> Duration {
        let whole = match self.has_ended_within(LOOKUP_OUTDATED) {
            _ if self.addresses.is_empty() => return Duration::MAX,
            true => LOOKUP_PATIENCE,
            false => LOOKUP_OUTDATED_PATIENCE,
        };
        whole.saturating_sub(self.asked.map_or(whole, |asked| asked.elapsed()))
    }

    fn has_ended_within(&self, time: Duration) -> bool {
        self.ended.is_some_and(|ended| ended.elapsed() < time)
    }
}

/// Waits for the lookup in flight for at most `patience`, and returns the last good answer.
async fn answer(
    name: &watch::Sender<Name>,
    port: u16,
    patience: Duration,
) -> io::Result<Vec<SocketAddr>> {
    let mut changes = name.subscribe();
    let before = changes.borrow().ended;
    let has_ended = |name: &Name| name.asked.is_none() || name.ended != before;
    drop(timeout(patience, changes.wait_for(has_ended)).await);
    let name = name.borrow();
    let mut addresses = name.addresses.clone();
    addresses.iter_mut().for_each(|it| it.set_port(port));
    match addresses.is_empty() {
        true => Err(io::Error::other(name.error.clone())),
        false => Ok(addresses),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Builds a resolver whose lookups block until the test sends an address, or an empty text for
    /// a failure.
    fn scripted() -> (Resolver, mpsc::Sender<&'static str>) {
        let (sender, answers) = mpsc::channel::<&str>();
        let answers = Mutex::new(answers);
        let resolver = Resolver::new(move |_| {
            let address = answers.lock().unwrap().recv().map_err(io::Error::other)?;
            let address = address.parse().map_err(io::Error::other)?;
            Ok(vec![SocketAddr::new(address, 0)])
        });
        (resolver, sender)
    }

    /// Resolves a name until a lookup is in flight, and returns the address that callers get then.
    async fn during_a_lookup(resolver: &Resolver) -> String {
        loop {
            let addresses = resolver.resolve("db", 7).await.unwrap();
            if resolver.name("db").borrow().asked.is_some() {
                return addresses[0].to_string();
            }
            tokio::time::sleep(LOOKUP_LIFETIME).await;
        }
    }

    #[tokio::test]
    async fn the_last_good_answer_is_used_until_a_late_one_arrives() {
        let (resolver, answers) = scripted();
        answers.send("10.0.0.1").unwrap();
        assert_eq!(during_a_lookup(&resolver).await, "10.0.0.1:7");
        for (late, expected) in [("", "10.0.0.1:7"), ("10.0.0.2", "10.0.0.2:7")] {
            answers.send(late).unwrap();
            let mut name = resolver.name("db").subscribe();
            drop(name.wait_for(|name| name.asked.is_none()).await);
            assert_eq!(during_a_lookup(&resolver).await, expected);
        }
    }

    #[tokio::test]
    async fn a_name_that_never_resolved_reports_the_error() {
        let resolver = Resolver::new(|_| Err(io::Error::other("no such name")));
        let error = resolver.connect("db", 7).await.unwrap_err();
        assert_eq!(error.to_string(), "no such name");
    }

    #[tokio::test]
    async fn a_refused_connection_waits_for_the_answer_in_flight() {
        // A socket that is bound but does not listen refuses connections.
        let old = TcpSocket::new_v4().unwrap();
        old.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = old.local_addr().unwrap().port();
        let new = TcpListener::bind(("::1", port)).await.unwrap();
        let (resolver, answers) = scripted();
        answers.send("127.0.0.1").unwrap();
        during_a_lookup(&resolver).await;
        let late = async {
            tokio::time::sleep(LOOKUP_PATIENCE).await;
            answers.send("::1").unwrap();
        };
        let (stream, ()) = tokio::join!(resolver.connect("db", port), late);
        let reached = stream.unwrap().peer_addr().unwrap();
        assert_eq!(reached, new.local_addr().unwrap());
    }

    #[test]
    fn the_number_of_remembered_names_is_bounded() {
        let (resolver, _) = scripted();
        for number in 0..=NAMES_MAX {
            resolver.name(&format!("db{number}"));
        }
        assert_eq!(resolver.names.lock().unwrap().len(), NAMES_MAX);
    }
}
