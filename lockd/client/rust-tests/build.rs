//! Copies each Rust block of the manual's page to `block_N.rs` in `OUT_DIR`, so that the tests
//! compile and run the text that a reader pastes.

use std::path::PathBuf;
use std::{env, fs, io};

const PAGE: &str = "../../../docs/clients/rust.md";

/// The number of the page's Rust blocks. The first and third are examples of `lockd-client`, which
/// tests them. This package includes the others.
const BLOCKS: usize = 7;

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={PAGE}");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    let page = fs::read_to_string(PAGE)?;
    let fenced = page.split("```").skip(1).step_by(2);
    let blocks = Vec::from_iter(fenced.filter_map(|block| block.strip_prefix("rust")));
    assert_eq!(blocks.len(), BLOCKS, "test each Rust block of {PAGE}");
    for (number, block) in (1..).zip(blocks) {
        fs::write(out.join(format!("block_{number}.rs")), block)?;
    }
    Ok(())
}
