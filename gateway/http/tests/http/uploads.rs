//! Uploads that take a while: when the gateway must cut one off, and when it must not.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gateway_core::lock_service::{Answer, Cell, OwnLock};
use gateway_fixtures::http::{
    Act, HORIZON, HttpBed, Origin, Raw, call, call_until_ready, is_problem, plain_with, ready,
};
use gateway_fixtures::{Running, SHORT_TIMEOUT, outlast_short_timeout, ticket, until};
use lockd_protocol::types::{LockName, Token};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

/// The gateway's own lock as it is just after a pause: the clock shows that it has expired, but no
/// task has been told yet.
#[derive(Clone, Default)]
struct ExpiresSilently(Arc<AtomicBool>);

impl Cell for ExpiresSilently {
    fn grants<'a>(&'a self, _: &'a LockName, _: Token) -> Answer<'a, bool> {
        Box::pin(async { Ok(false) })
    }

    fn draw(&self) -> Answer<'_, Token> {
        Box::pin(async { Ok(Token(HORIZON)) })
    }

    fn hold<'a>(&'a self, _: &'a LockName) -> Answer<'a, Box<dyn OwnLock>> {
        let hold: Box<dyn OwnLock> = Box::new(self.clone());
        Box::pin(async { Ok(hold) })
    }
}

impl OwnLock for ExpiresSilently {
    fn token(&self) -> Token {
        Token(HORIZON)
    }

    fn check(&self) -> Result<(), String> {
        match self.0.load(Ordering::SeqCst) {
            true => Err("its lock has expired".into()),
            false => Ok(()),
        }
    }

    fn lost(&self) -> Pin<Box<dyn Future<Output = String> + Send + '_>> {
        Box::pin(std::future::pending())
    }
}

const CHUNKED: &str = "Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n";
const LAST_CHUNK: &str = "0\r\n\r\n";

/// Begins an upload under token 100, and waits until the server receives it.
async fn begin(origin: &Origin, gateway: &Running, lock: &str, beginning: &str) -> Raw {
    let (seen, ticket) = (origin.bytes(), ticket(lock, 100));
    let head = format!("PUT /{lock} HTTP/1.1\r\nHost: g\r\nFencing-Token: {ticket}\r\n");
    let mut upload = Raw::connect(gateway.address).await;
    upload.send(head + beginning).await;
    until(async || origin.bytes() > seen).await;
    upload
}

/// Keeps sending chunks until `work` is done.
async fn trickle_during<T>(upload: &mut Raw, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        upload.send("1\r\nx\r\n").await;
        if let Ok(done) = tokio::time::timeout(Duration::from_millis(50), &mut work).await {
            return done;
        }
    }
}

async fn with_short_timeout() -> (Origin, HttpBed, Running) {
    let seconds = SHORT_TIMEOUT.as_secs();
    let settings = format!("settle = \"1s\"\nanswer_timeout = \"{seconds}s\"");
    plain_with(&settings, "").await
}

#[tokio::test]
async fn an_upload_stops_once_the_gateways_lock_has_expired() {
    for (beginning, rest) in [("Content-Length: 2\r\n\r\nx", "y"), (CHUNKED, LAST_CHUNK)] {
        let origin = Origin::start(|_| Act::Answer(200)).await;
        let (bed, lock) = (HttpBed::before(origin.address), ExpiresSilently::default());
        let gateway = bed.gateway_of(Arc::new(lock.clone())).await;
        ready(&gateway).await;
        let mut upload = begin(&origin, &gateway, "orders/1", beginning).await;
        lock.0.store(true, Ordering::SeqCst);
        upload.send(rest).await;
        is_problem(&upload.reply().await.unwrap(), 504, "its lock has expired");
        assert!(origin.effects().is_empty());
    }
}

#[tokio::test]
async fn only_an_upload_with_progress_outlasts_the_timeout() {
    let (origin, _bed, gateway) = with_short_timeout().await;
    let mut stalled = begin(&origin, &gateway, "orders/2", CHUNKED).await;
    let mut steady = begin(&origin, &gateway, "orders/1", CHUNKED).await;
    trickle_during(&mut steady, outlast_short_timeout()).await;
    steady.send(LAST_CHUNK).await;
    assert_eq!(steady.reply().await.unwrap().status, 200);
    is_problem(&stalled.reply().await.unwrap(), 504, "answer_timeout");
}

#[tokio::test]
async fn an_endless_upload_does_not_keep_a_successor_out() {
    let (origin, _bed, gateway) = with_short_timeout().await;
    let mut endless = begin(&origin, &gateway, "orders/1", CHUNKED).await;
    let new = ticket("orders/1", 101);
    let successor = call_until_ready(gateway.address, "PUT", "/orders/1", &new, "new");
    assert_eq!(trickle_during(&mut endless, successor).await.status, 200);
    assert_eq!(origin.effects(), ["new"]);
}

#[tokio::test]
async fn an_upload_without_a_ticket_waits_for_a_busy_server() {
    let origin = Origin::start(|_| Act::Answer(200)).await;
    let busy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (bed, server) = (HttpBed::before(busy.local_addr().unwrap()), origin.address);
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = busy.accept().await.unwrap();
            sleep(Duration::from_secs(2)).await;
            let mut server = TcpStream::connect(server).await.unwrap();
            // The gateway ends each connection with a reset.
            let _ = tokio::io::copy_bidirectional(&mut stream, &mut server).await;
        }
    });
    let gateway = bed.gateway().await;
    let body = "x".repeat(8 << 20);
    let reply = call(gateway.address, "PUT", "/pictures/1", None, &body).await;
    assert_eq!(reply.status, 200, "{reply:?}");
}
