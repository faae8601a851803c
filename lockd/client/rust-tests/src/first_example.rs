//! The first program of the manual's page on Rust.

include!(concat!(env!("OUT_DIR"), "/block_1.rs"));
