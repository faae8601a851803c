//! Runs the command under a granted lock. `lockd lock` and `lockd once` share this code.

use std::ffi::OsString;
use std::time::{Duration, SystemTime};

use lockd_client::protocol::LockName;
use lockd_client::protocol::client::runs::{LoginUse, RunResult};
use lockd_client::{Client, ClientBuilder, GuardState, LockGuard, LostReason, Mode};
use lockd_runtime::durations;
use lockd_runtime::logging::{self, Traced};

use super::ancestors::Ancestors;
use super::expiry::Expiry;
use super::job::Job;
use super::keeper::HowEnded;
use super::logins::Logins;
use super::signals::Signals;
use super::supervise::{Lease, OnLost, Outcome, Terms, supervise};
use super::{End, held};
use crate::cli::config::ConfigArgs;
use crate::cli::exit::{self, Failure};
use crate::cli::labels::{self, Label};
use crate::limits::{AT_MOST_GRACE, RECEIPT_TIMEOUT};

/// The command, and the flags for running it.
#[derive(Debug, clap::Args)]
pub(super) struct CommandArgs {
    /// End the command if it runs for longer than this, such as 2h: by SIGTERM, and by SIGKILL
    /// after the grace period. Ends only local processes, not remote work behind ssh or docker
    #[arg(long, value_name = "TIME", value_parser = durations::parse)]
    at_most: Option<Duration>,
    /// Fence the command's database connections: put the locks in front of the user name in this
    /// environment variable, which has a connection string for the gateway or only the user name;
    /// may be repeated
    #[arg(long = "login", value_name = "VARIABLE")]
    pub(super) logins: Vec<String>,
    /// Exit with 0, and not with 114, if the command succeeds without using its login, because it
    /// does not always connect
    #[arg(long, requires = "logins")]
    login_optional: bool,
    /// The action to take on the command when the lock is being lost
    #[arg(long, value_enum, value_name = "WHAT", default_value_t = OnLost::Term)]
    on_lost: OnLost,
    /// How long the command gets between SIGTERM and SIGKILL; by default the rest of the lease when
    /// the lock is being lost, and 10s after --at-most
    #[arg(long, value_name = "TIME", value_parser = durations::parse)]
    grace: Option<Duration>,
    /// A label of the session, for `lockd sessions` and `lockd who`; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = labels::parse)]
    labels: Vec<Label>,
    #[command(flatten)]
    pub(super) config: ConfigArgs,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
}

impl CommandArgs {
    pub(super) fn has_login(&self) -> bool {
        !self.logins.is_empty()
    }

    /// Reads the variables of `--login`; see [`Logins::read`].
    pub(super) fn logins(
        &self,
        locks: &[LockName],
        mode: Mode,
        any: bool,
    ) -> Result<Logins, Failure> {
        let logins = Logins::read(&self.logins, locks, mode, any)?;
        logins.check_unexpanded(&self.command)?;
        logins.warn_of_misplaced_flag(&self.command);
        Ok(logins)
    }

    /// Checks the flags that decide when the command has to end.
    pub(super) fn terms(&self, ttl: Duration) -> Result<Terms, Failure> {
        if self.at_most == Some(Duration::ZERO) {
            return Err(Failure::usage(
                "--at-most 0 would end the command at once: give a time, or leave the flag out",
            ));
        }
        Ok(Terms {
            lease: Lease::new(ttl, self.on_lost, self.grace)?,
            on_lost: self.on_lost,
            at_most: self.at_most,
            at_most_grace: self.grace.unwrap_or(AT_MOST_GRACE),
            background: None,
            is_scheduled: false,
        })
    }

    /// Returns a client builder for this subcommand of `lockd`. Needs a runtime.
    pub(super) fn client(&self, subcommand: &str) -> Result<ClientBuilder, Failure> {
        let cells = self.config.load_cells()?;
        self.config.warn_of_other_cell(&cells);
        logging::start_traces(Traced {
            service: "lockd-lock",
            cell: cells.own().cell,
        });
        let program = printable(self.command.first().cloned().unwrap_or_default(), 50);
        let (pid, host) = (std::process::id(), host());
        let client = Client::builder().cells(cells);
        let client = client.on_short_ttl(|error| logging::say(format_args!("warning: {error}")));
        let client = client.description(format!("lockd {subcommand}: {program}[{pid}] on {host}"));
        let add = |client: ClientBuilder, (key, value): &Label| client.label(key, value);
        Ok(self.labels.iter().fold(client, add))
    }
}

/// A command whose flags were checked before its locks are acquired.
pub(super) struct Prepared<'a> {
    pub(super) args: &'a CommandArgs,
    pub(super) logins: Logins,
    pub(super) terms: Terms,
    pub(super) ancestors: Ancestors,
    /// Whether the lock must outlive a killed `lockd`, as for work behind `ssh` or `docker run`.
    pub(super) has_explicit_ttl: bool,
}

/// The end of a command, for its record and for this process's own exit.
pub(super) struct Finished {
    pub(super) at: SystemTime,
    pub(super) result: RunResult,
    pub(super) login: LoginUse,
    pub(super) end: Result<End, Failure>,
}

impl Prepared<'_> {
    /// Runs the command to its end, with these further variables. An unused login is a failure.
    pub(super) async fn run(
        &self,
        guard: &LockGuard,
        variables: Vec<(&str, Option<String>)>,
        client: &Client,
        signals: &mut Signals,
    ) -> Finished {
        let supervised = async {
            let ancestors = vec![self.ancestors.variable_with(guard, self.terms)];
            let variables = [variables, ancestors, self.logins.fenced(guard)?].concat();
            let variables = variables
                .into_iter()
                .map(|(name, it)| (name, it.map(OsString::from)));
            let variables = Vec::from_iter(variables.chain(self.args.config.variables()?));
            let mut job = Job::start(self.args.command.clone(), &variables)?;
            if !self.has_explicit_ttl && self.terms.on_lost != OnLost::Ignore {
                job.expire_if_killed(Expiry::new(&self.args.config, client, guard));
            }
            supervise(&mut job, guard, self.terms, signals).await
        };
        let (result, mut end) = match supervised.await {
            Ok(outcome) => self.conclude(outcome, guard, client),
            Err(failure) => (RunResult::Failed(failure.code), Err(failure)),
        };
        let at = SystemTime::now();
        let login = self.login_use(guard, result).await;
        match (result, login) {
            (RunResult::Succeeded, LoginUse::Unused) => end = Err(self.logins.unused(&held(guard))),
            (_, LoginUse::Used | LoginUse::NotGiven) => {}
            (RunResult::Failed(_), _) => self.logins.explain_password_file(guard),
            _ => {}
        }
        Finished {
            at,
            result,
            login,
            end,
        }
    }

    fn conclude(
        &self,
        outcome: Outcome,
        guard: &LockGuard,
        client: &Client,
    ) -> (RunResult, Result<End, Failure>) {
        let held = held(guard);
        match outcome {
            Outcome::Ended { how, typed } => {
                let result = match how {
                    HowEnded::Exited(0) => RunResult::Succeeded,
                    HowEnded::Exited(code) => RunResult::Failed(code),
                    HowEnded::Killed(by) => RunResult::Signalled(by.try_into().unwrap_or(u8::MAX)),
                };
                let typed = typed.filter(|typed| how == HowEnded::Killed(typed.as_raw()));
                (result, Ok(typed.map_or(End::Code(how.code()), End::Signal)))
            }
            Outcome::TimedOut { left } => {
                let limit = humantime::format_duration(self.args.at_most.unwrap_or_default());
                let ended = match left {
                    None => "its local processes were ended".to_owned(),
                    Some(left) => format!(
                        "it was ended, but these local processes still run: {left}; end them if \
                         they are workers"
                    ),
                };
                let message = format!(
                    "{held} timed out: the command ran for longer than --at-most {limit}, so \
                     {ended}; remote work, as behind ssh or docker, may continue"
                );
                let failure = Failure::new(exit::TIMED_OUT, message);
                (RunResult::TimedOut, Err(failure))
            }
            Outcome::Lost(why) => {
                let why = match guard.state() {
                    GuardState::Lost {
                        reason: LostReason::Broken { .. } | LostReason::SessionEnded(_),
                    } => why,
                    // The command is stopped before the lease ends, so the guard may lack a reason.
                    _ => client.certificate_refusal().unwrap_or(why),
                };
                let failure = Failure::new(exit::LOST, format!("{held} was lost: {why}"));
                (RunResult::Lost, Err(failure))
            }
        }
    }

    async fn login_use(&self, guard: &LockGuard, result: RunResult) -> LoginUse {
        if !self.args.has_login() {
            return LoginUse::NotGiven;
        }
        if result == RunResult::Lost {
            return LoginUse::Unknown;
        }
        match tokio::time::timeout(RECEIPT_TIMEOUT, guard.login_use()).await {
            Ok(LoginUse::Unused) if self.args.login_optional => LoginUse::Excused,
            receipt => receipt.unwrap_or(LoginUse::Unknown),
        }
    }
}

/// Returns this machine's name.
pub(super) fn host() -> String {
    lockd_runtime::os::host_name()
}

/// Returns at most `bytes_max` bytes of the text, without control characters.
fn printable(text: OsString, bytes_max: usize) -> String {
    let mut text = text.to_string_lossy().replace(char::is_control, "");
    while text.len() > bytes_max {
        text.pop();
    }
    text
}
