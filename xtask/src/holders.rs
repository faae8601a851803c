//! `cargo xtask holders`: builds the Go and Java workers, and runs `loadtest chaos --holders` with
//! them.

use crate::step::{self, Variables};
use crate::suites::SHARED_FEATURES;
use crate::workshop::Workshop;
use crate::{Failure, packages, workspace_root};

const RUNS: u64 = 50;
const JOBS: u8 = 4;

/// Compiles the Java client and its worker into the directory `$0`. Neither needs a library.
const COMPILE_JAVA: &str =
    r#"javac -d "$0" core/src/main/java/lockd/*.java tests/src/main/java/lockd/chaos/*.java"#;

/// The workers' commands, in the target directory.
const WORKERS: [&str; 2] = [
    "--worker=./go-worker",
    "--worker=java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp java-worker lockd.chaos.Worker",
];

#[derive(clap::Args)]
pub(crate) struct HoldersArgs {
    /// The number of runs, each with its own seed.
    #[arg(long, default_value_t = RUNS)]
    runs: u64,
    /// How many runs at once.
    #[arg(long, default_value_t = JOBS)]
    jobs: u8,
}

impl Default for HoldersArgs {
    fn default() -> HoldersArgs {
        HoldersArgs {
            runs: RUNS,
            jobs: JOBS,
        }
    }
}

impl HoldersArgs {
    pub(crate) fn check(&self, variables: &Variables) -> Result<(), Failure> {
        packages::provide(&[packages::GO, packages::JAVA].concat())?;
        let go = Workshop::new("go", variables)?;
        let java = Workshop::new("java", variables)?;
        let target = go.directory.parent().unwrap_or(&go.directory);
        let built = |name| target.join(name).display().to_string();
        let build = [
            "build",
            "-C",
            "tests",
            "-o",
            &built("go-worker"),
            "./chaos-worker",
        ];
        go.run("go", &build, &go.package)?;
        java.run(
            "sh",
            &["-c", COMPILE_JAVA, &built("java-worker")],
            &java.package,
        )?;
        let build = [["build", "--package=loadtest"], SHARED_FEATURES].concat();
        step::run_cargo(&workspace_root(), &build, variables)?;
        let (runs, jobs) = (self.runs.to_string(), self.jobs.to_string());
        let chaos = ["chaos", "--holders", "--runs", &runs, "--jobs", &jobs];
        go.run(
            built("debug/loadtest"),
            &[&chaos[..], &WORKERS].concat(),
            target,
        )
    }
}
