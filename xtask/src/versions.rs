//! Repeats the gateway's end-to-end tests on the servers that `servers.rs` unpacks.

use crate::servers::{self, Set};
use crate::step::{self, Variables};
use crate::suites::{Suite, Tests};
use crate::{Failure, packages, times};

/// Selects the database versions that the gateway is tested with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Servers {
    /// Only the installed database versions.
    Installed,
    /// Also run the main tests of the fences on current database versions, MySQL and Valkey.
    Fences,
    /// Also run all database tests on each of these and on PostgreSQL 17, and the tests of the
    /// fence on MySQL 8.0 and 8.4.
    All,
}

/// The word in the name of each test that cannot run on MySQL.
const MARIADB_ONLY: &str = "mariadb_only";

/// A module with an ignored test that needs the current PgBouncer.
pub(crate) const NEEDS_NEWEST: Tests = of_gateway(&["postgres::transaction_pooler::"]);

/// The tests of the production page, whose hosts need root.
const PRODUCTION: Tests = of_gateway(&["three_hosts::deploy::"]);

/// The test of a fence's whole life on a primary with a replica.
const LIFE_CYCLE: &str = "life_cycle::replication_outlasts_a_fence_on_mariadb_or_mysql";

/// The tests that CI repeats on other versions of the databases. Besides the main scenarios, this
/// must list each test that asserts something only on such a version. [`ALL`] runs them too.
const FENCES: &[(Set, Tests)] = &[
    (
        Set::Newest,
        of_gateway(&[
            "postgres::conversations::",
            "postgres::hosted::administrator_keeps_the_admin_option_",
            "postgres::transaction_tickets::",
            "postgres::without_rules::fenced_logins::",
            "mysql::transaction_tickets::",
            "redis::data::commands::",
            "redis::fence::commands::",
            "redis::fence::modules::",
            "setup::hosted::a_master_user_creates_",
        ]),
    ),
    (
        Set::Mysql,
        of_gateway(&[
            "mysql::conversations::",
            "mysql::production::",
            "mysql::read_only::install_mends_",
            "mysql::transaction_tickets::",
            "mysql::without_rules::fenced_logins::",
            "mysql::without_rules::maintenance::a_further_login_is_refused_",
            "mysql::without_rules::read_locks::a_login_behind_",
            "verify::only_a_working_fence_passes_in_mariadb_and_in_mysql",
        ]),
    ),
    (Set::Mysql84, of_gateway(&[LIFE_CYCLE])),
    (
        Set::Valkey,
        of_gateway(&["redis::data::commands::", "redis::fence::commands::"]),
    ),
];

const ALL: &[(Set, Tests)] = &[
    (
        Set::Newest,
        of_gateway(&[
            "eager::",
            "edge_cases::",
            "fenced_out::",
            "monitoring::",
            "mysql::",
            "passwords::",
            "postgres::",
            "processes::",
            "redis::",
            "setup::hosted::",
        ]),
    ),
    (Set::Valkey, of_gateway(&["redis::"])),
    (Set::Postgres17, of_gateway(&["postgres::"])),
    (Set::Mysql, of_gateway(&["in_mysql", "mysql::"])),
    (Set::Mysql80, MYSQL_FENCE),
    (Set::Mysql84, MYSQL_FENCE),
];

const MYSQL_FENCE: Tests = of_gateway(&[
    LIFE_CYCLE,
    "mysql::fence::",
    "mysql::transaction_tickets::",
    "mysql::without_rules::",
]);

/// Selects end-to-end tests of the gateway.
pub(crate) const fn of_gateway(filters: &'static [&'static str]) -> Tests {
    let package = "gateway";
    Tests { package, filters }
}

/// Unpacks the sets of servers that `servers` selects, and runs each set's tests.
pub(crate) fn check(servers: Servers, suite: &Suite, variables: &Variables) -> Result<(), Failure> {
    let sets = match servers {
        Servers::Installed => &[],
        Servers::Fences => FENCES,
        Servers::All => ALL,
    };
    step::all(sets.iter().map(|(set, tests)| {
        let set = match (servers, set) {
            (Servers::Fences, Set::Mysql84) if !packages::has("micromamba") => {
                println!("xtask: MySQL 8.4 needs `micromamba`; Debian's MySQL takes its place");
                &Set::Mysql
            }
            _ => set,
        };
        times::step("unpack further servers", || servers::provide(*set))?;
        let variables = [variables, &set.variables()].concat();
        let row = format!("tests on the server set {set:?}");
        times::step(&row, || check_set(*set, tests, suite, &variables))
    }))
}

fn check_set(set: Set, tests: &Tests, suite: &Suite, variables: &Variables) -> Result<(), Failure> {
    match set {
        Set::Newest => step::all([
            suite.run(tests, &[], variables),
            suite.run(&NEEDS_NEWEST, &["--ignored"], variables),
            check_production(suite, variables),
        ]),
        Set::Mysql | Set::Mysql80 | Set::Mysql84 => {
            for name in suite
                .names(tests)?
                .iter()
                .filter(|it| it.contains(MARIADB_ONLY))
            {
                println!("xtask: skipped on MySQL: {name}");
            }
            suite.run(tests, &["--skip", MARIADB_ONLY], variables)
        }
        Set::Valkey | Set::Postgres17 | Set::Mdbook | Set::DebianMdbook => {
            suite.run(tests, &[], variables)
        }
    }
}

fn check_production(suite: &Suite, variables: &Variables) -> Result<(), Failure> {
    if rustix::process::geteuid().is_root() {
        return suite.run(&PRODUCTION, &["--ignored"], variables);
    }
    for name in suite.names(&PRODUCTION)? {
        println!("xtask: not run: {name}: needs root");
    }
    Ok(())
}
