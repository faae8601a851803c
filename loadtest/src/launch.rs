//! Builds the binary that a command needs with cargo, then executes it in place of this process.
//! The demo is built as fast as can be, for a first look; measurements need drivers of databases
//! and lock services, and are optimised.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

/// The program with every command, under a name of its own: a measurement goes on when this one is
/// built anew beside it.
const FULL: &str = "loadtest-full";

/// What the demo's build has no code for.
const MEASUREMENTS: [&str; 6] = ["run", "compare", "overhead", "chaos", "report", "scale"];

/// What to build: profile, features and program.
type Build = [&'static str; 3];

const DEMO: Build = ["demo", "demo", "loadtest"];

/// Stands for the options of a command that this build does not have.
#[cfg(all(feature = "demo", not(feature = "full")))]
#[derive(clap::Args)]
pub(crate) struct Elsewhere;

/// Becomes the program that has the command of this process. Cargo looks each time whether it is up
/// to date. Where there are no sources, the full one is expected beside this.
#[must_use]
pub fn main() -> ExitCode {
    let own = std::env::current_exe().unwrap_or_default();
    // As cargo says it when it runs this, and only then as it was built.
    let package = std::env::var_os("CARGO_MANIFEST_DIR");
    let package = package.unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    let manifest = Path::new(&package).join("Cargo.toml");
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let build = match names_measurement(&arguments) {
        true => full(&own),
        false => DEMO,
    };
    let mut program = match manifest.exists() {
        true => by_cargo(&manifest, build),
        false => Command::new(own.with_file_name(FULL)),
    };
    let failure = program.args(arguments).exec();
    let program = program.get_program().display();
    eprintln!("loadtest: this program only starts others, and {program} does not start: {failure}");
    ExitCode::from(3)
}

/// Whether these arguments are for a measurement, or ask for help with one.
pub(crate) fn names_measurement(arguments: &[OsString]) -> bool {
    let mut words = arguments.iter().skip_while(|word| *word == "help");
    words
        .next()
        .is_some_and(|word| MEASUREMENTS.iter().any(|name| word == name))
}

/// What is measured is optimised for speed, unless this program is not optimised either.
fn full(own: &Path) -> Build {
    let directory = own.parent().and_then(Path::file_name);
    let profile = match directory.and_then(|name| name.to_str()) {
        Some("debug") => "dev",
        Some("dist") => "dist",
        _ => "bench",
    };
    [profile, "full", FULL]
}

fn by_cargo(manifest: &Path, [profile, features, program]: Build) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(["run", "--profile", profile, "--manifest-path"]);
    command.arg(manifest);
    command.args(["--package", "loadtest", "--features", features]);
    command.args(["--bin", program, "--"]);
    // What cargo says of this program to it. Build scripts that look there would run again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_measured_is_optimised_for_speed_unless_nothing_is_optimised() {
        for (own, profile) in [
            ("target/debug/loadtest", "dev"),
            ("target/release/loadtest", "bench"),
            ("target/dist/loadtest", "dist"),
            ("/usr/local/bin/loadtest", "bench"),
        ] {
            assert_eq!(full(Path::new(own)), [profile, "full", FULL], "{own}");
        }
    }

    #[test]
    fn what_the_demos_build_has_no_code_for_is_known_by_name() {
        let names = |words: &str| {
            let words: Vec<OsString> = words.split(' ').map(OsString::from).collect();
            names_measurement(&words)
        };
        for words in [
            "run --clients 3",
            "help compare",
            "chaos --help",
            "report a.json",
        ] {
            assert!(names(words), "{words}");
        }
        for words in [
            "demo --json",
            "help demo",
            "help",
            "--help",
            "__node",
            "ran",
        ] {
            assert!(!names(words), "{words}");
        }
    }
}
