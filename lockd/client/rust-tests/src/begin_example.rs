//! The program with `guard.begin` from the manual's page on Rust.

include!(concat!(env!("OUT_DIR"), "/block_5.rs"));
