//! The client of lockd, a distributed lock with fencing tokens.
//!
//! A *cell* of lockd nodes grants locks. Each grant has a [`Token`], which is higher than all
//! earlier ones. A *gateway* in front of your database compares these tokens, and so stops a holder
//! that has lost its lock from overwriting its successor's work.
//!
//! # Take a lock
//!
//! Start a cell with `lockd dev --dir cell`, and set `LOCKD_CONFIG` to the path that it prints.
//!
//! ```
//! use lockd_client::Client;
//!
//! # fn main() -> anyhow::Result<()> {
//! #     let cell = lockd::dev::DevCell::start(None)?;
//! #     // SAFETY: the only other threads are the cell's, which use `std::env` and its lock.
//! #     unsafe { std::env::set_var("LOCKD_CONFIG", cell.client_config()) };
//! #     unsafe { std::env::remove_var("LOCKD_IDENTITY") };
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let client = Client::builder().config_from_env()?.connect().await?;
//!
//!     let guard = client.lock("orders/42").await?; // waits until the lock is free
//!     println!("holding orders/42 with token {}", guard.token());
//!     guard.release().await?;
//!     Ok(())
//! }
//! #     main()
//! # }
//! ```
//!
//! The client renews the lock in the background for as long as the [`LockGuard`] lives, even if
//! your code hangs. [`LockBuilder::at_most`] limits that time, and [`LockBuilder::wait`] limits the
//! wait for a lock that is taken.
//!
//! # Fence a write
//!
//! A holder can be paused, lose its lock, and write when it wakes up. To have the database refuse
//! that write, connect through a gateway, and begin the transaction with [`LockGuard::begin`].
//! This example needs the feature `tokio-postgres`; sqlx works in the same way.
//!
//! ```no_run
//! use lockd_client::Client;
//!
//! /// `database` is connected to the gateway's port.
//! # #[cfg(feature = "tokio-postgres")]
//! async fn ship(client: &Client, database: &mut tokio_postgres::Client) -> anyhow::Result<()> {
//!     let guard = client.lock("orders/42").await?;
//!
//!     let transaction = guard.begin(database).await?; // in place of database.transaction()
//!     transaction.batch_execute("UPDATE orders SET shipped = true WHERE id = 42").await?;
//!     transaction.commit().await?; // fails if the lock's next holder has called `begin`
//!
//!     drop(guard); // releases the lock in the background
//!     Ok(())
//! }
//! ```
//!
//! **Only that transaction is fenced.** By default, the gateway passes all other writes on
//! unchecked. To fence whole connections instead, with any driver, use [`LockGuard::login`].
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
//! Programs that are not async use the module [`blocking`]. The crate `lockd-testkit` has a cell in
//! memory, with which your tests can take a lock away from its holder.
//!
//! # Losing a lock
//!
//! A client's locks belong to its *session*, which it renews on a thread of its own. A change of
//! the cell's leader or a lost connection does not end the session: the client reconnects and
//! repeats its unanswered requests, each of which takes effect once. If no renewal succeeds within
//! the [TTL](ClientBuilder::ttl), all guards of the session are lost for good, and the next
//! acquisition opens another session.
//!
//! A loss does not interrupt your code. Run the work in [`LockGuard::run`], or call
//! [`LockGuard::check`] between its steps.
//!
//! If a check succeeds, the cell had made no conflicting grant at that moment. There are three
//! exceptions:
//!
//! - An operator has [broken](Client::break_lock) the lock "at once".
//! - The crystal of a machine's clock runs more than 1 % fast or slow. A time daemon that slews or
//!   sets the clock does no harm.
//! - The machine's clocks have stood still, as they can in a paused virtual machine. A suspend does
//!   no harm: see [`now`].
//!
//! A process can also be paused between a check and its next write. So a check saves useless work,
//! but only a fence protects the data.
//!
//! # Errors
//!
//! An acquisition returns either a guard or an error. If [`NotAcquired::is_busy`] is true, another
//! holder has the lock. Every error also has a `kind()`, which says whether the failed call may
//! have taken effect: see [`ErrorKind`].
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

// `core` is the protocol without I/O, in a separate crate. This crate is the shell around it:
//
// - `source` finds the configuration, and `identity` has the client's certificate. With several
//   cells, `cells` has their configurations and `routes` their sessions.
// - `dialer` and `link` speak QUIC or TCP, as `transport` allows. `dial_history` records failed
//   nodes for error messages. `node_access` and `node_reader` query a single node.
// - `task` owns the sessions and watches, and runs where `background` puts it. Guards read their
//   `lease` without blocking. All timers use the client's `clock`.
// - `check` validates requests, and `trace` has the spans.
// - `connection_string` is the lexer behind `login`. lockd's own programs use it too.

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
#[doc(hidden)]
pub mod connection_string;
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
mod routes;
mod runs;
mod session_builder;
mod short_ttl;
mod source;
mod task;
#[cfg(feature = "test-kit")]
#[doc(hidden)]
pub mod test_kit;
mod trace;
mod transport;
mod watch;

// This module comes last, because rustdoc lists the methods of `Client` in the order of modules.
mod operator;

pub use ask::Page;
pub use awaited::NotAcquired;
pub use background::Background;
pub use begin::{Begin, BeginError, Beginning};
pub use builder::ClientBuilder;
pub use cells::Cells;
pub use client::Client;
pub use clock::now;
pub use config::ClientConfig;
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
pub use lockd_protocol::client::{
    About, Age, Change, EndReason, Event, Holder, HolderSummary, InCircle, InvalidAbout, Labels,
    LockDetail, LockSummary, MemberChange, Metadata, MetadataTooLong, NodeStanding, Quota,
    ReconfigureRefusal, Refusal, Report, SessionSummary, Stale, Status, Value, WaiterSummary,
};
pub use lockd_protocol::ticket::{TicketText, Verifier};
pub use lockd_protocol::{
    CellId, CellMap, EventNumber, InvalidName, LockName, Millis, Mode, NodeId, SessionId, Token,
};
#[doc(inline)]
pub use lockd_session::{Holders, Snapshot, Time, Update};
pub use login::LoginError;
pub use name::NameArg;
pub use node_reader::NodeReader;
pub use session_builder::SessionBuilder;
pub use source::ConfigSource;
pub use transport::Transport;
pub use watch::Watch;

// Plumbing for lockd's own programs and for the clients in other languages.
#[doc(hidden)]
pub use addresses::nodes_line;
#[doc(hidden)]
pub use clock::{HeldClock, boot_time, by_a_slow_clock, hold_clock};
#[doc(hidden)]
pub use lockd_session as core;
#[doc(hidden)]
pub use node_access::{NodeAccess, probe, probe_with_certificate};
