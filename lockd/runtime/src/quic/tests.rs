//! Checks that the socket misses no wake-up, for reading or for writing.

use std::future::poll_fn;
use std::time::Duration;

use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::*;

/// Ends a test that has missed a wake-up.
const HUNG: Duration = Duration::from_secs(30);

fn socket() -> Arc<Socket> {
    let socket = UdpSocket::bind("127.0.0.1:0").and_then(Socket::new);
    Arc::new(socket.expect("a free port"))
}

fn send(from: &Socket, to: &Socket, byte: u8) {
    let transmit = Transmit {
        destination: to.local_addr().expect("bound"),
        ecn: None,
        contents: &[byte],
        segment_size: None,
        src_ip: None,
    };
    from.try_send(&transmit).expect("sent");
}

/// Receives `count` datagrams of one byte, in batches of at most `batch`.
async fn receive(socket: &Socket, count: usize, batch: usize) -> Vec<u8> {
    let mut received = Vec::new();
    while received.len() < count {
        let mut bytes = vec![0; batch];
        let mut buffers = Vec::from_iter(bytes.chunks_mut(1).map(IoSliceMut::new));
        let mut meta = vec![RecvMeta::default(); batch];
        let read = poll_fn(|cx| socket.poll_recv(cx, &mut buffers, &mut meta));
        let read = timeout(HUNG, read).await.expect("a datagram is left over");
        received.extend(&bytes[..read.expect("received")]);
    }
    received
}

#[tokio::test]
async fn burst_of_any_length_is_received_without_a_further_event() {
    let (from, to) = (socket(), socket());
    for batch in [1, 2, BATCH_SIZE, BATCH_SIZE + 1] {
        for length in 1..=2 * BATCH_SIZE + 1 {
            let burst = Vec::from_iter((0..).take(length));
            for &byte in &burst {
                send(&from, &to, byte);
            }
            let mut received = receive(&to, length, batch).await;
            received.sort_unstable();
            assert_eq!(received, burst);
        }
    }
    assert!(from.writer.get().is_none());
}

#[tokio::test]
async fn drained_socket_is_not_read_again() {
    let (from, to) = (socket(), socket());
    send(&from, &to, 7);
    assert_eq!(receive(&to, 1, BATCH_SIZE).await, [7]);
    assert!(to.reader.try_io(Interest::READABLE, |_| Ok(())).is_err());
}

#[tokio::test]
async fn all_connections_wait_for_a_full_send_buffer() {
    let (from, to) = (socket(), socket());
    let wait = || {
        let mut poller = Arc::clone(&from).create_io_poller();
        timeout(HUNG, poll_fn(move |cx| poller.as_mut().poll_writable(cx)))
    };
    // The send buffer never fills on loopback, so the test supplies the kernel's error.
    let overflow = || from.send_with(|_| Err(ErrorKind::WouldBlock.into()));
    assert_eq!(overflow().unwrap_err().kind(), ErrorKind::WouldBlock);
    wait().await.unwrap().unwrap();
    assert_eq!(overflow().unwrap_err().kind(), ErrorKind::WouldBlock);

    let mut waiting = JoinSet::from_iter([wait(), wait(), wait()]);
    yield_now().await;
    assert!(waiting.try_join_next().is_none());
    // A datagram that leaves the buffer makes the socket writable.
    let address = to.local_addr().unwrap();
    from.reader.get_ref().send_to(&[1], address).unwrap();
    let woken = timeout(HUNG / 2, waiting.join_all()).await.unwrap();
    assert!(woken.iter().all(|it| matches!(it, Ok(Ok(())))));
    send(&from, &to, 1);
    assert_eq!(receive(&to, 2, BATCH_SIZE).await, [1, 1]);
}
