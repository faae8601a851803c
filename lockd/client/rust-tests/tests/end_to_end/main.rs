//! Tests the Rust client with real database libraries, servers and a gateway. They are a package of
//! their own, so that the client's examples build without those libraries.

mod at_most;
mod aws_lc;
mod bed;
mod begin;
mod manual;
