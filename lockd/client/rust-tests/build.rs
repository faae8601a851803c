//! Copies each Rust block of the manual's pages to `NAME.rs` in `OUT_DIR`, so that the tests
//! compile and run the text that a reader pastes. Does the same for the fenced write on the crate's
//! front page, which rustdoc cannot run without a database.

use std::path::PathBuf;
use std::{env, fs, io};

/// Each document, the language tag of its blocks, and a name for each block in order. `first_lock`
/// and `leader_loop` are examples of `lockd-client`, which tests them. This package includes the
/// others.
const DOCUMENTS: [(&str, &str, &[&str]); 3] = [
    (
        "../../../docs/clients/rust.md",
        "rust",
        &["first_lock", "wait", "at_most", "leader_loop", "testing"],
    ),
    (
        "../../../docs/clients/rust-fencing.md",
        "rust",
        &["begin", "handler", "login"],
    ),
    ("../src/lib.rs", "no_run", &["front_page"]),
];

fn main() -> io::Result<()> {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    for (path, tag, names) in DOCUMENTS {
        println!("cargo::rerun-if-changed={path}");
        let text = fs::read_to_string(path)?.replace("\n//!", "\n");
        let fenced = text.split("```").skip(1).step_by(2);
        let blocks = Vec::from_iter(fenced.filter_map(|block| block.strip_prefix(tag)));
        assert_eq!(blocks.len(), names.len(), "test each Rust block of {path}");
        for (name, block) in names.iter().zip(blocks) {
            // Drop the lines of a doc comment that begin with `# `, which only rustdoc can compile.
            let is_shown = |line: &&str| tag != "no_run" || !line.trim_start().starts_with("# ");
            let shown = String::from_iter(block.split_inclusive('\n').filter(is_shown));
            fs::write(out.join(format!("{name}.rs")), shown)?;
        }
    }
    Ok(())
}
