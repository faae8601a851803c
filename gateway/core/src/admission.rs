//! Admits tickets to a fence, for every backend that has one.
//!
//! `gateway` has the parts that PostgreSQL, MariaDB and Redis share, `accept` their client
//! connections, `session` the tickets of one client, and `login` the locks in its user name.
//! `steps` runs one admission, and `eager` starts one as soon as a lock is granted. `batch`
//! combines concurrent admissions into one call, and `sweep` removes old marks. `failback` checks
//! tickets if a switchover may have been rolled back. `lost_holders` ends the long transactions of
//! a grant that is over. `room` helps a holder past a connection
//! limit that its predecessor has filled, and `lingering` lets a login outwait a long rollback
//! or a stalled server. `hold` does that for an open session, `stalled_ticket` for a ticket on an
//! open connection, and `patience` decides when these waits end.

pub mod accept;
pub mod batch;
pub mod eager;
mod failback;
pub mod gateway;
pub mod hold;
pub mod lingering;
pub mod login;
pub mod lost_holders;
pub(crate) mod patience;
mod room;
pub mod session;
mod stalled_ticket;
pub mod steps;
pub mod sweep;
pub(crate) mod unconfirmed;
