//! The route of a workload's writes: the data store, the gateway program, and the statements.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use crate::target::{Manner, TicketScope};
use crate::upstream::{Locks, Starter, UpstreamChoice};
use lockd_harness::names::Named as _;
use serde::{Deserialize, Serialize};

use super::table::Table;
use crate::run::workload::Workload;

/// The value of `--gateway` for the gateway inside this program.
pub const BUILT_IN: &str = "built-in";

/// The value or prefix of `--gateway` for a configuration without guard rules.
const NO_RULES: &str = "no-rules";

/// The gateway inside this program, without guard rules.
pub const WITHOUT_RULES: GatewayProgram = GatewayProgram {
    path: None,
    has_rules: false,
};

/// Options of the workloads that write. `run` takes one value of each, and `compare` several.
#[derive(Clone, Debug, clap::Args)]
pub struct GatewayArgs {
    /// Where `fenced-writes` and `unfenced-writes` write: `embedded`, `postgres`, `mariadb`,
    /// `redis` (private servers) or `postgres=URL`. Repeat it in `compare` to measure several.
    #[arg(long, default_value = "embedded", value_name = "WHAT")]
    pub upstream: Vec<UpstreamChoice>,
    /// Whether a ticket is presented for a database session, one transaction or one autocommit
    /// statement. Unfenced writes send the application's statements alone [default: statement in
    /// SQL, otherwise session; transaction with --through].
    #[arg(long, value_enum, value_delimiter = ',')]
    pub ticket_scope: Vec<TicketScope>,
    /// Send the ticket and the write in one round trip, where the driver can: Redis, and PostgreSQL
    /// except in session scope.
    #[arg(long)]
    pub pipeline: bool,
    /// A `gateway` program to measure, such as an earlier release. It installs its own fence in a
    /// server of its own. Repeat it in `compare` to measure several in turns. `no-rules` and
    /// `no-rules:PROGRAM` configure no guard rule, in PostgreSQL and MariaDB.
    #[arg(long, default_value = BUILT_IN, value_name = "PROGRAM")]
    pub gateway: Vec<GatewayProgram>,
    /// How long `fenced-writes` first measures writes under a kept lock, and plain writes, as
    /// fast as it can [default: --duration; 200ms with --through or --find-rate].
    #[arg(long, value_name = "DURATION", value_parser = lockd_runtime::durations::parse)]
    pub baselines: Option<Duration>,
}

/// A gateway to measure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayProgram {
    /// The program's path; `None` for the gateway built into the load test.
    path: Option<PathBuf>,
    pub has_rules: bool,
}

impl GatewayProgram {
    /// Prepares this gateway. `program` is this executable.
    #[must_use]
    pub fn starter(&self, program: &Path, directory: &Path, locks: Locks) -> Starter {
        Starter {
            has_rules: self.has_rules,
            ..Starter::new(program, self.path.as_deref(), directory, locks)
        }
    }

    /// Returns whether this is the gateway that is built into the load test.
    #[must_use]
    pub fn is_built_in(&self) -> bool {
        self.path.is_none()
    }

    /// Returns the value of `--gateway`, unless it is the default.
    #[must_use]
    pub fn name(&self) -> Option<String> {
        match (&self.path, self.has_rules) {
            (None, true) => None,
            (None, false) => Some(NO_RULES.to_owned()),
            (Some(path), true) => Some(path.display().to_string()),
            (Some(path), false) => Some(format!("{NO_RULES}:{}", path.display())),
        }
    }
}

impl FromStr for GatewayProgram {
    type Err = String;

    fn from_str(text: &str) -> Result<GatewayProgram, String> {
        let (program, has_rules) = match text.split_once(':') {
            Some((NO_RULES, program)) => (program, false),
            None if text == NO_RULES => (BUILT_IN, false),
            _ => (text, true),
        };
        if program.is_empty() {
            return Err(format!(
                "give the path of a program, {BUILT_IN} or {NO_RULES}"
            ));
        }
        let path = (program != BUILT_IN).then(|| program.into());
        Ok(GatewayProgram { path, has_rules })
    }
}

/// The data store, gateway and statements that the writes of one benchmark round use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub upstream: UpstreamChoice,
    /// The gateway program whose database receives the writes, including those that bypass the
    /// gateway.
    pub gateway: GatewayProgram,
    pub manner: Manner,
    /// Duration of each baseline measurement of the write rate, if it differs from the duration of
    /// the benchmark round.
    pub baselines: Option<Duration>,
    /// The table behind the user's own gateway. With it, no gateway is started.
    pub table: Option<Table>,
}

/// Describes a [`Route`] (data store, gateway and ticket scope) in the benchmark's results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteSummary {
    /// The data store that was written to: `embedded`, `postgres`, `mariadb` or `redis`.
    pub upstream: String,
    /// The scope for which tickets were presented: `session`, `transaction` or `statement`.
    pub ticket_scope: TicketScope,
    /// Whether the ticket and the write were sent in one round trip.
    pub pipelined: bool,
    /// The value of `--gateway`, or the address in `--through`, if the writes passed another
    /// gateway than the default one.
    pub gateway: Option<String>,
}

impl GatewayArgs {
    /// Returns every combination of the options for a workload that writes. Leaves out transaction
    /// and statement tickets where they do not exist, unless session tickets were not chosen.
    #[must_use]
    pub fn routes(&self, workload: Workload) -> Vec<Route> {
        let fenced = workload == Workload::FencedWrites;
        let gateways = if fenced { self.gateway.len() } else { 1 };
        let has_session = self.ticket_scope.contains(&TicketScope::Session);
        let mut routes = Vec::new();
        for upstream in &self.upstream {
            for &scope in self.scopes(upstream) {
                let is_at_startup = scope == TicketScope::Session && upstream.has_transactions();
                let pipelined =
                    self.pipeline && fenced && upstream.can_pipeline() && !is_at_startup;
                routes.extend(self.gateway.iter().take(gateways).map(|gateway| Route {
                    upstream: upstream.clone(),
                    gateway: gateway.clone(),
                    manner: Manner { scope, pipelined },
                    baselines: self.baselines,
                    table: None,
                }));
            }
        }
        let has_scope =
            |it: &Route| it.manner.scope == TicketScope::Session || it.upstream.has_transactions();
        routes.retain(|route| has_scope(route) || !has_session);
        routes
    }

    /// Returns the chosen scopes, or the one in which a cycle writes once on a kept connection.
    fn scopes(&self, upstream: &UpstreamChoice) -> &[TicketScope] {
        match self.ticket_scope.as_slice() {
            [] if upstream.has_transactions() => &[TicketScope::Statement],
            [] => &[TicketScope::Session],
            chosen => chosen,
        }
    }

    /// Returns whether any of the write options was given several values.
    #[must_use]
    pub fn has_alternatives(&self) -> bool {
        self.upstream.len() > 1 || self.ticket_scope.len() > 1 || self.gateway.len() > 1
    }
}

impl Route {
    /// Checks that the upstream has the chosen kind of ticket, and works without rules if asked to.
    ///
    /// # Errors
    /// A message that names the fix.
    pub fn check(&self) -> Result<(), String> {
        match self.manner.scope {
            scope if scope != TicketScope::Session && !self.upstream.has_transactions() => {
                Err(format!(
                    "{} has no {} tickets: give --upstream postgres or mariadb",
                    self.upstream.name(),
                    scope.name()
                ))
            }
            _ if !self.gateway.has_rules && !self.upstream.has_transactions() => Err(format!(
                "{} needs guard rules: give --upstream postgres or mariadb",
                self.upstream.name()
            )),
            _ => Ok(()),
        }
    }

    #[must_use]
    pub fn summary(&self, workload: Workload) -> RouteSummary {
        let given = self.table.as_ref().map(|it| it.gateway.address());
        let passed = given.map(str::to_owned).or_else(|| self.gateway.name());
        let passed = passed.filter(|_| workload == Workload::FencedWrites);
        RouteSummary {
            upstream: self.upstream.name().to_owned(),
            ticket_scope: self.manner.scope,
            pipelined: self.manner.pipelined,
            gateway: passed,
        }
    }
}

impl fmt::Display for RouteSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {} scope", self.upstream, self.ticket_scope.name())?;
        if self.pipelined {
            write!(f, ", pipelined")?;
        }
        match &self.gateway {
            Some(program) => write!(f, ", through {program}"),
            None => Ok(()),
        }
    }
}
