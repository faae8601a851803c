//! Holds the input of a client that reads its replies only after it has sent its whole pipeline.
//!
//! The relay waits for the delivery of earlier replies before a ticket or a guarded write. Unless
//! it keeps reading meanwhile, such a client and the gateway wait for each other for ever.

use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll};

use gateway_core::limits::RELAY_BUFFER_BYTES;
use gateway_core::net::buffer::Buffer;
use gateway_core::net::stream::{Stream, poll_read};

use crate::limits::BACKLOG_BYTES_MAX;

const BUFFERS_MAX: usize = BACKLOG_BYTES_MAX / RELAY_BUFFER_BYTES;

/// A client's bytes that did not fit into the relay's buffer. None of the buffers is empty.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    buffers: VecDeque<Buffer>,
    /// Whether the client's EOF follows. The relay reads it again once the backlog is empty.
    is_complete: bool,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.buffers.is_empty()
    }

    /// Returns the memory that counts against the budget, with the buffer for the next
    /// [`Backlog::read`] if one follows. The first buffer is free.
    pub(super) fn footprint(&self, will_read: bool) -> usize {
        let has_room = self.buffers.back().is_some_and(Buffer::has_room);
        let grows = will_read && !has_room && !self.is_complete;
        let buffers = (self.buffers.len() + usize::from(grows)).min(BUFFERS_MAX);
        buffers.saturating_sub(1) * RELAY_BUFFER_BYTES
    }

    /// Reads from the client, up to the limit. Returns whether any bytes have arrived.
    pub(super) fn read(&mut self, client: &mut Stream, cx: &mut Context<'_>) -> io::Result<bool> {
        let has_room = self.buffers.back().is_some_and(Buffer::has_room);
        if self.is_complete || !has_room && self.buffers.len() >= BUFFERS_MAX {
            return Ok(false);
        }
        let last = has_room.then(|| self.buffers.pop_back()).flatten();
        let mut last = last.unwrap_or_else(|| Buffer::new(RELAY_BUFFER_BYTES));
        let read = poll_read(client, cx, &mut last)?;
        self.is_complete = read == Poll::Ready(0);
        if !last.has_room() && self.buffers.len() + 1 == BUFFERS_MAX {
            tracing::warn!(
                "a client has sent {} MiB without reading its replies, and must read them before \
                 it can send more",
                BACKLOG_BYTES_MAX >> 20
            );
        }
        if !last.filled().is_empty() {
            self.buffers.push_back(last);
        }
        Ok(matches!(read, Poll::Ready(1..)))
    }

    /// Moves the oldest bytes into the relay's buffer. Returns whether any have fitted.
    pub(super) fn refill(&mut self, buffer: &mut Buffer) -> bool {
        let Some(first) = self.buffers.front_mut() else {
            return false;
        };
        let count = buffer.push(first.filled());
        first.consume(count);
        if first.filled().is_empty() {
            self.buffers.pop_front();
        }
        if self.buffers.is_empty() {
            self.buffers.shrink_to(1);
        }
        count > 0
    }
}
