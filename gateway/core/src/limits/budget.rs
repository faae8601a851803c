//! The bounds of the memory that all sessions share for messages that exceed their buffers.

use std::time::Duration;

use super::VALUE_BYTES_MAX;

/// Longest PostgreSQL message that is read whole because tickets or pins depend on it, in bytes.
pub const HOLDER_MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The longest Redis command, in bytes, if the fence uses watch keys. The gateway then reads each
/// command whole.
pub const REQUEST_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Bytes that any message may use. One session at a time may use more, up to its protocol's limits.
pub(crate) const BUDGET_SHARED_BYTES: usize = 96 * 1024 * 1024;

/// Longest message that does not wait behind larger ones, in bytes.
pub(crate) const SMALL_MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// Bytes in each of the budget's two lanes for small messages.
pub(crate) const BUDGET_SMALL_LANE_BYTES: usize = 8 * SMALL_MESSAGE_BYTES_MAX;

/// Bytes that are reserved for open transactions: the room for the longest message.
pub(crate) const BUDGET_TRANSACTIONS_BYTES: usize = HOLDER_MESSAGE_BYTES_MAX;

/// Pause between two tests of whether a wait for memory ends, or a stalled client loses its memory.
pub(crate) const BUDGET_PAUSE: Duration = Duration::from_millis(500);

const _: () = assert!(VALUE_BYTES_MAX <= SMALL_MESSAGE_BYTES_MAX);
