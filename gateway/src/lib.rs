//! lockd's gateway: stands in front of a database and has it refuse the writes of stale lock
//! holders.
//!
//! A lock alone protects nothing: its holder can be paused past its lease and write late. So each
//! grant of lockd has a *token*, higher than all before it, and a *ticket* that proves it. A client
//! presents its ticket to the gateway, on the session that it writes on. The database's *fence*
//! keeps the highest token admitted for each lock, and refuses all lower ones.
//!
//! # The guarantee
//!
//! > Once the holder of a token has been admitted, so that it may read or write, no write that
//! > carries a lower token of the same lock takes effect there any more.
//!
//! It holds whatever pauses, crashes, delays and lost packets there are, with any number of
//! gateways in front of one database, and across restarts of everything. The database enforces it,
//! so a gateway that is paused, killed or replaced can do no harm. A faulty relay can:
//! `ARCHITECTURE.md` lists its duties.
//!
//! # Limits
//!
//! - In the SQL databases a ticket fences its transaction, but not sequences or other connections.
//!   Work without a ticket is refused only on the tables that guard rules name.
//! - Users that may switch triggers off (superusers, owners of the tables), or change the rights of
//!   users in Redis, can go around the fence.
//! - A fence belongs to one database. It is moved with it by a backup or a failover; the gateway
//!   then asks the cell which tokens are still granted.
//! - Two locks that cover the same table do not order each other's writes.
//! - In front of HTTP servers ([`gateway_http`]) there is no fence, only an order: the guarantee
//!   above holds as far as the operator's settle time is true.
//!
//! `docs/gateway/README.md` is the guide for operators and application programmers.
//!
//! # How to read the code
//!
//! [`lockd_fence`] is the decision core, without I/O: start there. [`gateway_core`] has the parts
//! that all servers share. Of the four backends, PostgreSQL's is the main one: its `sql/fence.sql`
//! is the fence in the database, and its relay follows each transaction to pin the tickets before
//! any work. This crate has the commands ([`cli`]) and the table of backends ([`kinds`]).

pub mod cli;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod kinds;
