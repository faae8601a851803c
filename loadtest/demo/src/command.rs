//! Runs the demo, and the hidden subcommands with which `demo` and `loadtest` start themselves as
//! child processes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use gateway_core::config::{Config, Kinds};
use gateway_core::process::{ServeError, serve};
use lockd_harness::keeper::{self, Kept, Timeouts};
use lockd_harness::program::{INTERRUPTED, exit_code, in_runtime, interrupted, this_program};
use lockd_harness::terminal::print_line;
use lockd_server::node;
use lockd_testbed::process;

use crate::stage::{Record, Stage};
use crate::story::application::{self, ActorArgs};
use crate::story::{self, DemoError};

/// The hidden subcommands, each of which runs a child process of the demo or of a measurement.
#[derive(clap::Subcommand)]
pub enum Role {
    /// Runs one node of a cell.
    #[command(name = "__node", hide = true)]
    Node {
        /// The node's configuration file, `node.toml`.
        #[arg(long)]
        config: PathBuf,
    },
    /// Runs a gateway.
    #[command(name = "__gateway", hide = true)]
    Gateway {
        /// The gateway's configuration file, `gateway.toml`.
        #[arg(long)]
        config: PathBuf,
    },
    /// Starts and supervises private third-party servers, such as a database or etcd.
    #[command(name = "__keep", hide = true)]
    Keep {
        /// The kind of servers to run.
        what: Kept,
        /// The number of clients that the servers must accept.
        #[arg(long)]
        clients: u64,
        /// The timeouts after which the nodes of a cluster consider each other failed.
        #[arg(long, value_enum)]
        timeouts: Timeouts,
    },
    /// Runs one of the demo's lock clients.
    #[command(name = "__actor", hide = true)]
    Actor(ActorArgs),
}

impl Role {
    /// Runs this hidden subcommand until its work is done or the parent process ends.
    /// `kinds` are the gateway's upstreams, and `node_exit_code` chooses the exit code of a node
    /// that has failed.
    pub fn play<R: Record>(
        self,
        kinds: Kinds,
        node_exit_code: fn(&node::ServeError) -> u8,
    ) -> Result<ExitCode, String> {
        match self {
            Role::Node { config } => Ok(serve_node(&config, node_exit_code)),
            Role::Gateway { config } => {
                begin_to_serve();
                let config = Config::load(&config, kinds).map_err(ServeError::from);
                let served = config.and_then(|config| serve(&config));
                let served = served.map(|()| ExitCode::SUCCESS);
                served.map_err(|error| error.to_string())
            }
            Role::Actor(arguments) => {
                process::die_with_parent();
                in_runtime(application::run::<R>(&arguments)).map(|()| ExitCode::SUCCESS)
            }
            Role::Keep {
                what,
                clients,
                timeouts,
            } => in_runtime(keeper::keep(what, clients, timeouts)).map(|()| ExitCode::SUCCESS),
        }
    }
}

/// Runs a node until it is asked to stop or its parent exits.
fn serve_node(config: &Path, node_exit_code: fn(&node::ServeError) -> u8) -> ExitCode {
    begin_to_serve();
    match node::serve(config, |_| ()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lockd: {error}");
            ExitCode::from(node_exit_code(&error))
        }
    }
}

/// Makes this server process exit when its parent does, and sends its log to standard error.
fn begin_to_serve() {
    process::lifeline();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into()),
        )
        .init();
}

/// Runs the demo and prints its result, as a timeline or as one JSON document.
pub fn show_demo<S: Stage>(choice: &S::Choice, as_json: bool) -> Result<ExitCode, String> {
    in_runtime(tell_story::<S>(choice, as_json))
}

async fn tell_story<S: Stage>(choice: &S::Choice, as_json: bool) -> Result<ExitCode, String> {
    let outcome = match story::run::<S>(choice, as_json, &this_program()?, interrupted()?).await {
        Ok(outcome) => outcome,
        Err(DemoError::Interrupted) => return Ok(ExitCode::from(INTERRUPTED)),
        Err(error) => return Err(error.to_string()),
    };
    if as_json {
        let json = serde_json::to_string_pretty(&outcome).map_err(|error| error.to_string())?;
        print_line(&json);
    } else {
        print_line(&format!("\n{}", outcome.verdict()));
    }
    Ok(exit_code(outcome.passed))
}
