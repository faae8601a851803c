//! Lets xtask, the demo, the examples and the test suites share their compiled dependencies.
//!
//! Cargo compiles a crate again, with everything that depends on it, if a command selects other
//! features of it. This crate has no code. Its manifest enables the features that the largest
//! selection has, and a test in xtask's `suites/tests.rs` names any crate that still differs.
//!
//! Nothing that ships may depend on this crate.
