//! The parts of the check that `cargo xtask test` leaves out, each with a command of its own.
//!
//! `cargo xtask rest` runs them all. A part's end-to-end tests are skipped by `cargo xtask test`
//! through the same filters that select them here, so each test runs exactly once. A test that
//! the filters of two parts select belongs to the one that `tests()` lists first.

use crate::check::{self, Build};
use crate::passed::Passed;
use crate::rights::Right;
use crate::step::{self, Variables};
use crate::suites::{CLIENT_FEATURES, Suite, Tests};
use crate::versions::{self, Servers};
use crate::{
    Failure, go, java, lint, node, packages, python, site, surroundings, times, workspace_root,
};

/// A part of the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::Subcommand, clap::ValueEnum)]
pub(crate) enum Part {
    /// Runs rustfmt, clippy, shellcheck and `tidy`.
    Lint,
    /// Builds the API documentation of the Rust crates, and runs its examples.
    Rustdoc,
    /// Repeats the fences' main tests on current PostgreSQL, MariaDB, Redis and PgBouncer, on MySQL
    /// and on Valkey. As root, also tests the production page on three hosts.
    Versions,
    /// Tests the gateway with Redis, HTTP and etcd, and through failovers and load balancers.
    Backends,
    /// Tests what operators do: `gateway drill`, `setup` and `verify`, upgrades and migrations, and
    /// changes of a cell's members, addresses and certificates.
    Operations,
    /// Runs the model checks of the replica, of leases and of the fence, and all link topologies.
    Models,
    /// Floods the guard rules with stale writes, while no other part runs.
    Floods,
    /// Explores the fence's SQL, and tests nodes with failing disks, `loadtest` with its chaos runs
    /// and counts of round trips, and the demo.
    Chaos,
    /// Tests `loadtest run` and its reports, and the gateway with the client libraries of etcd and
    /// ZooKeeper.
    Peers,
    /// Runs the tests that need a browser, Prometheus, systemd or an interpreter.
    Tools,
    /// Tests the Rust client with sqlx and tokio-postgres.
    Rust,
    /// Builds the Python package of the client, and checks and tests it, also with ORMs.
    Python,
    /// Builds the Node.js package of the client, and checks and tests it, also with ORMs.
    Node,
    /// Builds the Java client, and checks and tests it, also with ORMs.
    Java,
    /// Checks and tests the Go client, also with ORMs.
    Go,
    /// Builds the manual as a site in target/site/html, and checks its links and navigation.
    Site,
}

const BACKENDS: &[Tests] = &[Tests {
    package: "gateway",
    filters: &[
        "failback::",
        "failover::",
        "held_sessions::",
        "http::",
        "long_rollbacks::",
        "lock_service::etcd::",
        "lock_service::foreign_marks::",
        "redis",
        "slow_checks::",
        "stalled_logins::",
        "topology::",
    ],
}];

const OPERATIONS: &[Tests] = &[
    Tests {
        package: "gateway",
        filters: &[
            "::administration::",
            "::backups::",
            "::dev::",
            "::drill::",
            "::filtered_replicas::",
            "::hosted::",
            "::live_install::",
            "::production::",
            "::schema::",
            "::old_fences::",
            "admin_logins::",
            "doubts::",
            "life_cycle::",
            "lock_service::listed_cells::",
            "postgres::installing::",
            "processes::",
            "server_tls::",
            "setup::machines_",
            "verify::",
        ],
    },
    Tests {
        package: "lockd",
        filters: &["operations::"],
    },
];

const FLOODS: Tests = Tests {
    package: "gateway",
    filters: &[
        "mysql::flood::",
        "postgres::flood::",
        "postgres::row_rules::",
        "postgres::transaction_flood::",
    ],
};

const INTERLEAVINGS: &[Tests] = &[Tests {
    package: "gateway",
    filters: &["interleavings::"],
}];

const TAKEOVERS: &[Tests] = &[Tests {
    package: "gateway",
    filters: &["takeover::"],
}];

const OUTAGES: &[Tests] = &[Tests {
    package: "lockd",
    filters: &[
        // These tests need namespaces, or attach strace to a running node.
        "failing_disks::a_node_whose_disk_is_stuck_",
        "failing_disks::failed_sync_of_the_leader_",
        "failing_disks::leader_exits_on_full_disk_",
        "failing_disks::leader_with_a_stuck_disk_",
        "failing_disks::nothing_is_acknowledged_after_a_failed_sync",
        // These tests wait for up to a minute.
        "jobs::outages::",
        "jobs::slow_stops::",
        "once::a_held_lock_or_an_absent_cell_",
        // These tests damage and replace the data of nodes, which takes much CPU time.
        "faults::data_directories::",
        "faults::survival::",
    ],
}];

const PEERS: &[Tests] = &[
    Tests {
        package: "gateway",
        filters: &["lock_service::etcd_guide::", "lock_service::zookeeper"],
    },
    Tests {
        package: "loadtest",
        filters: &["installation::", "report::", "run::"],
    },
];

/// The tests of the benchmarks and of the comparison with other lock services, which a long part
/// runs.
pub(crate) const BENCHMARKS: Tests = Tests {
    package: "loadtest",
    filters: &["accident::", "clusters::", "compare::", "overhead::"],
};

/// The module of the Rust client's tests that compiles aws-lc, which a long part runs.
pub(crate) const AWS_LC: &str = "aws_lc::";

const TOOLS: &[Tests] = &[
    Tests {
        package: "gateway",
        filters: &["alerts::"],
    },
    Tests {
        package: "loadtest",
        filters: &["console::"],
    },
    Tests {
        package: "lockd",
        filters: &[
            "_from_python_node_and_curl",
            "kubernetes::cronjob::",
            "kubernetes::pods_come_back_",
            "monitoring::files::",
            "deploy::units::",
        ],
    },
];

/// The targets of [`SIMULATED`] that `cargo xtask test` builds and runs. The others belong to
/// [`Part::Models`].
pub(crate) const SHORT_SEARCHES: &[&str] = &[
    "--lib",
    "--example=seeds",
    "--test=once",
    "--test=order_model",
    "--test=replicas",
    "--test=seeds",
    "--test=transcripts",
];

const TOPOLOGIES: Tests = Tests {
    package: "paxos",
    filters: &["topologies::"],
};

/// Returns the end-to-end tests that belong to a part.
pub(crate) fn tests() -> Vec<&'static Tests> {
    let all = [
        BACKENDS,
        OPERATIONS,
        &[TOPOLOGIES],
        &[FLOODS],
        INTERLEAVINGS,
        TAKEOVERS,
        OUTAGES,
        PEERS,
        TOOLS,
        &[BENCHMARKS],
    ];
    all.into_iter().flatten().collect()
}

/// Returns the harness options that skip the tests which an earlier part runs.
pub(crate) fn skips_for(own: &Tests) -> Vec<&'static str> {
    let earlier = tests().into_iter().take_while(|it| *it != own);
    let earlier = earlier.filter(|it| it.package == own.package);
    earlier.flat_map(Tests::skips).collect()
}

/// Runs the parts that have failed, were interrupted or have never run.
pub(crate) fn check_failed() -> Result<(), Failure> {
    let passed = Passed::of_workspace(&workspace_root());
    let (skipped, due): (Vec<_>, Vec<_>) =
        Part::ALL.into_iter().partition(|it| passed.contains(*it));
    let result = match due.is_empty() {
        true => Ok(()),
        false => surroundings::within(|variables| check::run_parts(&due, variables)),
    };
    if !skipped.is_empty() {
        let names = Part::names(skipped);
        println!("xtask: not run, because they passed earlier, perhaps on other sources: {names}");
    }
    result
}

/// Fails with a list of the rights that `parts` need and that `probe` finds missing.
pub(crate) fn require_rights(
    parts: &[Part],
    probe: impl Fn(Right) -> Result<(), String>,
) -> Result<(), Failure> {
    let mut missing = Vec::new();
    for right in Right::ALL {
        let needing = parts.iter().filter(|part| part.rights().contains(&right));
        let names = Vec::from_iter(needing.map(|part| format!("`{}`", part.name())));
        if !names.is_empty()
            && let Err(refusal) = probe(right)
        {
            missing.push(format!("  {} must {refusal}", names.join(", ")));
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(Failure(format!(
        "no test has run, because this account lacks rights:\n{}\nThese remedies apply to all \
         accounts until the next boot. You can also run as root (a container needs \
         `--privileged`), or run the other parts singly: see `cargo xtask help`.",
        missing.join("\n")
    )))
}

impl Part {
    /// All parts, in the order in which `cargo xtask rest` starts them. Parts that do not use cargo
    /// follow `Lint`, because clippy locks the target directory for minutes. The models are last,
    /// because they use any CPU that the others leave idle.
    pub(crate) const ALL: [Part; 16] = [
        Part::Floods,
        Part::Lint,
        Part::Versions,
        Part::Java,
        Part::Chaos,
        Part::Backends,
        Part::Python,
        Part::Operations,
        Part::Rustdoc,
        Part::Node,
        Part::Go,
        Part::Rust,
        Part::Peers,
        Part::Tools,
        Part::Site,
        Part::Models,
    ];

    /// Returns the name of the part's command.
    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns the names of `parts` as a list for a message.
    pub(crate) fn names(parts: Vec<Part>) -> String {
        Vec::from_iter(parts.into_iter().map(Part::name)).join(", ")
    }

    /// Returns the Debian packages that the part needs.
    pub(crate) fn packages(self) -> Vec<&'static str> {
        use packages::{GO, JAVA, MORE_SERVERS, NODE, PYTHON, SERVERS};
        let lists: &[&[&str]] = match self {
            Part::Lint => &[&["shellcheck"]],
            Part::Rustdoc | Part::Models => &[],
            Part::Rust => &[SERVERS],
            Part::Versions => &[SERVERS, MORE_SERVERS, packages::UNPACKING, packages::HOSTS],
            Part::Backends | Part::Operations | Part::Chaos => &[SERVERS, MORE_SERVERS],
            Part::Floods => &[SERVERS],
            Part::Peers => &[SERVERS, MORE_SERVERS, GO, packages::ZOOKEEPER],
            Part::Tools => &[SERVERS, MORE_SERVERS, PYTHON, NODE, packages::TOOLS],
            // A Python script generates the random programs of all clients.
            Part::Python => &[SERVERS, MORE_SERVERS, PYTHON, packages::MYSQLCLIENT],
            Part::Node => &[SERVERS, MORE_SERVERS, PYTHON, NODE],
            Part::Java => &[SERVERS, MORE_SERVERS, PYTHON, JAVA],
            Part::Go => &[SERVERS, MORE_SERVERS, PYTHON, GO],
            Part::Site if packages::has("mdbook") => &[],
            Part::Site => &[packages::UNPACKING],
        };
        lists.concat()
    }

    pub(crate) fn build(self) -> Build {
        match self {
            Part::Lint | Part::Rustdoc | Part::Models | Part::Site => Build::Nothing,
            Part::Rust | Part::Python | Part::Node | Part::Java | Part::Go => Build::Programs,
            Part::Versions | Part::Backends | Part::Operations | Part::Floods => Build::Tests,
            Part::Chaos | Part::Peers | Part::Tools => Build::WithLoadtest,
        }
    }

    /// Whether the part runs before the others, with the machine to itself. A flood's writers use
    /// all CPU time until the new holder is admitted, and other tests delay that admission.
    pub(crate) fn runs_alone(self) -> bool {
        self == Part::Floods
    }

    fn rights(self) -> &'static [Right] {
        match self {
            Part::Chaos => &Right::ALL,
            Part::Tools | Part::Go => &[Right::Namespaces],
            _ => &[],
        }
    }

    pub(crate) fn run(self, shipped: &Suite, variables: &Variables) -> Result<(), Failure> {
        let run_own = |tests: &Tests| shipped.run(tests, &skips_for(tests), variables);
        let run = |tests: &[Tests]| step::all(tests.iter().map(run_own));
        match self {
            Part::Lint => lint::check(variables),
            Part::Rustdoc => lint::check_documentation(variables),
            Part::Versions => versions::check(Servers::Fences, shipped, variables),
            Part::Backends => times::step("other backends and failovers", || run(BACKENDS)),
            Part::Operations => times::step("operating gateways and cells", || run(OPERATIONS)),
            Part::Models => {
                let all = check::build_simulated(&[], variables)?;
                let long = all.only(|program| !SHORT_SEARCHES.contains(&&*program.selector));
                step::all([
                    long.run_all_but(&[], "models", variables),
                    times::step("link topologies", || all.run(&TOPOLOGIES, &[], variables)),
                ])
            }
            Part::Floods => times::step("floods of guard rules", || {
                // Run two tests at a time: each has up to ten busy writers, which starve the
                // other tests' admissions.
                let options = [&skips_for(&FLOODS)[..], &["--test-threads=2"]].concat();
                shipped.run(&FLOODS, &options, variables)
            }),
            Part::Chaos => {
                let loadtest = shipped.only(|program| program.package == "loadtest");
                step::all([
                    loadtest.run_all_but(&tests(), "chaos runs and other tests", variables),
                    times::step("interleavings of the fence's SQL", || run(INTERLEAVINGS)),
                    times::step("takeovers of a job", || run(TAKEOVERS)),
                    times::step("failing disks and outages", || run(OUTAGES)),
                ])
            }
            Part::Peers => times::step("load test and peers", || run(PEERS)),
            Part::Tools => times::step("browser and other tools", || run(TOOLS)),
            Part::Rust => times::step("Rust client's features", || {
                let step = [
                    CLIENT_FEATURES,
                    &["--", "--include-ignored", "--skip", AWS_LC],
                ]
                .concat();
                step::run_cargo(&workspace_root(), &step, variables)
            }),
            Part::Python => times::step("Python", || python::check(variables)),
            Part::Node => times::step("Node.js", || node::check(variables)),
            Part::Java => times::step("Java", || java::check(variables)),
            Part::Go => times::step("Go", || go::check(variables)),
            Part::Site => times::step("site", site::build),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Subcommand as _;

    use super::*;

    #[test]
    fn a_test_that_two_filters_select_runs_in_exactly_one_part() {
        for package in ["gateway", "lockd", "loadtest"] {
            let all = Vec::from_iter(tests().into_iter().filter(|it| it.package == package));
            let filters = || all.iter().flat_map(|it| it.filters);
            for name in filters().flat_map(|a| filters().map(move |b| format!("{a}{b}"))) {
                let selects = |words: &[&str]| words.iter().any(|it| name.contains(it));
                let selecting = all.iter().filter(|it| selects(it.filters));
                let running = selecting.filter(|it| !selects(&skips_for(it)));
                assert_eq!(running.count(), 1, "{package}: {name}");
            }
        }
    }

    #[test]
    fn a_missing_right_stops_only_the_parts_that_need_it() {
        let refuse = |right| Err(format!("have {right:?}"));
        require_rights(&Part::ALL, |_| Ok(())).unwrap();
        require_rights(&[Part::Lint, Part::Python], refuse).unwrap();
        let Failure(error) = require_rights(&Part::ALL, refuse).unwrap_err();
        let lines = "`chaos`, `go`, `tools` must have Namespaces\n  `chaos` must have Tracing\n";
        assert!(error.contains(lines), "{error}");
    }

    #[test]
    fn every_part_is_in_the_rest_and_in_the_hosted_workflow() {
        let commands = Part::augment_subcommands(clap::Command::new("xtask"));
        let names = Vec::from_iter(commands.get_subcommands().map(clap::Command::get_name));
        let rest = Part::ALL.map(Part::name);
        assert!(
            names.iter().all(|name| rest.iter().any(|it| it == name)),
            "{rest:?}"
        );
        let workflow = workspace_root().join(".github/workflows/check.yml");
        let workflow = std::fs::read_to_string(workflow).unwrap();
        let jobs = format!("part: [test, {}]", names.join(", "));
        assert!(workflow.contains(&jobs), "the workflow lacks `{jobs}`");
    }
}
