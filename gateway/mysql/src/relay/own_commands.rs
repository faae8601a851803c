//! Sends the gateway's own commands on a client's connection, one at a time.

use super::Relay;
use super::expected::Sender;
use super::lifetime::Own;
use crate::wire::command::{PING, query};
use crate::wire::packet::packet;
use crate::wire::response::Response;

impl Relay {
    /// Sends a command as soon as the server has answered all earlier ones.
    pub(super) fn send(&mut self, own: Own) {
        let is_first = self.expected.is_empty();
        let sender = Sender::Gateway(own, Vec::new());
        self.expected.push(sender, Response::Result);
        if is_first {
            self.write_own_command();
        }
    }

    /// Writes the command of the queue's first entry, if it is the gateway's own.
    pub(super) fn write_own_command(&mut self) {
        let payload = match self.expected.own().map(Own::sql) {
            Some(Some(sql)) => query(sql, self.options.dialect),
            Some(None) => vec![PING],
            None => return,
        };
        self.up.insert(&packet(0, &payload));
    }
}
