//! Finds the messages of a client that need messages of the gateway in front of them: the
//! announcement of a transaction's tickets, or a prepared statement that `DEALLOCATE` has to find.

use super::FromClient;
use super::inspection::{looked_at, statement_text};
use crate::backend::postgres::relay::idle::Idle;
use crate::backend::postgres::relay::local_tickets::Presentation;
use crate::backend::postgres::wire::messages::{self, Header};
use crate::backend::postgres::wire::statement::control::{self, Control};

impl FromClient {
    /// Returns the next message as a presentation without tickets, if it is a Query that may need
    /// additions.
    pub(crate) fn query_with_additions(&self, header: Header) -> Option<Presentation> {
        if header.kind != b'Q' || !self.needs_additions(header, self.control_of(header)) {
            return None;
        }
        let head = looked_at(header.total, self.buffer.rest())?;
        Some(Presentation::of_query(head, header.total))
    }

    /// Queues the additions to the next message, if it is a Parse or Bind. Does not wait for the
    /// answers to earlier messages.
    pub(crate) fn add_in_front(&mut self, header: Header, idle: &mut Idle) {
        if !idle.can_be_answered() || idle.is_skipping() {
            return;
        }
        let own = match header.kind {
            b'P' => {
                let text = statement_text(b'P', header.total, self.buffer.rest());
                self.placeholders(text.unwrap_or_default())
            }
            b'B' if self.announcer.precedes(self.control_of(header).kind) => {
                let statement = self.announcer.take_statement();
                statement.map_or_else(Vec::new, |it| messages::own_statement(&it).to_vec())
            }
            _ => return,
        };
        idle.sent_own(own.len());
        self.buffer.put_ahead(&own.concat());
    }

    /// Builds messages that create each deferred statement that `text` deallocates, because the
    /// server may never have received it. They are empty, which even a failed transaction accepts.
    pub(crate) fn placeholders(&self, text: &[u8]) -> Vec<Vec<u8>> {
        let names = self.prepared.deferred_dropped_by(text);
        let create = |name: Vec<u8>| [messages::close_statement(&name), messages::parse(&name, "")];
        names.flat_map(create).collect()
    }

    pub(super) fn needs_additions(&self, Header { kind, total }: Header, control: Control) -> bool {
        let Some(text) = statement_text(kind, total, self.buffer.rest()) else {
            return kind == b'B' && self.announcer.precedes(control.kind);
        };
        (control.deallocates && self.prepared.deferred_dropped_by(text).next().is_some())
            || (kind == b'Q' && self.announcer.concerns(text))
    }

    /// Tells the announcer that the next message goes to the server unchanged.
    pub(super) fn follow(&mut self, Header { kind, total }: Header, control: Control) {
        match kind {
            b'B' => self.announcer.sent(control.kind),
            b'Q' if self.announcer.is_active() => {
                let text = statement_text(kind, total, self.buffer.rest());
                for (_, kind) in control::kinds(text.unwrap_or_default()) {
                    self.announcer.sent(kind);
                }
            }
            _ => {}
        }
    }
}
