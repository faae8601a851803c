//! The program with `guard.begin` from the manual's page on fencing in Rust.

include!(concat!(env!("OUT_DIR"), "/begin.rs"));
