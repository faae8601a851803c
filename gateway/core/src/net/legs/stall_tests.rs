//! Runs a session's legs against a real TCP peer that stops reading, or vanishes.

use std::time::Duration;

use rustix::net::sockopt::tcp_user_timeout;
use socket2::SockRef;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::time::timeout;

use super::*;

const LIMIT: Duration = Duration::from_secs(3);
const PATIENCE: Duration = Duration::from_secs(60);

/// The IP time to live of the packets to the server.
const HOPS: u32 = 64;

/// Returns the legs of a client that sends without end, and the server's side.
async fn upload(tolerates: bool) -> (Legs, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = TcpStream::connect(address).await.unwrap();
    server.set_ttl(HOPS).unwrap();
    lockd_runtime::os::limit_retransmission(&server, LIMIT).unwrap();
    let (client, mut sender) = UnixStream::pair().unwrap();
    tokio::spawn(async move { while sender.write_all(&[0; 65536]).await.is_ok() {} });
    let mut legs = Legs::new(Stream::Plain(client.into()), Stream::Plain(server.into()));
    legs.window = tolerates.then(|| Window::new(LIMIT));
    (legs, listener.accept().await.unwrap().0)
}

/// Moves bytes until the session ends, or for this long.
async fn relay(legs: &mut Legs, time: Duration) -> Option<End> {
    let [mut up, mut down] = [(); 2].map(|()| Buffer::new(65536));
    up.pass(u64::MAX);
    down.pass(u64::MAX);
    let allowed = Allowed {
        hear_client: true,
        end_server: true,
        at_rest: false,
    };
    let moving = poll_fn(|cx| {
        loop {
            let moved = legs.poll_move(cx, &mut up, &mut down, allowed, &mut Silent::default());
            if let Err(end) = std::task::ready!(moved) {
                return Poll::Ready(end);
            }
        }
    });
    timeout(time, moving).await.ok()
}

async fn until_exempt(legs: &mut Legs) {
    while !legs.window.as_ref().is_some_and(Window::is_exempt) {
        assert!(relay(legs, LIMIT / 10).await.is_none());
    }
}

/// Makes the kernel drop all packets for this socket, by demanding a higher time to live than the
/// peer sends. A socket filter would need root on current kernels.
fn vanish(server: &TcpStream) {
    SockRef::from(server).set_min_ttl_v4(HOPS + 1).unwrap();
}

async fn expect_timeout(legs: &mut Legs) {
    let end = relay(legs, PATIENCE).await;
    let is_timeout = |error: &io::Error| error.kind() == io::ErrorKind::TimedOut;
    assert!(
        matches!(&end, Some(End::ServerBroke(it)) if is_timeout(it)),
        "{end:?}"
    );
}

#[tokio::test]
async fn only_a_server_that_still_answers_outlasts_the_limit_on_unacknowledged_data() {
    let not_reading = async {
        let (mut legs, _server) = upload(true).await;
        let end = relay(&mut legs, 2 * LIMIT).await;
        assert!(end.is_none(), "{end:?}");
    };
    let vanished = async |after_closing: bool| {
        let (mut legs, server) = upload(true).await;
        if after_closing {
            until_exempt(&mut legs).await;
        }
        vanish(&server);
        expect_timeout(&mut legs).await;
    };
    let not_tolerated = async {
        let (mut legs, _server) = upload(false).await;
        expect_timeout(&mut legs).await;
    };
    tokio::join!(not_reading, vanished(false), vanished(true), not_tolerated);
}

#[tokio::test]
async fn an_aborted_session_leaves_its_backlog_under_the_limit() {
    let (mut legs, _server) = upload(true).await;
    until_exempt(&mut legs).await;
    let socket = rustix::io::dup(legs.server.wire_mut().tcp().unwrap()).unwrap();
    drop(legs);
    assert_eq!(
        u128::from(tcp_user_timeout(socket).unwrap()),
        LIMIT.as_millis()
    );
}

#[tokio::test]
async fn a_session_that_ends_while_held_discards_the_kernels_backlog() {
    let (mut legs, mut server) = upload(true).await;
    until_exempt(&mut legs).await;
    legs.holds_input = true;
    legs.stop_relaying(&End::Client);
    legs.close().await;
    drop(legs);
    let error = server.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_held_session_forwards_only_the_servers_output() {
    let [(client, mut job), (server, mut database)] = [(); 2].map(|()| UnixStream::pair().unwrap());
    let mut legs = Legs::new(Stream::Plain(client.into()), Stream::Plain(server.into()));
    legs.holds_input = true;
    job.write_all(b"commit").await.unwrap();
    database.write_all(b"!").await.unwrap();
    let (end, ()) = tokio::join!(relay(&mut legs, PATIENCE), async {
        assert_eq!(
            timeout(PATIENCE, job.read_u8()).await.unwrap().unwrap(),
            b'!'
        );
        database.shutdown().await.unwrap();
    });
    assert!(matches!(end, Some(End::Server)), "{end:?}");
    legs.close().await;
    assert_eq!(database.read_to_end(&mut Vec::new()).await.unwrap(), 0);
}
