//! A forwarder that holds back chosen requests, as a slow network or a paused gateway would.

use std::net::SocketAddr;
use std::time::Duration;

use lockd_testbed::forwarder::Forwarder;

use super::until;

pub struct Stall {
    pub address: SocketAddr,
    forwarder: Forwarder,
}

impl Stall {
    pub async fn start(server: SocketAddr) -> Stall {
        let forwarder = Forwarder::to(server).await.unwrap();
        let address = forwarder.address;
        Stall { address, forwarder }
    }

    /// Holds each request that contains this text, and all later ones of its connection.
    pub fn hold(&self, word: &'static str) {
        self.forwarder.line.hold_requests(Some(word));
    }

    /// Waits until a request is being held.
    pub async fn holds_one(&self) {
        until(async || self.forwarder.line.held_requests() > 0).await;
    }

    /// Delivers the held requests, even if their senders have closed the connection since.
    pub async fn release(&self) {
        self.forwarder.line.hold_requests(None);
        until(async || self.forwarder.line.held_requests() == 0).await;
    }

    /// Alternates between holding back and forwarding the requests that contain `word`, switching
    /// after each `pause`. Never returns.
    pub async fn stutter(&self, word: &'static str, pause: Duration) {
        for word in [Some(word), None].into_iter().cycle() {
            self.forwarder.line.hold_requests(word);
            tokio::time::sleep(pause).await;
        }
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        self.forwarder.line.disconnect();
    }
}
