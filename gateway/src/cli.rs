//! The `gateway` command: flags, exit codes, and one file per longer subcommand.

// These macros panic on a closed pipe: use `output`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub(crate) mod admin_url;
mod check;
mod dev;
mod drain;
#[cfg(target_os = "linux")]
mod drill;
mod fences;
mod foreign_marks;
mod install;
mod manual;
mod output;
mod refusals;
mod report;
mod rights;
mod running;
mod setup;
mod uninstall;
mod verify;
mod version;

use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use gateway_core::config::{Config, ConfigError, LockService};
use gateway_core::net::tasks::Runtime;
use gateway_core::net::upstream::{CallError, InstallError};
use gateway_core::process::{self, ServeError};
use gateway_postgres::config::Parameters;
use lockd_client::Cells;
use lockd_runtime::logging::{self, LogFormat, Traced};
use lockd_runtime::manual::grouped;

use crate::kinds::KINDS;

/// Exit code: the database lacks something that the operator can fix.
const CHECK_FAILED: u8 = 1;
/// Exit code: the flags are wrong, or the configuration cannot be used.
const CONFIG: u8 = 2;
/// Exit code: the server behind the gateway, or the lock service, is unreachable or refused a
/// request; or an address to listen on is not assigned yet.
const UNREACHABLE: u8 = 3;

/// The log filter, unless `RUST_LOG` is set.
const LOGGED: &str = "info,tokio_postgres=warn";

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the fence has problems, which `check` lists; `drain` ended with clients still connected;
     or `drill` or `verify` could not show that the job is fenced;
     or `install` or `setup` changed nothing, because the database is not prepared;
     or `setup` found that the running gateway needs a restart or cannot read its files
  2  wrong flags, or a configuration that cannot be used
  3  the server behind the gateway cannot be reached, or refused a request;
     or an address to listen on is not assigned to this machine yet";

/// The headings of `--help`, each with its subcommands.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Try a job", &["dev", "drill"]),
    ("Set up", &["setup", "verify", "install", "uninstall"]),
    ("Operate a gateway", &["serve", "drain", "settle"]),
    ("Inspect a fence", &["check", "fences", "refusals"]),
    ("Shell and manual", &["completions", "man"]),
];

/// A proxy that makes a database refuse the writes of clients that have lost their lock.
#[derive(Parser)]
#[command(name = "gateway", version, after_help = EXIT_CODES)]
#[command(long_version = version::LONG.as_str())]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serves clients. Prints `listening on ADDR` when it is ready.
    Serve {
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Runs a gateway for experiments.
    ///
    /// It serves an embedded store, your PostgreSQL, MariaDB or MySQL, or your HTTP server.
    Dev(dev::DevArgs),
    /// Tests whether your job's writes are refused once it has lost its lock.
    ///
    /// Pauses your job until it has lost its lock, and reports whether its late write is refused.
    /// Then runs it again, and lists each write that has no ticket. Run it in the directory of
    /// `gateway dev --background`.
    #[cfg(target_os = "linux")]
    Drill(drill::DrillArgs),
    /// Sets up a gateway for this machine's jobs, after `lockd setup`.
    ///
    /// Writes its configuration, installs and checks the fence in PostgreSQL, MariaDB or MySQL,
    /// starts or reloads the unit, and asks the running gateway whether it works.
    Setup(setup::SetupArgs),
    /// Installs the fence and the guard rules in the server.
    Install {
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Print the commands instead of running them (they contain passwords).
        #[arg(long)]
        print: bool,
        /// Install as this administrator: postgres://user@host/database, mysql://user@host or
        /// redis://user@host. Host, port and database may be left out, and must not differ from
        /// those of the configuration. The password comes from the URL (user:password@), or from
        /// PGPASSWORD, PGPASSFILE, ~/.pgpass, ~/.my.cnf, MYSQL_PWD or REDISCLI_AUTH.
        #[arg(long, value_name = "URL", conflicts_with = "print")]
        admin: Option<String>,
        #[command(flatten)]
        prepared: install::Prepared,
        /// Install in Redis although the server cannot save its users. Save them yourself
        /// afterwards, or a restart of the server undoes the fence.
        #[arg(long)]
        users_unsaved: bool,
    },
    /// Removes everything that `install` has put into the server.
    ///
    /// Writes then need no ticket.
    Uninstall {
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Print the commands instead of running them.
        #[arg(long)]
        print: bool,
        /// Uninstall as this administrator, given as a URL as with `install`.
        #[arg(long, value_name = "URL", conflicts_with = "print")]
        admin: Option<String>,
    },
    /// Checks the server's fence, and prints each problem with its remedy.
    Check {
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Checks that a job's URL is fenced.
    ///
    /// Logs in under a scratch lock, lets a successor log in,
    /// and sees the old connection fail. Changes no data. Run it with the job's account.
    Verify(verify::VerifyArgs),
    /// Lets newer holders write to an HTTP server after a write got no final answer.
    ///
    /// First make sure that the server can no longer apply that write.
    Settle {
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Settle only this lock's writes. By default, settles those of all locks, and any that an
        /// earlier gateway may have sent.
        #[arg(long, value_name = "NAME")]
        lock: Option<String>,
    },
    /// Takes the running gateway out of service.
    ///
    /// Its `/readyz` fails, and after 5 s it refuses new
    /// clients. The command exits when the last client has gone.
    Drain {
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Wait at most this long; the exit code is 1 if clients are left.
        #[arg(long, value_name = "TIME", value_parser = lockd_runtime::durations::parse)]
        timeout: Option<Duration>,
    },
    /// Lists the highest token admitted for each lock, and the clients that use it.
    Fences {
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// Print only the highest token of all locks, for `lockd init --tokens-above`.
        #[arg(long, conflicts_with = "json")]
        highest: bool,
    },
    /// Lists refusals by client and resource.
    ///
    /// The list includes the writes that `policy = "observe"` only recorded.
    Refusals {
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Prints a script that completes this command line in a shell.
    Completions {
        /// The shell to print the completion script for.
        #[arg(value_enum, value_name = "SHELL")]
        shell: clap_complete::Shell,
    },
    /// Prints the manual page, or writes those of all subcommands to a directory.
    Man {
        /// The directory for the manual pages, such as /usr/local/share/man/man1.
        #[arg(value_name = "DIR")]
        dir: Option<PathBuf>,
    },
}

/// An exit code and an error message, which is empty if the command has printed its own.
struct Failure {
    code: u8,
    message: String,
}

/// Runs the command to completion. `args` starts with the program's name.
pub fn run(args: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> ExitCode {
    let matches = grouped(Cli::command(), &GROUPS).try_get_matches_from(args);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => {
            let code = u8::try_from(error.exit_code()).unwrap_or(CONFIG);
            // If printing the usage error fails, there is nowhere to report that.
            let _ = lockd_runtime::usage::without_passwords(error).print();
            return ExitCode::from(code);
        }
    };
    if !matches!(cli.command, Command::Serve { .. }) {
        logging::start(LogFormat::Text, LOGGED, None);
    }
    let advice = cli.command.url().and_then(Parameters::encoding_advice);
    let code = match cli.command.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { code, message }) => {
            if !message.is_empty() {
                logging::say_as("gateway", message);
            }
            if let Some(advice) = advice {
                let line = format!("if the URL's @ belongs to a parameter, {advice}");
                logging::say_as("gateway", line);
            }
            ExitCode::from(code)
        }
    };
    logging::finish();
    code
}

impl Command {
    /// Returns the value of the flag that may have a PostgreSQL server's URL.
    fn url(&self) -> Option<&str> {
        match self {
            Command::Install { admin, .. } | Command::Uninstall { admin, .. } => admin.as_deref(),
            Command::Setup(args) => Some(&args.admin),
            Command::Dev(args) => args.postgres.as_deref(),
            _ => None,
        }
    }

    fn run(self) -> Result<(), Failure> {
        match self {
            Command::Serve { config } => {
                let config = Config::load(&config, KINDS)?;
                logging::start(config.log_format, LOGGED, traced(&config));
                Ok(process::serve(&config)?)
            }
            Command::Dev(args) => args.run(),
            #[cfg(target_os = "linux")]
            Command::Drill(args) => args.run(),
            Command::Setup(args) => args.run(),
            Command::Install {
                config,
                print,
                admin,
                prepared,
                users_unsaved,
            } => install::run(&config, print, admin.as_deref(), prepared, users_unsaved),
            Command::Uninstall {
                config,
                print,
                admin,
            } => uninstall::run(&config, print, admin.as_deref()),
            Command::Check { config } => check::run(&config),
            Command::Verify(args) => args.run(),
            Command::Drain { config, timeout } => drain::run(&config, timeout),
            Command::Settle { config, lock } => report::settle(&config, lock),
            Command::Fences {
                config,
                highest: true,
                ..
            } => fences::highest(&config),
            Command::Fences { config, json, .. } => fences::run(&config, json),
            Command::Refusals { config, json } => refusals::run(&config, json),
            Command::Completions { shell } => manual::completions(shell),
            Command::Man { dir } => manual::man(dir.as_deref()),
        }
    }
}

/// Builds the error for an upstream with nothing to install: the embedded store has its fence built
/// in, and an HTTP server gets none.
fn nothing_to_install(file: &Path) -> Failure {
    Failure {
        code: CONFIG,
        message: format!(
            "{}: nothing has to be installed or checked: the embedded store has its fence built \
             in, and an HTTP server gets none",
            file.display()
        ),
    }
}

fn runtime() -> Result<Runtime, Failure> {
    Ok(Runtime::new().map_err(ServeError::Machine)?)
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Failure {
        Failure {
            code: CONFIG,
            message: error.to_string(),
        }
    }
}

impl From<ServeError> for Failure {
    fn from(error: ServeError) -> Failure {
        let code = match &error {
            ServeError::Unguarded(_) => CHECK_FAILED,
            // The address may appear later in the boot, and the units never restart after `CONFIG`.
            ServeError::Listen { source, .. } if source.kind() == ErrorKind::AddrNotAvailable => {
                UNREACHABLE
            }
            ServeError::Upstream(error) => call_code(error),
            // The remedy may lie at the server, such as a renewed certificate.
            ServeError::Unverified(_) => UNREACHABLE,
            _ => CONFIG,
        };
        Failure {
            code,
            message: error.to_string(),
        }
    }
}

impl From<InstallError> for Failure {
    fn from(error: InstallError) -> Failure {
        let code = match &error {
            InstallError::Call(error) => call_code(error),
            InstallError::Authentication { error, .. } => call_code(error),
            InstallError::Missing(_) | InstallError::Denied { .. } => CHECK_FAILED,
            InstallError::Url(_)
            | InstallError::OtherDatabase { .. }
            | InstallError::NoAdministrator { .. } => CONFIG,
        };
        Failure {
            code,
            message: error.to_string(),
        }
    }
}

fn call_code(error: &CallError) -> u8 {
    match error {
        CallError::NotInstalled { .. } => CHECK_FAILED,
        CallError::Tls(_) => CONFIG,
        _ => UNREACHABLE,
    }
}

/// The default listen address of `dev`.
const DEV_LISTEN: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 6543);

/// Returns the tracing settings if a lockd cell grants the locks. An unreadable client
/// configuration is reported later, when it is needed.
fn traced(config: &Config) -> Option<Traced> {
    let LockService::Lockd(client) = &config.locks else {
        return None;
    };
    Some(Traced {
        service: "lockd-gateway",
        cell: Cells::load_own(client).ok()?.cell,
    })
}

#[cfg(test)]
mod tests {
    use lockd_testbed::manual::all_blocks;

    use super::*;

    const GUIDES: [&str; 7] = [
        include_str!("../../docs/gateway/README.md"),
        include_str!("../../docs/gateway/postgresql.md"),
        include_str!("../../docs/gateway/mariadb.md"),
        include_str!("../../docs/gateway/redis.md"),
        include_str!("../../docs/gateway/http.md"),
        include_str!("../../docs/gateway/etcd.md"),
        include_str!("../../docs/gateway/zookeeper.md"),
    ];

    #[test]
    fn every_command_in_the_manual_parses() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
        let commands = lockd_testbed::manual::commands(&docs, "gateway");
        assert!(commands.len() >= 10, "{commands:?}");
        for command in commands {
            if let Err(error) = Cli::try_parse_from(&command) {
                panic!("{}: {error}", command.join(" "));
            }
        }
    }

    #[test]
    fn the_configurations_of_the_guides_can_be_used() {
        let whole = GUIDES.iter().flat_map(|guide| all_blocks(guide, "toml"));
        let whole: Vec<_> = whole.filter(|text| text.contains("[cell]")).collect();
        assert_eq!(
            whole.len(),
            5,
            "one for each kind of server, and one for PgBouncer"
        );
        for text in whole {
            Config::parse(Path::new("gateway.toml"), text, KINDS).unwrap();
            // The section for etcd or ZooKeeper replaces `[cell]`, which comes last.
            let (others, _) = text.split_once("[cell]").unwrap();
            for guide in &GUIDES[5..] {
                let example = all_blocks(guide, "toml")[0];
                Config::parse(Path::new("gateway.toml"), example, KINDS).unwrap();
                let locks = &example[example.find("[locks]").unwrap()..];
                Config::parse(
                    Path::new("gateway.toml"),
                    &format!("{others}{locks}"),
                    KINDS,
                )
                .unwrap();
            }
        }
    }

    #[test]
    fn help_has_exactly_one_line_for_each_subcommand() {
        let mut command = grouped(Cli::command(), &GROUPS).term_width(100);
        let help = command.render_long_help().to_string();
        for listed in Cli::command().get_subcommands() {
            let line = format!(
                "  {:<12}  {}",
                listed.get_name(),
                listed.get_about().unwrap()
            );
            assert_eq!(help.lines().filter(|it| *it == line).count(), 1, "{line}");
            assert!(line.len() <= 100, "{line}");
        }
    }

    #[test]
    fn the_flags_are_consistent() {
        Cli::command().debug_assert();
    }
}
