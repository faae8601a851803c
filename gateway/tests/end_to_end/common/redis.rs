//! Redis fixtures: a private server with the fence, gateways in front of it, and a client that
//! sends exactly the bytes it is told to.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use gateway::backend::redis::{Gateway, install};
use gateway::config::{Config, RedisConfig};
use gateway::telemetry::findings::{Finding, Severity};
use lockd_testbed::Server;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::{Database, Fixture, GatewayConfig, Running, until, verifier};

/// How long a reply may take before a test fails.
const PATIENCE: Duration = Duration::from_secs(30);

/// The URL with which tests log in to Redis as the administrator.
pub const ROOT: Option<&str> = Some("redis://root:root@127.0.0.1");

/// Settings for a server that replicates as the administrator, without delay.
pub const REPLICATING: &[&str] = &[
    "--masteruser",
    "root",
    "--masterauth",
    "root",
    "--repl-diskless-sync-delay",
    "0",
];

/// Commands that ElastiCache, MemoryDB, Memorystore or Redis Cloud block, wholly or in part.
const BLOCKED_BY_PROVIDERS: &str = "ACL BGREWRITEAOF BGSAVE CLIENT CLUSTER COMMAND CONFIG DEBUG \
    LASTSAVE MIGRATE MODULE MONITOR OBJECT PSYNC REPLICAOF RESET SAVE SHUTDOWN SLAVEOF SYNC";

/// The settings of a fence that uses watch keys.
pub const IN_DATA: &str = "redis = { password = 'gateway', fence = 'data', app = [] }";

/// A guard rule for the keys `invoice:*`, under the locks `invoices/%`.
pub const INVOICES: &str = "[[guard]]\nkeys = 'invoice:*'\nlock = 'invoices/%'";

/// A Redis test server with the keys `orders:*` (guarded by `orders/%`), `stock:*` (by `stock/%`),
/// `item:{id}` and `item:{id}:*` (by `items/{id}`), and `free:*`, which need no ticket.
pub struct RedisBed(pub Fixture);

impl Deref for RedisBed {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.0
    }
}

impl DerefMut for RedisBed {
    fn deref_mut(&mut self) -> &mut Fixture {
        &mut self.0
    }
}

impl RedisBed {
    /// A fresh server with the fence installed, an administrator `root` and an application `app`.
    pub async fn new() -> RedisBed {
        RedisBed::with(&[]).await
    }

    pub async fn with(settings: &[&str]) -> RedisBed {
        let bed = RedisBed::bare(settings);
        bed.make_users().await;
        bed
    }

    /// Starts a server whose fence uses watch keys, without the commands that hosting providers
    /// block.
    pub async fn hosted(settings: &[&str]) -> RedisBed {
        let blocked = BLOCKED_BY_PROVIDERS.split(' ');
        let mut all: Vec<_> = blocked
            .flat_map(|it| ["--rename-command", it, ""])
            .collect();
        all.extend(settings);
        RedisBed::in_data(&all).await
    }

    /// Starts a server whose fence uses watch keys, with all commands available.
    pub async fn in_data(settings: &[&str]) -> RedisBed {
        let bed = RedisBed::bare_in_data(settings);
        install::install(&bed.redis(), None).await.unwrap();
        bed
    }

    /// Starts a server with users as a hosting provider would create them. The gateway's user has
    /// only the documented rights.
    pub fn bare_in_data(settings: &[&str]) -> RedisBed {
        let users = "--user default off --user root on >root ~* &* +@all \
                     --user app on >app ~* &* +@all --user lockd-gateway on >gateway \
                     ~lockd:fence ~{lockd:fence}:* +@read +@write +@transaction +@connection +info";
        let mut all: Vec<_> = users.split(' ').collect();
        all.extend(
            settings
                .contains(&"--cluster-enabled")
                .then_some("+cluster|info"),
        );
        all.extend(settings);
        let mut bed = RedisBed::bare(&all);
        bed.rules = IN_DATA.into();
        bed
    }

    /// A fresh server without the fence and without an administrator.
    pub fn bare(settings: &[&str]) -> RedisBed {
        let server = lockd_testbed::redis::start(settings);
        RedisBed::around(server.unwrap_or_else(|error| panic!("{error}")))
    }

    /// Uses a server that the test has started, as it is.
    pub fn around(server: Server) -> RedisBed {
        RedisBed(Fixture::named(Database::Redis, Arc::new(server)))
    }

    /// Whether the fence uses watch keys.
    pub fn is_in_data(&self) -> bool {
        self.rules == IN_DATA
    }

    /// Kills the server, and starts it again with the same port and files.
    pub fn crash_and_run(&mut self) {
        self.own_server().crash();
        self.own_server().run().unwrap();
    }

    /// Creates all users, as is needed after a restart of a server that does not persist them.
    pub async fn make_users(&self) {
        self.make_root().await;
        self.make_users_as_root().await;
    }

    /// Creates the administrator on a server without the fence.
    pub async fn make_root(&self) {
        let mut anybody = Client::connect(self.direct()).await;
        let made = anybody
            .ask(&["ACL", "SETUSER", "root", "on", ">root", "~*", "&*", "+@all"])
            .await;
        assert_eq!(made, "+OK");
    }

    /// Installs the fence and its users. The administrator must exist.
    pub async fn make_users_as_root(&self) {
        self.install(&self.settings()).await;
    }

    /// Makes this server a replica of another one, and waits for the synchronisation.
    pub async fn follow(&self, primary: &RedisBed) {
        let port = primary.server.port().to_string();
        let said = self
            .root()
            .await
            .ask(&["REPLICAOF", "127.0.0.1", &port])
            .await;
        assert_eq!(said, "+OK");
        self.await_replication("master_link_status:up").await;
    }

    /// Waits until `INFO replication` contains this text.
    pub async fn await_replication(&self, text: &str) {
        let mut root = self.root().await;
        until(async || root.ask(&["INFO", "replication"]).await.contains(text)).await;
    }

    /// Returns the problems that `gateway check` finds.
    pub async fn problems(&self) -> Vec<String> {
        let found = gateway::backend::redis::check::check(&self.redis())
            .await
            .unwrap();
        let problems = found
            .into_iter()
            .filter(|one| one.severity == Severity::Problem);
        problems.map(|problem| problem.what).collect()
    }

    pub fn direct(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.server.port()))
    }

    /// Returns the settings with the rule [`INVOICES`] before all others.
    pub fn settings_with_invoices(&self) -> GatewayConfig {
        with_first_rule(INVOICES, &self.settings())
    }

    /// Returns the settings with these keys, as TOML, in place of the application's.
    pub fn settings_for_app(&self, keys: &str) -> GatewayConfig {
        let settings = self.settings().without("redis.app");
        settings.with(&format!("[[redis.app]]\n{keys}"))
    }

    /// Returns the settings with these keys, as TOML, in place of the server's host and port.
    pub fn settings_for_servers(&self, keys: &str) -> GatewayConfig {
        let settings = self.settings().without("redis.host").without("redis.port");
        settings.with_server(keys)
    }

    pub fn redis(&self) -> RedisConfig {
        self.redis_of(&self.settings())
    }

    pub fn redis_of(&self, settings: &GatewayConfig) -> RedisConfig {
        self.parse(settings)
            .upstream
            .get::<RedisConfig>()
            .unwrap()
            .clone()
    }

    /// Installs the fence with these settings, as the administrator, and returns the notes.
    pub async fn install(&self, settings: &GatewayConfig) -> Vec<Finding> {
        let config = self.redis_of(settings);
        install::install(&config, ROOT).await.unwrap()
    }

    /// Starts a gateway inside the test's process. Unlike a fixture's gateway, it sweeps old marks.
    pub async fn gateway(&self) -> Running {
        self.gateway_at(self.direct()).await
    }

    /// Starts a gateway that reaches the server through the forwarder at this address.
    pub async fn gateway_at(&self, address: SocketAddr) -> Running {
        self.gateway_of(&self.settings_at(address), |_| {}).await
    }

    pub async fn gateway_of(
        &self,
        settings: &GatewayConfig,
        change: impl FnOnce(&mut Config),
    ) -> Running {
        run(Arc::new(self.make_gateway(settings, change))).await
    }

    /// Builds a gateway without starting to serve.
    pub fn make_gateway(
        &self,
        settings: &GatewayConfig,
        change: impl FnOnce(&mut Config),
    ) -> Gateway {
        let mut config = self.parse(settings);
        change(&mut config);
        let redis = config.upstream.get::<RedisConfig>().unwrap();
        let cell = Arc::new(self.cell.clone());
        Gateway::new(&config, redis, verifier(), cell).unwrap()
    }

    pub fn config_file(&self) -> PathBuf {
        self.settings().write(&self.dir)
    }

    /// Connects directly to the server as the administrator.
    pub async fn root(&self) -> Client {
        Client::log_in(self.direct(), "root", "root").await
    }

    /// Connects as the application through a gateway.
    pub async fn app(&self, address: SocketAddr) -> Client {
        Client::log_in(address, "app", "app").await
    }

    /// Connects as the application and presents these tickets.
    pub async fn holder(&self, address: SocketAddr, tickets: &[(&str, u64)]) -> Client {
        let mut client = self.app(address).await;
        assert_eq!(client.show(tickets).await, "+OK", "{tickets:?}");
        client
    }
}

impl From<RedisBed> for Fixture {
    fn from(bed: RedisBed) -> Fixture {
        bed.0
    }
}

/// Returns the settings of a gateway in front of the server at this address.
pub fn settings(address: &str) -> GatewayConfig {
    let common = r#"
        listen = "127.0.0.1:0"
        cell.client_config = "client.toml"
        redis.user = "lockd-gateway"
        redis.password = "gateway's"
        redis.free = ["free:*"]
        redis.app = [{ name = "app", password = "app" }]
        guard = [
          { keys = "orders:*", lock = "orders/%" },
          { keys = "stock:*", lock = "stock/%" },
          { keys = ["item:{id}", "item:{id}:*"], lock = "items/{id}" },
        ]"#;
    let (host, port) = address.split_once(':').unwrap();
    GatewayConfig::parse(common).with_server(&format!("host = '{host}'\nport = {port}"))
}

/// Adds a guard rule at the front, which changes the positions of all other rules.
pub fn with_first_rule(rule: &str, settings: &GatewayConfig) -> GatewayConfig {
    GatewayConfig::parse(rule).with(&settings.to_string())
}

#[track_caller]
pub fn assert_code(said: &str, code: &str) {
    let begins = said.starts_with(&format!("-FENCED {code} "));
    assert!(begins, "{said} is not {code}");
}

pub async fn run(gateway: Arc<Gateway>) -> Running {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    Running {
        address,
        task: tokio::spawn(gateway.serve(listener)),
    }
}

/// Encodes a command in RESP.
pub fn command(words: &[&str]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend(format!("${}\r\n{word}\r\n", word.len()).bytes());
    }
    bytes
}

/// Builds the command that presents tickets.
pub fn show(tickets: &[(&str, u64)]) -> Vec<u8> {
    let texts: Vec<_> = tickets
        .iter()
        .map(|(lock, token)| super::ticket(lock, *token))
        .collect();
    let mut words = vec!["FENCE", "TICKET"];
    words.extend(texts.iter().map(String::as_str));
    command(&words)
}

pub struct Client {
    pub stream: TcpStream,
    pub received: Vec<u8>,
}

impl Client {
    pub async fn connect(address: SocketAddr) -> Client {
        Client {
            stream: TcpStream::connect(address).await.unwrap(),
            received: Vec::new(),
        }
    }

    pub async fn log_in(address: SocketAddr, user: &str, password: &str) -> Client {
        let mut client = Client::connect(address).await;
        assert_eq!(client.ask(&["AUTH", user, password]).await, "+OK");
        client
    }

    /// Connects and tries to log in, ignoring a refusal.
    pub async fn log_in_or_not(address: SocketAddr, user: &str, password: &str) -> Client {
        let mut client = Client::connect(address).await;
        client.ask(&["AUTH", user, password]).await;
        client
    }

    pub async fn send(&mut self, bytes: &[u8]) {
        // Ignore a write error: if the other side has closed, the next read reports it.
        let _ = self.stream.write_all(bytes).await;
    }

    /// Reads one reply as short text: `+OK`, `:1`, `$text`, `nil`, `[+OK :1]`, `closed`.
    pub async fn reply(&mut self) -> String {
        loop {
            if let Some((text, used)) = read(&self.received) {
                self.received.drain(..used);
                return text;
            }
            if !self.receive().await {
                return "closed".into();
            }
        }
    }

    /// Reads more bytes. Returns `false` if the connection has ended.
    pub async fn receive(&mut self) -> bool {
        let read = self.stream.read_buf(&mut self.received);
        let read = tokio::time::timeout(PATIENCE, read)
            .await
            .expect("no reply in time");
        read.is_ok_and(|count| count > 0)
    }

    pub async fn ask(&mut self, words: &[&str]) -> String {
        self.send(&command(words)).await;
        self.reply().await
    }

    pub async fn show(&mut self, tickets: &[(&str, u64)]) -> String {
        self.send(&show(tickets)).await;
        self.reply().await
    }

    /// Returns the raw bytes up to the server's echo of a marker.
    pub async fn until(&mut self, marker: &str) -> Vec<u8> {
        let end = format!("${}\r\n{marker}\r\n", marker.len()).into_bytes();
        while !self.received.ends_with(&end) {
            if !self.receive().await {
                break;
            }
        }
        std::mem::take(&mut self.received)
    }
}

/// Parses one Redis reply, or returns `None` if it is incomplete.
fn read(bytes: &[u8]) -> Option<(String, usize)> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let line = String::from_utf8_lossy(&bytes[..end]).into_owned();
    let at = end + 2;
    let number = || line[1..].parse::<i64>().unwrap();
    match line.as_bytes()[0] {
        b'$' | b'=' if number() < 0 => Some(("nil".into(), at)),
        b'$' | b'=' => {
            let length = number() as usize;
            let text = bytes.get(at..at + length + 2)?;
            let text = String::from_utf8_lossy(&text[..length]).into_owned();
            Some((format!("${text}"), at + length + 2))
        }
        b'*' if number() < 0 => Some(("nil".into(), at)),
        kind @ (b'*' | b'~' | b'>' | b'%') => {
            let (mut parts, mut at) = (Vec::new(), at);
            for _ in 0..number() * if kind == b'%' { 2 } else { 1 } {
                let (part, used) = read(bytes.get(at..)?)?;
                parts.push(part);
                at += used;
            }
            Some((format!("[{}]", parts.join(" ")), at))
        }
        b'_' => Some(("nil".into(), at)),
        _ => Some((line, at)),
    }
}
