//! Streams between clients and nodes: ordered, reliable while they last, and cut off at any time.
//! Frames that a client wrote before a cut may still arrive.

use lockd_core::node::clients::ConnectionId;
use lockd_protocol::client::{ClientFrame, NodeFrame};
use lockd_protocol::frame::Decoder;
use paxos::sim::{ENDS_MAX, HEALTHY_DELAY_MICROS};

use super::World;
use super::operator::NODES_MAX;
use crate::client::role;
use crate::event::Event;
use crate::invariants::Verdict;

/// Returns a client's endpoint number in the network, which follows those of all nodes.
pub(super) fn end_of(client: usize) -> usize {
    let end = NODES_MAX + client;
    assert!(end < ENDS_MAX, "the network has room for all clients");
    end
}

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) client: usize,
    pub(super) node: usize,
    /// The node's restart count when the stream was opened. A stream does not survive a restart.
    pub(super) life: u64,
    pub(super) connection: ConnectionId,
    /// Whether the client still uses the stream.
    pub(super) open: bool,
    pub(super) last_up: u64,
    pub(super) last_down: u64,
    /// The number of packets that the client has received, including acknowledgements.
    pub(super) packets: u64,
}

impl World {
    /// Connects a client to a node, if the node is reachable.
    pub(super) fn accept(&mut self, client: usize, node: usize) -> Option<usize> {
        let cut = |link| self.network.cut_until(self.now, link).is_some();
        let end = end_of(client);
        if cut((end, node)) || cut((node, end)) || !self.nodes[node].listens(self.now) {
            return None;
        }
        let core = self.nodes[node].core.as_mut()?;
        let connection = core.joined(&role(client), String::new());
        self.streams.push(Stream {
            client,
            node,
            life: self.nodes[node].life,
            connection,
            open: true,
            last_up: 0,
            last_down: 0,
            packets: 1,
        });
        Some(self.streams.len() - 1)
    }

    /// Returns the arrival time of data written now: after `last`, and after any cut of the link.
    fn arrival(&mut self, link: (usize, usize), last: u64) -> u64 {
        if self.healed_at.is_some() {
            return last.max(self.now + HEALTHY_DELAY_MICROS);
        }
        let delay = self.plan.delay / 2;
        let mut arrival = self.now + delay + self.dice.around(delay);
        if let Some(until) = self.network.cut_until(self.now, link) {
            arrival += until - self.now;
        }
        if self.dice.per_mille(self.plan.stream_late) {
            arrival += self.dice.below(2 * self.plan.ttl());
        }
        last.max(arrival)
    }

    pub(super) fn write_to_node(&mut self, stream: usize, frame: ClientFrame) {
        let it = &self.streams[stream];
        let (client, last) = (it.client, it.last_up);
        let at = self.arrival((end_of(client), it.node), last);
        self.story
            .step(self.now, || format!("client {client} sends {frame:?}"));
        self.streams[stream].last_up = at;
        self.schedule(at, Event::ToNode { stream, frame });
    }

    /// Sends a node's pending output to a client. A renewal counts as acknowledged from this
    /// moment, whether or not the client is still there to read the answer.
    pub(super) fn write_to_client(&mut self, node: usize, connection: ConnectionId) -> Verdict {
        let core = self.nodes[node].core.as_mut();
        let Some(outgoing) = core.and_then(|core| core.take_outgoing(connection, Vec::new()))
        else {
            return Ok(());
        };
        let mut decoder = Decoder::default();
        decoder.feed(&outgoing.bytes);
        let mut renews = false;
        while let Ok(Some(frame)) = decoder.next() {
            self.judge.identity.on_told(&frame)?;
            if let NodeFrame::KeptAlive { session, number } = frame {
                self.judge.expiry.on_acknowledged(session, number)?;
                renews = true;
            }
        }
        let life = self.nodes[node].life;
        let of = |stream: &Stream| {
            (stream.node, stream.life, stream.connection) == (node, life, connection)
        };
        let Some(stream) = self.streams.iter().rposition(of) else {
            return Ok(());
        };
        if renews {
            self.maybe_cut_after_renewal(node, self.streams[stream].client);
        }
        let it = &self.streams[stream];
        let at = self.arrival((node, end_of(it.client)), it.last_down);
        self.streams[stream].last_down = at;
        if !outgoing.bytes.is_empty() {
            let bytes = outgoing.bytes;
            self.schedule(at, Event::ToClient { stream, bytes });
        }
        if outgoing.close {
            self.schedule(at, Event::Broken { stream });
        }
        Ok(())
    }

    /// Sometimes delays the answer to a renewal until the client has retried, and holds back all
    /// that the client sends until its session has expired.
    fn maybe_cut_after_renewal(&mut self, leader: usize, client: usize) {
        let is_enabled = self.plan.renewal_cuts > 0 && self.healed_at.is_none();
        if is_enabled && self.dice.per_mille(self.plan.renewal_cuts) {
            self.coverage.hit("client cut off right after a renewal");
            let (end, ttl) = (end_of(client), self.plan.ttl());
            self.network.cut(leader, end, self.now + ttl / 8);
            for node in 0..self.nodes.len() {
                self.network.cut(end, node, self.now + 2 * ttl);
            }
        }
    }

    /// Closes the client's end. Frames already written arrive before the node notices.
    pub(super) fn close_stream(&mut self, stream: usize) {
        if !std::mem::replace(&mut self.streams[stream].open, false) {
            return;
        }
        let slow = self.dice.between(1, 2_000_000);
        let at = self.streams[stream].last_up.max(self.now + slow);
        self.schedule(at, Event::Left { stream });
    }

    /// Breaks the streams of a crashed node. Clients notice after a short or a long delay.
    pub(super) fn break_streams_of_node(&mut self, node: usize) {
        for stream in 0..self.streams.len() {
            let it = &self.streams[stream];
            if it.open && it.node == node && it.life == self.nodes[node].life {
                let delay = match self.dice.per_mille(500) {
                    true => self.dice.between(100, 5_000),
                    false => self.dice.between(10_000, 2_000_000),
                };
                self.after(delay, Event::Broken { stream });
            }
        }
    }
}
