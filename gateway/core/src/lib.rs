//! The core of lockd's gateway: everything that does not depend on the kind of server.
//!
//! A backend's crate implements [`section::Section`], and a program passes a table of such backends
//! to [`config::Config::load`]. [`process::serve`] then runs the gateway. [`store`] is the smallest
//! complete backend, and the only one here.
//!
//! Each module imports only from those after it, and from [`section`]: [`store`], [`process`],
//! [`admission`], [`telemetry`], [`lock_service`], [`net`], [`config`], [`rules`], [`limits`].

pub mod admission;
pub mod config;
#[doc(hidden)]
pub mod fuzz_input;
pub mod installed;
pub mod limits;
pub mod lock_service;
pub mod net;
pub mod problem;
pub mod process;
pub mod rules;
pub mod section;
pub mod store;
pub mod telemetry;
