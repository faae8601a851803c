//! The client's half of lockd's protocol, without I/O. Applications use it through `lockd-client`.
//!
//! Time and the seed for jitter are inputs. Feed a [`SessionCore`] with
//! [`handle`](SessionCore::handle), drain it with [`poll_output`](SessionCore::poll_output), and
//! call it again when [`next_timeout`](SessionCore::next_timeout) has come.
//!
//! * `session`: one session from its opening to its loss; ties the others together.
//! * `interface`: a session's inputs and outputs.
//! * `renewal`: KeepAlives and the deadline that follows from them.
//! * `requests`: sequence numbers, the window, and resending after a reconnect.
//! * `watch`: a watch's position, and resuming it at another node.
//! * `endpoint`: which node to talk to, and when.
//! * `silence`: whether the connected node has fallen silent.
//! * `stall`: when to search beside a silent connection, and when to close it.
//! * `detours`: when to try TCP and relays.
//! * [`once`]: whether a command runs its scheduled job for this tick.
//! * `backoff`: retry delays.
//! * `time`: points in time.

#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod backoff;
mod detours;
mod endpoint;
mod interface;
pub mod once;
mod renewal;
mod requests;
mod session;
mod silence;
mod stall;
mod time;
mod watch;

#[cfg(feature = "sim")]
use lockd_protocol::planted;

pub use backoff::Backoff;
pub use detours::Detours;
pub use endpoint::{EndpointCore, Plan};
pub use interface::{Ended, Input, Output, SessionOptions};
pub use requests::RequestId;
pub use session::SessionCore;
pub use silence::Silence;
pub use stall::{Stall, StallStep};
pub use time::Time;
pub use watch::{Holders, Snapshot, Update, WatchCore};
