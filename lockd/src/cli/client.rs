//! `lockd client`: makes and revokes identities of further clients and operators.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use lockd_client::Cells;
use lockd_protocol::CellId;
use lockd_protocol::rights::{LockRights, Rights};
use lockd_protocol::roles::Role;

use super::exit::Failure;
use super::{audit, output};
use crate::identities;
use crate::init::InitError;

/// Makes identities for further clients, and takes them back
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    Add(AddArgs),
    Revoke(RevokeArgs),
}

/// Makes a directory with the certificate, the key and the `client.toml` of a further client
#[derive(Debug, clap::Args)]
struct AddArgs {
    /// The directory that `lockd init` made, with the authority's key in it
    dir: PathBuf,
    /// The client's name: lower-case letters, digits and hyphens
    name: String,
    /// A lock that it may take, or `orders/%` for all whose names begin so; may be repeated. Every
    /// lock if not given
    #[arg(long = "lock", value_name = "PATTERN")]
    locks: Vec<String>,
    /// A lock that it may look at with `ls`, `who` and `watch`, or `orders/%`; may be repeated.
    /// Every lock if not given
    #[arg(long = "read", value_name = "PATTERN")]
    reads: Vec<String>,
    /// It may change members and break locks
    #[arg(long)]
    operator: bool,
}

/// Revokes a certificate, so that the nodes refuse it
#[derive(Debug, clap::Args)]
struct RevokeArgs {
    /// The directory that `lockd init` made, with the authority's key in it
    dir: PathBuf,
    /// Whose: the name of the directory there that has its `cert.pem`
    name: String,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    match &args.command {
        Command::Add(args) => add(args),
        Command::Revoke(args) => revoke(args),
    }
}

fn add(args: &AddArgs) -> Result<ExitCode, Failure> {
    let role = match args.operator {
        true => Role::Operator(args.name.clone()),
        false => Role::Client(args.name.clone()),
    };
    let parse = |flag: &str, patterns: &[String]| {
        let rights = LockRights::parse(patterns);
        rights.map_err(|error| Failure::usage(format!("{flag}: {error}")))
    };
    let rights = Rights {
        take: parse("--lock", &args.locks)?,
        read: parse("--read", &args.reads)?,
    };
    let added = identities::add(&args.dir, cell(&args.dir)?, &role, &rights);
    let path = added.map_err(failure)?;
    audit::note(&args.dir);
    output::print(&format!(
        "use it:        lockd status --config {}\n",
        path.display()
    ))?;
    Ok(ExitCode::SUCCESS)
}

fn revoke(args: &RevokeArgs) -> Result<ExitCode, Failure> {
    let revoked = identities::revoke(&args.dir, cell(&args.dir)?, &args.name);
    let places = revoked.map_err(failure)?;
    audit::note(&args.dir);
    let mut text = String::new();
    for place in places {
        text.push_str(&format!("written:       {}\n", place.display()));
    }
    text.push_str(
        "now:           put it beside `node.toml` of every node, and send each node a SIGHUP\n",
    );
    output::print(&text)?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn cell(dir: &Path) -> Result<CellId, Failure> {
    let operator = Cells::load_own(dir.join("operator/client.toml"));
    Ok(operator.map_err(Failure::usage)?.cell)
}

pub(super) fn failure(error: InitError) -> Failure {
    match error {
        InitError::ClientName(_)
        | InitError::Taken(_)
        | InitError::Read { .. }
        | InitError::Unusable { .. } => Failure::usage(error),
        error => Failure::other(error),
    }
}
