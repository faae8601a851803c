//! Resolves host names in the background, and remembers the last good answer for each.
//!
//! A lookup runs on its own thread and outlives its callers, so an answer that arrives after they
//! have stopped waiting serves the next ones. A slow or failing name service thus delays a change
//! of address, but no connection to a known address.

mod query;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub(crate) use query::Query;

/// Maximum number of addresses that are remembered for one name.
pub const ADDRESSES_PER_HOST_MAX: usize = 16;

/// Maximum number of host names whose addresses are remembered.
const NAMES_MAX: usize = 1024;

/// How long the answer of the name service is used without another lookup.
pub const LOOKUP_LIFETIME: Duration = Duration::from_millis(100);

/// How long [`Resolver::resolve`] waits for the name service before it uses the last good answer.
pub const LOOKUP_PATIENCE: Duration = Duration::from_millis(200);

/// The time without a lookup after which a name's last good answer counts as outdated.
const LOOKUP_OUTDATED: Duration = Duration::from_secs(30);

/// How long [`Resolver::resolve`] waits for the name service before it uses an outdated answer.
const LOOKUP_OUTDATED_PATIENCE: Duration = Duration::from_secs(5);

/// An error mentions a lookup that has succeeded, if it took this long.
const LOOKUP_SLOW: Duration = Duration::from_secs(1);

/// The pause before a failed background lookup is repeated. It doubles with each failure.
const REFRESH_MIN: Duration = Duration::from_secs(1);

/// A blocking function that returns the addresses of a name.
type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A name service, and its last answers.
#[derive(Clone)]
pub struct Resolver {
    lookup: Arc<Lookup>,
    names: Arc<Mutex<HashMap<String, watch::Sender<Name>>>>,
}

/// The lookups of one name.
#[derive(Default)]
struct Name {
    /// The last answer that had any address, in the order of the name service.
    addresses: Vec<SocketAddr>,
    /// The arrival of `addresses`.
    answered: Option<Instant>,
    /// The error of the last lookup that failed.
    error: String,
    /// The number of lookups that have failed since the last good answer.
    failures: u32,
    /// The duration of the last lookup.
    took: Duration,
    /// The start of the lookup in flight.
    asked: Option<Instant>,
    /// The end of the last lookup, whatever its result.
    ended: Option<Instant>,
}

impl Resolver {
    /// Returns the operating system's resolver, whose answers the whole process shares.
    #[must_use]
    pub fn system() -> Resolver {
        static SYSTEM: RwLock<Option<(u32, Resolver)>> = RwLock::new(None);
        Resolver::of_process(&SYSTEM, std::process::id())
    }

    /// Returns the resolver in `shared`, unless a fork has copied it from another process: the
    /// threads that hold its locks and run its lookups do not exist in the child. For the same
    /// reason this never blocks, and returns an unshared resolver instead.
    fn of_process(shared: &RwLock<Option<(u32, Resolver)>>, process: u32) -> Resolver {
        let own = |shared: &Option<(u32, Resolver)>| {
            let (owner, resolver) = shared.as_ref()?;
            (*owner == process).then(|| resolver.clone())
        };
        if let Some(resolver) = shared.try_read().ok().and_then(|shared| own(&shared)) {
            return resolver;
        }
        let new = Resolver::new(|name| Ok((name, 0).to_socket_addrs()?.collect()));
        let Ok(mut shared) = shared.try_write() else {
            return new;
        };
        own(&shared).unwrap_or_else(|| {
            // Dropping the parent's resolver would take its locks.
            std::mem::forget(shared.replace((process, new.clone())));
            new
        })
    }

    /// Builds a resolver that gets a name's addresses from the blocking function `lookup`.
    pub fn new(
        lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Resolver {
        Resolver {
            lookup: Arc::new(lookup),
            names: Arc::default(),
        }
    }

    /// Connects to the first address of a host that accepts the connection.
    ///
    /// # Errors
    /// The name has never resolved, or no address accepts the connection.
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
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
    ///
    /// # Errors
    /// The name has never resolved.
    pub async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let name = self.name(host);
        self.look_up_if_due(host, &name);
        let patience = name.borrow().patience();
        answer(&name, port, patience).await
    }

    /// Looks up the names among `addresses` (`host:port`) now and periodically, until the result is
    /// dropped, so that they are known when the name service fails. All callers share the lookups.
    #[must_use]
    pub fn keep_resolved(&self, addresses: &[impl ToString]) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for address in addresses {
            if let Some((host, _)) = name_and_port(&address.to_string()) {
                tasks.spawn(self.clone().refresh(host.to_owned()));
            }
        }
        tasks
    }

    /// Explains why a dial to `address` has had no result yet. Returns `no_answer` as it is unless
    /// the name service has a part in that.
    #[must_use]
    pub fn explain_silence(&self, address: &str, no_answer: &str) -> String {
        let explained = name_and_port(address).and_then(|(host, _)| {
            let name = self.names().get(host)?.clone();
            name.borrow().explain_silence(host, no_answer)
        });
        explained.unwrap_or_else(|| no_answer.to_owned())
    }

    async fn refresh(self, host: String) {
        loop {
            let name = self.name(&host);
            if name.borrow().until_refresh().is_zero() {
                self.look_up_if_due(&host, &name);
                drop(answer(&name, 0, Duration::MAX).await);
            }
            let pause = name.borrow().until_refresh();
            sleep(pause).await;
        }
    }

    fn names(&self) -> MutexGuard<'_, HashMap<String, watch::Sender<Name>>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn name(&self, host: &str) -> watch::Sender<Name> {
        let mut names = self.names();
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
            #[cfg(feature = "service")]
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
        self.took = self.in_flight_for();
        self.failures = self.failures.saturating_add(1);
        (self.asked, self.ended) = (None, Some(Instant::now()));
        match found {
            Ok(addresses) if addresses.is_empty() => {
                self.error = "the host name resolves to no address".into();
            }
            Ok(mut addresses) => {
                addresses.truncate(ADDRESSES_PER_HOST_MAX);
                self.addresses = addresses;
                (self.answered, self.failures) = (self.ended, 0);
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

    /// Returns the time until the next background lookup is due.
    fn until_refresh(&self) -> Duration {
        let pause = match self.failures {
            0 => LOOKUP_OUTDATED,
            failures => LOOKUP_OUTDATED.min(REFRESH_MIN * 2u32.saturating_pow(failures - 1)),
        };
        pause.saturating_sub(self.ended.map_or(pause, |ended| ended.elapsed()))
    }

    fn explain_silence(&self, host: &str, no_answer: &str) -> Option<String> {
        if self.addresses.is_empty() {
            Some(self.trouble(host))
        } else if self.failures > 0 || self.in_flight_for() >= LOOKUP_PATIENCE {
            Some(format!("{no_answer} {}", self.remembered_note(host)))
        } else {
            let took = self.took;
            (took >= LOOKUP_SLOW).then(|| format!("{no_answer} (DNS took {took:.1?} for {host})"))
        }
    }

    /// Describes why the name has no fresh answer.
    fn trouble(&self, host: &str) -> String {
        match self.failures {
            0 => format!("no answer from DNS about {host}"),
            _ => format!("cannot look up {host} in DNS: {}", self.error),
        }
    }

    fn remembered_note(&self, host: &str) -> String {
        format!("(at its last known address; {})", self.trouble(host))
    }

    fn in_flight_for(&self) -> Duration {
        self.asked.map_or(Duration::ZERO, |asked| asked.elapsed())
    }

    fn with_port(&self, port: u16) -> Vec<SocketAddr> {
        let mut addresses = self.addresses.clone();
        for address in &mut addresses {
            address.set_port(port);
        }
        addresses
    }

    fn has_ended_within(&self, time: Duration) -> bool {
        self.ended.is_some_and(|ended| ended.elapsed() < time)
    }
}

/// Splits `host:port`. Returns `None` if the host is an IP address, or the port is invalid.
#[must_use]
pub fn name_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let is_name = address.parse::<SocketAddr>().is_err();
    is_name.then_some((host, port.parse().ok()?))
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
    let addresses = name.with_port(port);
    match addresses.is_empty() {
        true => Err(io::Error::other(name.error.clone())),
        false => Ok(addresses),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::mpsc;

    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Builds a resolver whose lookups block until the test sends an address, or an empty text for
    /// a failure.
    pub(crate) fn scripted() -> (Resolver, mpsc::Sender<&'static str>) {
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

    #[tokio::test]
    async fn callers_share_background_lookups_and_ip_addresses_need_none() {
        let (resolver, answers) = scripted();
        assert!(
            resolver
                .keep_resolved(&["127.0.0.1:7", "[::1]:7"])
                .is_empty()
        );
        let _callers = Vec::from_iter((0..1000).map(|_| resolver.keep_resolved(&["db:7"])));
        answers.send("10.0.0.1").unwrap();
        let mut name = resolver.name("db").subscribe();
        drop(name.wait_for(|name| name.answered.is_some()).await);
        sleep(2 * LOOKUP_LIFETIME).await;
        assert!(name.borrow().asked.is_none());
    }

    #[tokio::test]
    async fn a_failed_background_lookup_is_repeated() {
        let (resolver, answers) = scripted();
        let _caller = resolver.keep_resolved(&["db:7"]);
        answers.send("").unwrap();
        answers.send("10.0.0.1").unwrap();
        let mut name = resolver.name("db").subscribe();
        drop(name.wait_for(|name| name.answered.is_some()).await);
    }

    #[test]
    fn a_forked_child_neither_uses_nor_waits_for_its_parents_resolver() {
        let shared = RwLock::default();
        let names = |process| Resolver::of_process(&shared, process).names;
        let parents = names(1);
        assert!(Arc::ptr_eq(&parents, &names(1)));
        assert!(!Arc::ptr_eq(&parents, &names(2)));
        let _held_at_the_fork = shared.write().unwrap();
        assert!(!Arc::ptr_eq(&parents, &names(3)));
    }

    #[test]
    fn silence_is_blamed_on_dns_only_if_dns_had_a_part() {
        let mut name = Name::default();
        let explained = |name: &Name| name.explain_silence("db", "silent").unwrap_or_default();
        assert_eq!(explained(&name), "no answer from DNS about db");
        name.end(Ok(vec![([10, 0, 0, 1], 0).into()]));
        assert_eq!(explained(&name), "");
        name.took = 5 * LOOKUP_SLOW;
        assert_eq!(explained(&name), "silent (DNS took 5.0s for db)");
        name.end(Err(io::Error::other("gone")));
        let note = "silent (at its last known address; cannot look up db in DNS: gone)";
        assert_eq!(explained(&name), note);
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
