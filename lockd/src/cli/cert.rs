//! `lockd cert`: renews certificates.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lockd_protocol::roles::Role;
use lockd_server::provision::renewal::renew;

use super::client::{cell, failure};
use super::exit::Failure;
use super::{audit, output};

/// The last second of the year 9999, as Unix time. No certificate can have a later date (RFC 5280,
/// 4.1.2.5).
const LAST_DATE: Duration = Duration::from_secs(253_402_300_799);

/// Renews certificates of nodes, clients and gateways
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    Renew(RenewArgs),
}

/// Replaces certificates with new ones for the same keys, names and rights
///
/// Nodes, gateways and agents notice the new file within seconds, without a restart.
#[derive(Debug, clap::Args)]
struct RenewArgs {
    /// The directory that `lockd init` made, with the certificate authority's key in it
    dir: PathBuf,
    /// The certificates to renew, such as copies of those that nodes have; else all that are in the
    /// directory
    #[arg(value_name = "CERT.PEM")]
    certificates: Vec<PathBuf>,
    /// How long the renewed certificates are valid, such as 90d; else they never expire
    #[arg(long, value_name = "TIME", value_parser = lockd_runtime::durations::parse)]
    valid_for: Option<Duration>,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let Command::Renew(args) = &args.command;
    if args.valid_for.is_some_and(|span| span.as_secs() == 0) {
        return Err(Failure::usage(
            "--valid-for: the certificates would expire at once; give a time such as 90d",
        ));
    }
    let until = args.valid_for.map(|span| {
        let until = SystemTime::now().checked_add(span);
        let until = until.filter(|until| *until <= UNIX_EPOCH + LAST_DATE);
        until.ok_or_else(|| {
            Failure::usage(
                "--valid-for: a certificate cannot name a date after the year 9999; without \
                 --valid-for it does not expire",
            )
        })
    });
    let until = until.transpose()?;
    let renewed = renew(&args.dir, cell(&args.dir)?, &args.certificates, until);
    let renewed = renewed.map_err(failure)?;
    audit::note(&args.dir);
    let mut text = String::new();
    for renewed in renewed {
        let whose = match renewed.role {
            Role::Node(id) => format!("node {id}"),
            Role::Client(name) => format!("client {name}"),
            Role::Operator(name) => format!("operator {name}"),
        };
        text.push_str(&format!(
            "renewed:       {} ({whose})\n",
            renewed.path.display()
        ));
    }
    let end = match until.zip(args.valid_for) {
        Some((until, span)) => {
            let until = humantime::format_rfc3339_seconds(until);
            format!("{until}, in {}", in_words(span))
        }
        None => "never".to_owned(),
    };
    text.push_str(&format!("they expire:   {end}\n"));
    text.push_str(
        "now:           copy each certificate over the old one on its machine; servers reload it \
         by themselves\n",
    );
    output::print(&text)?;
    Ok(ExitCode::SUCCESS)
}

/// Rounds a time down, and spells its unit out, so that nobody takes minutes for months.
fn in_words(span: Duration) -> String {
    let units = [(86_400, "days"), (3600, "hours"), (60, "minutes")];
    let unit = units
        .into_iter()
        .find(|(seconds, _)| span.as_secs() >= 2 * seconds);
    match (span.as_secs(), unit) {
        (total, Some((seconds, name))) => format!("{} {name}", total / seconds),
        (1, None) => "1 second".to_owned(),
        (total, None) => format!("{total} seconds"),
    }
}
