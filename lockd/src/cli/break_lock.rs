//! `lockd break`: takes a lock from its holder. For operators.

use std::process::ExitCode;

use lockd_client::{BreakError, Broken, Client};
use lockd_protocol::{LockName, Token};
use serde_json::json;

use super::config::ConfigArgs;
use super::exit::{self, Failure};
use super::{output, run_async};

/// Takes a lock from its holder; only with an operator's identity
///
/// After a broken run of `lockd once --attempts`, another machine starts the job again. To stop the
/// tick for good, first start `lockd lock NAME -- sleep 6m` elsewhere, and let it wait for the
/// lock. It is then the next holder, and outlasts the other machines' patience.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The name of the lock to break
    name: String,
    /// The reason for breaking the lock, for the holder and for the log
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Break only the grant with this token, as `lockd who` shows it. Without it the lock is taken
    /// from all its current holders, even if they acquired it after you looked
    #[arg(long, value_name = "N")]
    token: Option<u64>,
    /// Let the lock move at once to its next holder. Otherwise the holder is notified, and the lock
    /// moves when the holder has released it or its lease has ended. With --now the old holder may
    /// keep working for the rest of its lease, and only a fence protects the data
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    config: ConfigArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let (broken, is_run) = run_async(async {
        let client = args.config.client()?.description("lockd break");
        let client = client.connect().await?;
        let request = Break {
            name: &args.name,
            token: args.token.map(Token),
            reason: &args.reason,
            now: args.now,
        };
        let broken = request.send(&client).await;
        let is_run = match &broken {
            Ok(broken) if !args.json => has_ended_a_run(&client, &args.name, broken).await,
            _ => false,
        };
        client.close().await;
        broken.map(|broken| (broken, is_run))
    })?;
    let holders: Vec<_> = broken
        .holders
        .iter()
        .map(|(session, token)| {
            json!({ "session": session.to_string(), "token": token.to_string() })
        })
        .collect();
    if args.json {
        output::print_json(&json!({
            "lock": args.name,
            "holders": holders,
            "fence": broken.fence.to_string(),
            "moved": args.now,
        }))?;
    } else {
        let moves = match args.now {
            true => "the lock is free for its next holder",
            false => {
                "the lock moves to its next holder when this holder has released it, or its lease \
                 has ended"
            }
        };
        let name = &args.name;
        let mut text = String::new();
        for (session, token) in &broken.holders {
            text.push_str(&format!(
                "session {session} loses {name} (token {token}): {moves}\n"
            ));
        }
        let fence = broken.fence;
        text.push_str(&format!(
            "if your own storage compares tokens, make it refuse those below {fence}\n"
        ));
        if is_run {
            text.push_str(
                "this was a run of `lockd once`: if its --attempts are not used up, another \
                 machine makes another attempt; `lockd break --help` says how to stop a tick for \
                 good\n",
            );
        }
        output::print(&text)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns whether a broken grant belongs to a scheduled run. The lock is already broken, so a
/// failure to find that out is no error.
async fn has_ended_a_run(client: &Client, name: &str, broken: &Broken) -> bool {
    let Ok(name) = LockName::new(name) else {
        return false;
    };
    let job = client.job(&name).await.ok().flatten();
    let mut runs = job.into_iter().flat_map(|job| job.runs);
    runs.any(|run| broken.holders.iter().any(|(_, token)| *token == run.token))
}

/// A request to break a lock, from the command line or the console.
pub(super) struct Break<'a> {
    pub(super) name: &'a str,
    /// The grant to break; all grants if `None`.
    pub(super) token: Option<Token>,
    pub(super) reason: &'a str,
    pub(super) now: bool,
}

impl Break<'_> {
    pub(super) async fn send(&self, client: &Client) -> Result<Broken, Failure> {
        let Break {
            name,
            token,
            reason,
            now,
        } = *self;
        let broken = match token {
            Some(token) => client.break_grant(name, token, reason, now).await,
            None => client.break_lock(name, reason, now).await,
        };
        broken.map_err(|error| match (error, token) {
            (BreakError::NothingToBreak, Some(token)) => Failure::new(
                exit::NOT_HELD,
                format!("nobody holds {name:?} with token {token}: nothing was broken"),
            ),
            (BreakError::NothingToBreak, None) => {
                Failure::new(exit::NOT_HELD, format!("nobody holds {name:?}"))
            }
            (error, _) => error.into(),
        })
    }
}
