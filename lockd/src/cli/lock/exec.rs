//! Executes the command of `lockd lock`. A second `lockd` asks the kernel to kill it when its
//! parent dies (a process can request this only for itself), then replaces itself with the command.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

use super::{doubts, signals};
use crate::cli::exit::{self, Failure};

/// The name of the hidden subcommand that executes the command of `lockd lock`.
pub(in crate::cli) const NAME: &str = "__child";

/// Executes a command so that it is killed when its parent process dies
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The id of the parent process, whose death kills the command
    #[arg(long)]
    parent: i32,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Replaces this process with the command. Returns only on failure.
pub(in crate::cli) fn run(args: &Args) -> Failure {
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return Failure::other(format!(
            "cannot arrange for the command to be killed if lockd dies: {error}"
        ));
    }
    // Check the parent's process id, because the parent may have died before the parent-death
    // signal was set.
    if getppid().map(Pid::as_raw_pid) != Some(args.parent) {
        return Failure::other("lockd died before it could start the command");
    }
    if let Err(error) = signals::unblock() {
        return Failure::other(format!(
            "the command was not started, because its signals cannot be unblocked: {error}; the \
             lock is released, so you can try again"
        ));
    }
    let Some((program, arguments)) = args.command.split_first() else {
        return Failure::usage("no command is given: write it after `--`");
    };
    let error = Command::new(program).args(arguments).exec();
    if error.kind() == ErrorKind::NotFound
        && let Some(fault) = doubts::of_script(program)
    {
        let message = format!("the script {} {fault}", program.display());
        return Failure::new(exit::NOT_FOUND, message);
    }
    let program = program.to_string_lossy();
    match error.kind() {
        ErrorKind::NotFound if arguments.is_empty() && is_shell_line(&program) => {
            let message = format!(
                "{program}: {error}; there is no shell here to split the command line: write `sh \
                 -c '...'`"
            );
            Failure::new(exit::NOT_FOUND, message)
        }
        ErrorKind::NotFound => Failure::new(exit::NOT_FOUND, format!("{program}: {error}")),
        _ => Failure::new(exit::NOT_EXECUTABLE, format!("{program}: {error}")),
    }
}

/// Whether a program's name looks like something that only a shell understands.
fn is_shell_line(program: &str) -> bool {
    program.contains(|c: char| c.is_whitespace() || "|&;<>$`*?~".contains(c))
}
