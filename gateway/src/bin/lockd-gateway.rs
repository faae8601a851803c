//! The `gateway` executable under the name of its package, because `cargo install` makes no links.

#[path = "../main.rs"]
mod program;

fn main() -> std::process::ExitCode {
    program::main()
}
