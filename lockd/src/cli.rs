//! The `lockd` command line: one file per subcommand, one definition of every flag.
//!
//! * `exit`: exit codes, and errors as one line on stderr.
//! * `config`: finding `client.toml`, and connecting with it. `check_config` explains such a file.
//! * `output`: tables and JSON. `reading`: where a listing comes from. `labels`: of sessions.
//! * `survey`: asks every node, for `status`, `key` and `break`.
//! * `audit`: records the commands that use a cell's keys.
//! * `help`: the grouped list of subcommands in `--help`, and the text of `--version`.
//! * `usage_error`: explains a mistake in the flags, with its fix.
//! * `lock`: runs a command under a lock, also for `once`.
//! * `agent`: locks over HTTP, for programs in languages other than Rust.
//! * `console`: shows the cell in a browser.
//! * `completions`, `man`: generated from the definition of the flags.

#![cfg_attr(
    not(target_os = "linux"),
    allow(dead_code, reason = "some shared parts serve only `lockd lock`")
)]

mod agent;
mod audit;
mod backup;
mod break_lock;
mod cert;
mod check_config;
mod client;
mod completions;
mod config;
mod console;
mod dev;
mod end_pause;
mod exit;
mod help;
mod init;
mod key;
mod labels;
#[cfg(target_os = "linux")]
mod lock;
#[cfg(not(target_os = "linux"))]
mod lock_unsupported;
mod ls;
mod man;
mod member;
mod output;
mod reading;
mod restore;
mod runs;
mod serve;
mod sessions;
mod setup;
mod status;
mod survey;
mod usage_error;
mod watch;
mod who;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use exit::Failure;
#[cfg(not(target_os = "linux"))]
use lock_unsupported as lock;
pub use serve::exit_code;

/// A distributed lock service whose grants carry fencing tokens.
#[derive(Debug, Parser)]
#[command(name = "lockd", version, after_help = exit::HELP, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Init(init::Args),
    Setup(setup::Args),
    Serve(serve::Args),
    Dev(dev::Args),
    Lock(lock::Args),
    Once(lock::once::Args),
    Agent(agent::Args),
    Status(status::Args),
    Member(member::Args),
    Backup(backup::Args),
    Restore(restore::Args),
    EndPause(end_pause::Args),
    Client(client::Args),
    Cert(cert::Args),
    Key(key::Args),
    Ls(ls::Args),
    Who(who::Args),
    Runs(runs::Args),
    Watch(watch::Args),
    Sessions(sessions::Args),
    Break(break_lock::Args),
    Console(console::Args),
    CheckConfig(check_config::Args),
    Completions(completions::Args),
    Man(man::Args),
    #[cfg(target_os = "linux")]
    #[command(flatten)]
    Internal(Internal),
}

// The subcommands with which `lock` and `once` start their own processes. clap would show a doc
// comment in the program's help.
#[cfg(target_os = "linux")]
#[derive(Debug, Parser)]
enum Internal {
    #[command(name = lock::keeper::NAME, hide = true)]
    Keeper(lock::keeper::Args),
    #[command(name = lock::exec::NAME, hide = true)]
    Exec(lock::exec::Args),
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // Every job starts this program twice more, and defining all subcommands is a large part of
    // such a start.
    #[cfg(target_os = "linux")]
    if let Some(word) = std::env::args_os().nth(1)
        && word.to_str().is_some_and(Internal::has_subcommand)
        && let Ok(internal) = Internal::try_parse()
    {
        return run(Command::Internal(internal));
    }
    let matches = help::complete(Cli::command()).try_get_matches();
    match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => run(cli.command),
        Err(error) if usage_error::is_mistake(&error) => {
            let error = lockd_runtime::usage::without_passwords(error);
            let words: Vec<OsString> = std::env::args_os().skip(1).collect();
            Failure::usage(usage_error::explain(&error, &words)).report()
        }
        Err(error) => error.exit(),
    }
}

fn run(command: Command) -> ExitCode {
    let result = match command {
        Command::Init(args) => init::run(&args),
        Command::Setup(args) => setup::run(&args),
        Command::Serve(args) => serve::run(&args),
        Command::Dev(args) => dev::run(args),
        Command::Lock(args) => lock::run(&args),
        Command::Once(args) => lock::once::run(&args),
        Command::Agent(args) => agent::run(&args),
        Command::Status(args) => status::run(&args),
        Command::Member(args) => member::run(args),
        Command::Backup(args) => backup::run(&args),
        Command::Restore(args) => restore::run(&args),
        Command::EndPause(args) => end_pause::run(&args),
        Command::Client(args) => client::run(&args),
        Command::Cert(args) => cert::run(&args),
        Command::Key(args) => key::run(&args),
        Command::Ls(args) => ls::run(&args),
        Command::Who(args) => who::run(&args),
        Command::Runs(args) => runs::run(&args),
        Command::Watch(args) => watch::run(&args),
        Command::Sessions(args) => sessions::run(&args),
        Command::Break(args) => break_lock::run(&args),
        Command::Console(args) => console::run(&args),
        Command::CheckConfig(args) => check_config::run(&args),
        Command::Completions(args) => completions::run(&args),
        Command::Man(args) => man::run(&args),
        #[cfg(target_os = "linux")]
        Command::Internal(Internal::Keeper(args)) => lock::keeper::run(&args),
        #[cfg(target_os = "linux")]
        Command::Internal(Internal::Exec(args)) => Err(lock::exec::run(&args)),
    };
    let code = result.unwrap_or_else(Failure::report);
    lockd_runtime::logging::finish();
    code
}

/// Runs an async subcommand on a new single-threaded runtime.
fn run_async<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::other(format!("cannot start the async runtime: {error}")))?;
    let result = runtime.block_on(work);
    // Shut the runtime down without waiting, because a DNS lookup may still be running, and can
    // take long.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_of_the_flags_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_exit_code_is_in_the_help_and_the_docs() {
        let help = Cli::command().render_long_help().to_string();
        let page = include_str!("../../docs/reference/cli.md");
        for code in exit::ALL {
            assert!(help.contains(&format!(" {code} ")), "{code} in:\n{help}");
            assert!(
                page.contains(&format!("| {code} |")),
                "{code} in docs/reference/cli.md"
            );
        }
    }

    #[test]
    fn subcommands_and_lock_flags_are_documented() {
        let page = include_str!("../../docs/reference/cli.md");
        let cli = Cli::command();
        for command in cli
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
        {
            let name = command.get_name();
            assert!(
                page.contains(&format!("| `{name}")),
                "{name} in docs/reference/cli.md"
            );
        }
        let both = ["lock", "once"].map(|name| cli.find_subcommand(name).expect("it exists"));
        let flags = both.into_iter().flat_map(clap::Command::get_arguments);
        for flag in flags.filter_map(clap::Arg::get_long) {
            assert!(
                page.contains(&format!("`--{flag}")),
                "--{flag} in docs/reference/cli.md"
            );
        }
    }

    #[test]
    fn every_command_of_the_documentation_is_understood() {
        let docs = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
        let commands = lockd_testbed::manual::commands(&docs, "lockd");
        assert!(commands.len() >= 10, "{commands:?}");
        for command in commands {
            if let Err(error) = Cli::try_parse_from(&command) {
                panic!("{}: {error}", command.join(" "));
            }
        }
    }

    #[test]
    fn a_bad_duration_is_a_usage_error_that_names_the_flag() {
        let error = Cli::try_parse_from(["lockd", "lock", "a", "--wait", "5q", "--", "true"]);
        let error = error.expect_err("5q is not a duration");
        assert_eq!(error.exit_code(), i32::from(exit::USAGE));
        assert!(error.to_string().contains("--wait"));
    }

    #[test]
    fn a_command_keeps_its_own_flags() {
        let cli = Cli::try_parse_from(["lockd", "lock", "a", "--try", "--", "ls", "--try", "-l"]);
        let Command::Lock(args) = cli.expect("allowed").command else {
            panic!("another subcommand");
        };
        assert_eq!(args.command(), ["ls", "--try", "-l"]);
    }
}
