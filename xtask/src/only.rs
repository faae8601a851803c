//! `cargo xtask only`: runs some tests of one package, with the build of the whole check.

use crate::suites::{self, Suite};
use crate::{Failure, surroundings, targets, times, workshop};

/// The packages whose integration tests start the programs of other packages.
const NEED_PROGRAMS: [&str; 3] = ["gateway", "loadtest", "lockd-client-tests"];

/// Options of `cargo xtask only`.
#[derive(clap::Args)]
pub(crate) struct OnlyArgs {
    /// The name of a package, such as `gateway` or `lockd-core`. For a backend, such as
    /// `gateway-postgres`, the end-to-end tests run, and with --lib the unit tests.
    package: String,
    /// Run only the tests whose full names contain one of these strings.
    filters: Vec<String>,
    /// Build and run only the unit tests of the package's library.
    #[arg(long, conflicts_with = "test")]
    lib: bool,
    /// Build and run only this integration test, such as `end_to_end`.
    #[arg(long, value_name = "NAME")]
    test: Option<String>,
    /// Options for the test harness, such as `--ignored` or `--nocapture`.
    #[arg(last = true)]
    options: Vec<String>,
}

impl OnlyArgs {
    pub(crate) fn run(&self) -> Result<(), Failure> {
        // A backend's end-to-end tests are a target of the program, which they start.
        let backend = self
            .package
            .strip_prefix("gateway-")
            .filter(|name| !self.lib && targets::END_TO_END.contains(&&*format!("--test={name}")));
        let package = backend.map_or(&*self.package, |_| "gateway");
        let mut build = suites::selection_for(package)?;
        build.extend(self.lib.then_some("--lib"));
        let test = self.test.as_deref().or(backend);
        build.extend(test.iter().flat_map(|name| ["--test", name]));
        let arguments = self.filters.iter().chain(&self.options);
        let arguments = Vec::from_iter(arguments.map(String::as_str));
        surroundings::within(|variables| {
            if !self.lib && NEED_PROGRAMS.contains(&package) {
                times::step("build the programs", || workshop::build_programs(variables))?;
            }
            let suite = times::step("build the tests", || Suite::build(&build, variables))?;
            let own = suite.only(|program| program.package_name == package);
            times::step("tests", || own.run_matching(&arguments, variables))
        })
    }
}
