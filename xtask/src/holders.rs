//! `cargo xtask holders`: builds the Go and Java workers, and runs `loadtest chaos --holders` with
//! them.

use crate::step::{self, Variables};
use crate::suites::SHARED_FEATURES;
use crate::workshop::Workshop;
use crate::{Failure, packages, workspace_root};

const RUNS: u64 = 50;
const JOBS: u8 = 4;

/// Three consecutive seeds restart the leader first, second and last.
const ROLLOUTS_MAX: u64 = 3;

/// Compiles the Java client and its worker into the directory `$0`. Neither needs a library.
const COMPILE_JAVA: &str =
    r#"javac -d "$0" core/src/main/java/lockd/*.java tests/src/main/java/lockd/chaos/*.java"#;

/// The start of the Java worker's command, which runs in the target directory.
const JAVA: &str = "java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp java-worker";

#[derive(clap::Args)]
pub(crate) struct HoldersArgs {
    /// The number of runs, each with its own seed. Up to three rollouts follow them.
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
        let chaos = |scenes: &str, runs: u64, jobs: u8, has_jvm_cache: bool| {
            let (runs, jobs) = (format!("--runs={runs}"), format!("--jobs={jobs}"));
            let java = format!("--worker={JAVA} -Dcache={has_jvm_cache} lockd.chaos.Worker");
            let words = ["chaos", scenes, &runs, &jobs, "--worker=./go-worker", &java];
            go.run(built("debug/loadtest"), &words, target)
        };
        step::all([
            chaos("--holders", self.runs, self.jobs, false),
            // Parallel rollouts would all fail over at the same moment, and starve each other.
            chaos("--holders=rollout", self.runs.min(ROLLOUTS_MAX), 1, true),
        ])
    }
}
