//! Gateways in front of an HTTP server, a raw client, and a scriptable server that records its
//! requests byte for byte.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gateway::backend::http::Gateway;
use gateway::config::Config;
use gateway::config::HttpConfig;
use gateway::kinds::KINDS;
use gateway::lock_service::{Cell, StaticCell};
use lockd_protocol::types::Token;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::{GatewayConfig, Running, in_time, verifier, write_client_config};

/// How long an answer may take before a test fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// The test cell's newest token. The cell reports no token up to this one as granted, unless a test
/// says so.
pub const HORIZON: u64 = 50;

/// The configuration of a test gateway in front of an HTTP server. The path `/orders/{id}` and all
/// paths below it are guarded by the lock `orders/{id}`, and `/stock` by `stock/%`.
pub struct HttpBed {
    pub server: SocketAddr,
    pub dir: TempDir,
    pub cell: StaticCell,
    /// Further settings, as TOML.
    pub more: String,
}

impl HttpBed {
    pub fn before(server: SocketAddr) -> HttpBed {
        let dir = tempfile::tempdir().unwrap();
        write_client_config(&dir.path().join("client.toml"));
        HttpBed {
            server,
            dir,
            cell: StaticCell {
                newest: Token(HORIZON),
                ..StaticCell::default()
            },
            more: "[http]\nsettle = '1ms'".into(),
        }
    }

    /// Replaces the further keys of the `[http]` section.
    pub fn with(mut self, keys: &str) -> HttpBed {
        self.more = format!("[http]\n{keys}");
        self
    }

    /// Returns the contents of `gateway.toml`.
    pub fn settings(&self) -> GatewayConfig {
        let stock = "[[guard]]\npath = '/stock'\nlock = 'stock/%'";
        let settings = orders_settings(self.server, "gateway").with(stock);
        settings.with(&self.more)
    }

    pub fn config_file(&self) -> PathBuf {
        self.settings().write(&self.dir)
    }

    pub async fn gateway(&self) -> Running {
        self.gateway_of(Arc::new(self.cell.clone())).await
    }

    pub async fn gateway_of(&self, cell: Arc<dyn Cell>) -> Running {
        let config = Config::load(&self.config_file(), KINDS).unwrap();
        let http = config.upstream.get::<HttpConfig>().unwrap();
        let gateway = Gateway::new(&config, http, verifier(), cell).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let task = tokio::spawn(Arc::new(gateway).serve(listener));
        Running { address, task }
    }
}

/// Returns the settings of a gateway in front of nginx, whose control socket has this name.
pub fn files_settings(server: &lockd_testbed::Server, name: &str, settle: &str) -> GatewayConfig {
    orders_settings(server.address(), name).set("http.settle", settle)
}

fn orders_settings(server: impl Display, name: &str) -> GatewayConfig {
    let settings = GatewayConfig::parse(
        "listen = '127.0.0.1:0'
         cell.client_config = 'client.toml'
         http.lock = 'gateways/test'
         guard = [{ path = '/orders/{id}', lock = 'orders/{id}' }]",
    );
    let settings = settings.set("http.url", format!("http://{server}"));
    settings.set("http.control", format!("{name}.sock"))
}

/// A test client's HTTP connection, on which it sends raw bytes.
pub struct Raw {
    pub stream: TcpStream,
    buffer: Vec<u8>,
}

/// A parsed response.
#[derive(Debug, Clone)]
pub struct Reply {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Raw {
    pub async fn connect(address: SocketAddr) -> Raw {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Raw {
            stream,
            buffer: Vec::new(),
        }
    }

    /// Sends bytes, and returns whether the other side still accepted them.
    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        self.stream.write_all(bytes.as_ref()).await.is_ok()
    }

    /// Reads the next response, or returns `None` if the connection ends first.
    pub async fn reply(&mut self) -> Option<Reply> {
        let read = tokio::time::timeout(PATIENCE, self.read_reply());
        read.await.expect("no answer came")
    }

    async fn read_reply(&mut self) -> Option<Reply> {
        loop {
            if let Some((reply, length)) = parse(&self.buffer) {
                self.buffer.drain(..length);
                // Skip `100 Continue`.
                if reply.status != 100 {
                    return Some(reply);
                }
                continue;
            }
            let mut piece = vec![0; 16 * 1024];
            match self.stream.read(&mut piece).await {
                Ok(count @ 1..) => self.buffer.extend_from_slice(&piece[..count]),
                _ => return None,
            }
        }
    }

    /// Whether the gateway closes the connection, without another answer.
    pub async fn is_closed(&mut self) -> bool {
        self.reply().await.is_none()
    }
}

/// Parses a response that has a length or no body, and returns it with its size.
fn parse(bytes: &[u8]) -> Option<(Reply, usize)> {
    let end = bytes.windows(4).position(|four| four == b"\r\n\r\n")? + 4;
    let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
    let status = head.split(' ').nth(1)?.parse().ok()?;
    let length = header(&head, "content-length").map_or(0, |text| text.parse().unwrap());
    let body = String::from_utf8_lossy(bytes.get(end..end + length)?).into_owned();
    Some((Reply { status, head, body }, end + length))
}

/// Returns the value of the named header in the head of an HTTP message.
pub fn header(head: &str, name: &str) -> Option<String> {
    head.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        key.eq_ignore_ascii_case(name)
            .then(|| value.trim().to_owned())
    })
}

/// A request with a body of known length.
pub fn request(method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> String {
    let mut text = format!("{method} {path} HTTP/1.1\r\nHost: gateway\r\n");
    for (name, value) in headers {
        text += &format!("{name}: {value}\r\n");
    }
    if !body.is_empty() || !matches!(method, "GET" | "HEAD" | "DELETE" | "MOVE" | "COPY") {
        text += &format!("Content-Length: {}\r\n", body.len());
    }
    text + "\r\n" + body
}

/// Sends one HTTP request on a new connection, and returns the response.
pub async fn call(
    address: SocketAddr,
    method: &str,
    path: &str,
    ticket: Option<&str>,
    body: &str,
) -> Reply {
    let reply = try_call(address, method, path, ticket, body).await;
    reply.expect("the gateway closed the connection")
}

/// Sends one request. Returns `None` if the gateway closes the connection, as it may during a
/// reload.
pub async fn try_call(
    address: SocketAddr,
    method: &str,
    path: &str,
    ticket: Option<&str>,
    body: &str,
) -> Option<Reply> {
    let headers: Vec<_> = ticket
        .map(|text| ("Fencing-Token", text))
        .into_iter()
        .collect();
    let mut raw = Raw::connect(address).await;
    raw.send(request(method, path, &headers, body)).await;
    raw.reply().await
}

/// Sends a request, and retries while the gateway responds with 503.
pub async fn call_until_ready(
    address: SocketAddr,
    method: &str,
    path: &str,
    ticket: &str,
    body: &str,
) -> Reply {
    in_time(async {
        loop {
            let reply = call(address, method, path, Some(ticket), body).await;
            if reply.status != 503 {
                return reply;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}

/// How the scriptable test server reacts to a request.
#[derive(Clone)]
pub enum Act {
    /// The test server applies the write and answers with this status.
    Answer(u16),
    /// The test server applies the write and responds with absolute links built from the request's
    /// `Host`.
    Lead,
    /// The test server answers with these bytes and closes the connection.
    Say(&'static str),
    /// The test server responds with these bytes, then keeps the connection open and silent.
    Begin(&'static str),
    /// The test server waits for the notification, then applies the write and responds with 204.
    AnswerLate(Arc<Notify>),
    /// The test server closes the connection, and applies the write once it is notified.
    CutAndActLate(Arc<Notify>),
}

/// A server that records its requests byte for byte. A write takes effect by appending its body to
/// a list.
pub struct Origin {
    pub address: SocketAddr,
    record: Arc<Record>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Record {
    requests: Mutex<Vec<String>>,
    effects: Mutex<Vec<String>>,
    bytes: std::sync::atomic::AtomicU64,
}

impl Drop for Origin {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Origin {
    /// Starts a server on which `act` chooses the reaction from each request's first line.
    pub async fn start(act: impl Fn(&str) -> Act + Send + Sync + 'static) -> Origin {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (record, act) = (Arc::new(Record::default()), Arc::new(act));
        let of_task = Arc::clone(&record);
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(converse(stream, Arc::clone(&of_task), Arc::clone(&act)));
            }
        });
        Origin {
            address,
            record,
            task,
        }
    }

    /// Returns the bytes that the test server has received so far, one string for each connection.
    pub fn requests(&self) -> Vec<String> {
        self.record.requests.lock().unwrap().clone()
    }

    /// The bodies of the writes that have taken effect, in order.
    pub fn effects(&self) -> Vec<String> {
        self.record.effects.lock().unwrap().clone()
    }

    /// Returns the number of bytes received, including those of long bodies.
    pub fn bytes(&self) -> u64 {
        self.record.bytes.load(std::sync::atomic::Ordering::Relaxed)
    }
}

async fn converse<F: Fn(&str) -> Act>(mut stream: TcpStream, record: Arc<Record>, act: Arc<F>) {
    let Some((text, body)) = read_request(&mut stream, &record).await else {
        return;
    };
    let first = text.lines().next().unwrap_or_default().to_owned();
    let host = header(&text, "host").unwrap_or_default();
    record.requests.lock().unwrap().push(text);
    let take_effect = || {
        if !first.starts_with("GET ") {
            record.effects.lock().unwrap().push(body.clone());
        }
    };
    let act = act(&first);
    let closes = matches!(act, Act::Say(_));
    let say = match act {
        Act::Answer(status) => {
            take_effect();
            format!("HTTP/1.1 {status} Done\r\nContent-Length: 2\r\n\r\nok")
        }
        Act::Lead => {
            take_effect();
            let path = first.split(' ').nth(1).unwrap_or_default();
            let next = format!("http://{host}{path}/next");
            format!(
                "HTTP/1.1 201 Created\r\nLocation: {next}\r\nContent-Location: {next}\r\n\
                 Link: <{next}>; rel=next\r\nContent-Length: 0\r\n\r\n"
            )
        }
        Act::Say(bytes) | Act::Begin(bytes) => bytes.to_owned(),
        Act::AnswerLate(go_on) => {
            go_on.notified().await;
            take_effect();
            "HTTP/1.1 204 Done\r\n\r\n".to_owned()
        }
        Act::CutAndActLate(go_on) => {
            drop(stream);
            go_on.notified().await;
            return take_effect();
        }
    };
    // The gateway may have timed out and closed the connection.
    let _ = stream.write_all(say.as_bytes()).await;
    if closes {
        return;
    }
    let mut rest = String::new();
    if let Ok(1..) = stream.read_to_string(&mut rest).await {
        record
            .requests
            .lock()
            .unwrap()
            .push(format!("behind it: {rest}"));
    }
}

/// Reads one request, and returns its text and its body. Beyond 64 KiB, bytes are only counted.
async fn read_request(stream: &mut TcpStream, record: &Record) -> Option<(String, String)> {
    let mut bytes = Vec::new();
    let mut piece = vec![0; 64 * 1024];
    let mut long = 0;
    loop {
        let count = stream
            .read(&mut piece)
            .await
            .ok()
            .filter(|count| *count > 0)?;
        record
            .bytes
            .fetch_add(count as u64, std::sync::atomic::Ordering::Relaxed);
        if bytes.len() < 64 * 1024 {
            bytes.extend_from_slice(&piece[..count]);
        } else {
            long += count;
        }
        let Some(end) = bytes.windows(4).position(|four| four == b"\r\n\r\n") else {
            continue;
        };
        let head = String::from_utf8_lossy(&bytes[..end + 4]).into_owned();
        let body = &bytes[end + 4..];
        let is_whole = match header(&head, "content-length") {
            Some(length) => body.len() + long >= length.parse::<usize>().unwrap(),
            None if header(&head, "transfer-encoding").is_some() => {
                body.ends_with(b"0\r\n\r\n") || piece[..count].ends_with(b"0\r\n\r\n")
            }
            None => true,
        };
        if is_whole {
            let body = String::from_utf8_lossy(body).into_owned();
            let text = String::from_utf8_lossy(&bytes).into_owned();
            return Some((text, body));
        }
    }
}

/// Starts a ready gateway in front of a server that accepts every request.
pub async fn plain() -> (Origin, HttpBed, Running) {
    plain_with("settle = \"1ms\"", "").await
}

pub async fn plain_with(settings: &str, policy: &str) -> (Origin, HttpBed, Running) {
    let origin = Origin::start(|_| Act::Answer(200)).await;
    let mut bed = HttpBed::before(origin.address).with(settings);
    bed.more = format!("{policy}\n{}", bed.more);
    let gateway = bed.gateway().await;
    ready(&gateway).await;
    (origin, bed, gateway)
}

/// Waits until the gateway is active, and has finished waiting for an earlier gateway's writes to
/// settle.
pub async fn ready(gateway: &Running) {
    let ticket = super::ticket("ready", 1000);
    call_until_ready(gateway.address, "GET", "/ready", &ticket, "").await;
}

pub fn is_problem(reply: &Reply, status: u16, code: &str) {
    assert_eq!(reply.status, status, "{reply:?}");
    assert!(reply.head.contains("application/problem+json"), "{reply:?}");
    assert!(reply.body.contains(code), "{reply:?}");
}
