//! The client SDK of lockd, a lock service whose grants carry fencing tokens.
//!
//! ```
//! use std::time::Duration;
//! use lockd_client::{Client, GuardState, Wait};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let cell = lockd::dev::DevCell::start(None)?;
//! # let client_toml = cell.client_config();
//! // `client.toml` was written by `lockd init`, or by `lockd dev --dir cell`.
//! let client = Client::builder()
//!     .config_file(client_toml)?
//!     .ttl(Duration::from_secs(10))
//!     .connect()
//!     .await?;
//!
//! let guard = client
//!     .lock("orders/42")
//!     .wait(Wait::For(Duration::from_secs(5)))
//!     .await?; // an error unless the lock is held
//!
//! println!("show this to the gateway: {:?}", guard.ticket());
//! println!("or compare this where the data is: {}", guard.token());
//! assert_eq!(guard.state(), GuardState::Held);
//!
//! tokio::select! {
//!     reason = guard.lost() => eprintln!("stop at once: {reason}"),
//!     () = work() => {}
//! }
//! guard.release().await?;
//! client.close().await;
//! # Ok(())
//! # }
//! # async fn work() {}
//! ```
//!
//! # Kinds of locks
//!
//! | to | call |
//! |---|---|
//! | exclude all other holders | [`Client::lock`] |
//! | allow many readers or one writer | [`Client::rw_lock`] |
//! | limit the number of holders | [`Client::semaphore`] |
//! | take several locks in one step | [`Client::all_of`] |
//! | take any free one of several | [`Client::any_of`] |
//! | divide work by key | [`Client::segments`] |
//! | elect a leader | [`Client::election`] |
//! | follow the holders of locks | [`Client::watch`], [`Client::watch_prefix`] |
//!
//! # Guarantees of a guard
//!
//! While [`LockGuard::state`] returns [`GuardState::Held`] or [`GuardState::Jeopardy`], the cell
//! has made no conflicting grant (an operator's break "at once" excepted), given that no machine's
//! crystal is more than 1 % fast or slow; clock slewing by a time daemon is allowed for. The
//! deadline counts from the *send* time of the last renewal that was answered, on a clock that
//! keeps running while the machine is suspended: see [`now`]. [`GuardState::Lost`] is final for a
//! guard.
//!
//! That promise holds at the moment of the check. A process can be paused between the check and a
//! write; so let the storage refuse late writes, by ticket or by token.
//!
//! # Writing through a gateway
//!
//! [`LockGuard::begin`] begins a fenced transaction of sqlx or tokio-postgres, and
//! [`LockGuard::is_lost_after`] interprets its errors. [`LockGuard::login`] fences whole
//! connections of any driver. A program can also present [`LockGuard::tickets`] itself.
//!
//! # Features
//!
//! | feature | effect |
//! |---|---|
//! | `ring` (default), `aws-lc-rs` | the cryptography library of TLS |
//! | `sqlx-postgres`, `sqlx-mysql` | [`LockGuard::begin`] for sqlx 0.8 |
//! | `sqlx09-postgres`, `sqlx09-mysql` | the same for sqlx 0.9 |
//! | `tokio-postgres` | the same for tokio-postgres |
//!
//! If the program uses rustls with its default features, turn this crate's off and choose
//! `aws-lc-rs`. With both libraries, rustls panics where the program relies on a default provider.
//!
//! # Sessions
//!
//! A [`Client`] has a session, renewed in the background; everything it holds or waits for ends
//! with it. Elections and lost connections do not end a session: the client finds the new
//! leader and resends unanswered requests, each of which takes effect once. If a session is
//! lost after all, its guards are lost, and the next acquisition opens another. Many sessions
//! can share a connection: see [`Client::session`].
//!
//! Sessions are renewed on a dedicated thread, so that a program which blocks its runtime keeps its
//! locks; see [`Background`] for the alternative. Programs that are not async use [`blocking`].
//!
//! # Errors
//!
//! Every error has a `kind()`: [`ErrorKind::Definite`], [`ErrorKind::Retry`] or
//! [`ErrorKind::Unknown`]. Failing to acquire a lock is always an error, never an `Ok`.

// `core` is the protocol without I/O, in a separate crate. This crate is the shell around it:
//
// - `source` finds the configuration, and `identity` has the client's certificate. With several
//   cells, `cells` has their configurations and `routes` their sessions.
// - `dialer` and `link` speak QUIC or TCP, as `transport` allows. `dial_history` records failed
//   nodes for error messages. `node_access` and `node_reader` query a single node.
// - `task` owns the sessions and watches, and runs where `background` puts it. Guards read their
//   `lease` without blocking. All timers use the client's `clock`.
// - `check` validates requests, and `trace` has the spans.

#![warn(missing_docs)]
// Without the test kit, the enums for clock, network and executor have one variant each.
#![cfg_attr(
    not(feature = "test-kit"),
    allow(clippy::infallible_destructuring_match)
)]

mod addresses;
mod ask;
mod awaited;
mod background;
mod begin;
pub mod blocking;
mod builder;
mod cells;
mod check;
mod client;
mod clock;
mod config;
#[cfg_attr(
    not(any(feature = "ring", feature = "aws-lc-rs")),
    path = "crypto/absent.rs"
)]
mod crypto;
mod dial_error;
mod dial_history;
mod dialer;
mod election;
mod error;
mod fence;
mod guard;
mod handle;
mod identity;
mod inbox;
mod kinds;
mod lease;
mod link;
mod listing;
mod lock;
pub mod login;
mod name;
mod node_access;
mod node_reader;
mod owners;
mod pause;
mod query;
mod routes;
mod runs;
mod session_builder;
mod source;
mod task;
#[cfg(feature = "test-kit")]
pub mod test_kit;
mod trace;
mod transport;
mod watch;

#[doc(hidden)]
pub use addresses::nodes_line;
pub use ask::Page;
pub use awaited::NotAcquired;
pub use background::Background;
pub use begin::{Begin, BeginError, Beginning};
pub use builder::ClientBuilder;
pub use cells::Cells;
pub use client::Client;
pub use clock::{HeldClock, boot_time, by_a_slow_clock, hold_clock, now};
pub use config::ClientConfig;
#[doc(inline)]
pub use core::{Holders, Snapshot, Time, Update};
pub use election::{Election, LeaderInfo, Leadership, Observer};
pub use error::{
    AcquireError, BreakError, CannotBlock, ConfigError, ConnectError, DowngradeProblem, ErrorKind,
    LostReason, MetadataError, QueryError, ReconfigureError, ReleaseError, ReleaseOutcome,
    WatchError,
};
pub use fence::FenceRefusal;
pub use guard::{DowngradeError, LockGuard};
pub use handle::command::Broken;
pub use kinds::{RwLock, Segments, Semaphore};
pub use lease::{GuardState, HeldLock};
pub use lock::{LockBuilder, Wait, WantArg};
/// The protocol crate, whose types appear in this crate's interface.
pub use lockd_protocol as protocol;
pub use lockd_protocol::client::{Change, Event, Holder, Metadata, Value};
pub use lockd_protocol::{EventNumber, Mode};
pub use lockd_session as core;
pub use login::LoginError;
pub use name::NameArg;
pub use node_access::{NodeAccess, probe, probe_with_certificate};
pub use node_reader::NodeReader;
pub use session_builder::SessionBuilder;
pub use source::ConfigSource;
pub use transport::Transport;
pub use watch::Watch;
