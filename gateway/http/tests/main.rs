//! End-to-end tests of the HTTP backend. They start the `gateway` program, so its manifest
//! declares them.
// Allow `unwrap` in helpers outside test functions too: a panic there fails the calling test.
#![allow(clippy::unwrap_used)]

mod http;
