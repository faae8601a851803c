//! `lockd client`: makes, lists, exports and revokes identities of further clients and operators.

mod node;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

use lockd_protocol::CellId;
use lockd_protocol::rights::{LockRights, Rights};
use lockd_protocol::roles::Role;
use lockd_runtime::logging::say;
use lockd_runtime::machine::quoted;
use lockd_server::provision::identities::{self};
use lockd_server::provision::init::InitError;
use lockd_server::provision::register::{Entry, Register};
use lockd_server::provision::revocations::Revocations;
use lockd_server::provision::trust::{Standing, Trust};
use lockd_server::provision::{cell_directory, succession};
use serde_json::{Value, json};

use super::audit;
use super::config::ConfigArgs;
use super::exit::Failure;
use super::output::{self, Table};

/// The number of digits of a certificate's serial number that the table shows.
const SERIAL_DIGITS: usize = 8;

/// Adds, lists, exports and revokes the identities of clients
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    Add(AddArgs),
    Ls(LsArgs),
    Export(ExportArgs),
    Revoke(RevokeArgs),
}

/// Makes a directory with the certificate, the key and the `client.toml` of a further client
#[derive(Debug, clap::Args)]
struct AddArgs {
    /// The directory that `lockd init` made, with the certificate authority's key in it
    dir: PathBuf,
    /// The client's name: lower-case letters, digits and hyphens
    name: String,
    /// A lock that the client may take, or `orders/%` for all with that prefix; may be repeated.
    /// Every lock if not given
    #[arg(long = "lock", value_name = "PATTERN")]
    locks: Vec<String>,
    /// A lock that the client may inspect with `ls`, `who` and `watch`, or a pattern like
    /// `orders/%`; may be repeated. Every lock if not given
    #[arg(long = "read", value_name = "PATTERN")]
    reads: Vec<String>,
    /// Make the client an operator, which may change members and break locks
    #[arg(long)]
    operator: bool,
}

/// Lists the certificates that the cell's certificate authority has issued
#[derive(Debug, clap::Args)]
struct LsArgs {
    /// The directory that `lockd init` made
    dir: PathBuf,
    /// Print the list as JSON
    #[arg(long)]
    json: bool,
}

/// Prints a client's whole identity as the value of the environment variable LOCKD_IDENTITY
///
/// The value contains the private key: keep it in a store for secrets.
#[derive(Debug, clap::Args)]
struct ExportArgs {
    /// The directory that `lockd init` made, if NAME is given; else the client's own directory
    #[arg(conflicts_with = "config")]
    dir: Option<PathBuf>,
    /// The name of the client whose identity is exported
    name: Option<String>,
    #[command(flatten)]
    config: ConfigArgs,
}

/// Revokes all certificates of a name, so that the nodes refuse them
#[derive(Debug, clap::Args)]
struct RevokeArgs {
    /// The directory that `lockd init` made, with the certificate authority's key in it
    dir: PathBuf,
    /// The name to revoke, as `lockd client ls` shows it. Its files are not needed
    name: String,
    /// Revoke the name even if the register of issued certificates does not list it
    #[arg(long)]
    unlisted: bool,
    /// Revoke a running node even if the cell has no quorum without it
    #[arg(long)]
    force: bool,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    match &args.command {
        Command::Add(args) => add(args),
        Command::Ls(args) => ls(args),
        Command::Export(args) => export(args),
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
    let added = identities::add_and_report(&args.dir, cell(&args.dir)?, &role, &rights);
    let (path, messages) = added.map_err(failure)?;
    messages.iter().for_each(say);
    audit::note(&args.dir);
    output::print(&format!(
        "use it:        lockd status --config {}\n",
        quoted(&path)
    ))?;
    Ok(ExitCode::SUCCESS)
}

fn ls(args: &LsArgs) -> Result<ExitCode, Failure> {
    let cell = cell(&args.dir)?;
    let revocations = Revocations::load(&args.dir, cell).map_err(failure)?;
    let trust = Trust::load(&args.dir, cell).map_err(failure)?;
    let mut register = Register::load_with_files(&args.dir, cell).map_err(failure)?;
    register
        .entries
        .sort_by(|one, other| one.name.cmp(&other.name));
    let mut standings = register
        .entries
        .iter()
        .map(|it| trust.standing(it, &revocations));
    if standings.any(|standing| standing == Standing::Revoked) {
        warn_of_nodes_without_list(&trust);
    }
    // Timestamps in RFC 3339 format can be compared as text.
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let state = |entry: &Entry| match trust.standing(entry, &revocations) {
        Standing::Revoked => "revoked",
        Standing::Untrusted => "untrusted",
        Standing::Accepted if entry.expires < now => "expired",
        Standing::Accepted => "valid",
    };
    if args.json {
        let entries = register.entries.iter().map(|entry| {
            let mut value = json!(entry);
            value["state"] = state(entry).into();
            value
        });
        output::print_json(&Value::Array(entries.collect()))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut table = Table::new([
        "NAME", "ROLE", "STATE", "ISSUED", "EXPIRES", "SERIAL", "LOCKS",
    ]);
    let date = |time: &str| time.split('T').next().unwrap_or(time).to_owned();
    for entry in &register.entries {
        table.row([
            entry.name.clone(),
            entry.role.clone(),
            state(entry).to_owned(),
            entry.issued.as_deref().map_or_else(|| "?".to_owned(), date),
            date(&entry.expires),
            entry.serial.chars().take(SERIAL_DIGITS).collect(),
            match &entry.locks {
                _ if entry.is_node() => "-".to_owned(),
                Some(patterns) => patterns.join(" "),
                None => "all".to_owned(),
            },
        ]);
    }
    let mut text = table.render();
    if trust.has_others {
        text.push_str(
            "certificates of your own authority are listed only while their files are here, and \
             only their issuer can revoke them\n",
        );
    } else if !register.complete {
        text.push_str(
            "the register of certificates was created after the cell, so older ones may be missing \
             here; `lockd client revoke` works for them too\n",
        );
    }
    output::print(&text)?;
    Ok(ExitCode::SUCCESS)
}

fn export(args: &ExportArgs) -> Result<ExitCode, Failure> {
    let config = match (&args.dir, &args.name) {
        (Some(dir), Some(name)) => ConfigArgs::of(dir.join(name).join(identities::CLIENT_FILE)),
        (Some(file), None) if file.is_file() => ConfigArgs::of(file.clone()),
        (Some(home), None) => ConfigArgs::of(home.join(identities::CLIENT_FILE)),
        (None, _) => args.config.clone(),
    };
    output::print(&format!("{}\n", config.load_cells()?.to_identity()))?;
    Ok(ExitCode::SUCCESS)
}

fn revoke(args: &RevokeArgs) -> Result<ExitCode, Failure> {
    let RevokeArgs {
        dir,
        name,
        unlisted,
        force,
    } = args;
    let cell = cell(dir)?;
    let warning = node::check(dir, cell, name, *force)?;
    let revoked = identities::revoke_name(dir, cell, name, *unlisted).map_err(failure)?;
    audit::note(dir);
    let mut text = match revoked.known {
        0 => format!(
            "revoked:       the name {name:?}, of which no certificate is known here: check the \
             spelling, and upgrade nodes whose revocation list `lockd status --wide` does not \
             show\n"
        ),
        known if revoked.has_other_authorities => format!(
            "revoked:       the certificates of {name:?} that lockd issued ({known} known)\n"
        ),
        known => format!("revoked:       all certificates of {name:?} ({known} known)\n"),
    };
    if revoked.has_other_authorities {
        text.push_str(
            "not revoked:   certificates of the other authorities in ca.pem; revoke them at their \
             issuer\n",
        );
    }
    for other in node::accepted_machine_identities(dir, cell, name)? {
        text.push_str(&format!(
            "still valid:   {other}; revoke it too if the node's machine is lost\n"
        ));
    }
    for place in revoked.written {
        text.push_str(&format!("written:       {}\n", place.display()));
    }
    text.push_str(
        "now:           put it beside `node.toml` of every node, and check with `lockd status \
         --wide` that all show the same new fingerprint under REVOKED\n",
    );
    output::print(&text)?;
    warn(warning);
    warn_of_nodes_without_list(&Trust::load(dir, cell).map_err(failure)?);
    match revoked.out_of_reach {
        true => Err(failure(InitError::OtherAuthority(name.clone()))),
        false => Ok(ExitCode::SUCCESS),
    }
}

fn warn_of_nodes_without_list(trust: &Trust) {
    for config in &trust.without_list {
        say(format_args!(
            "warning: {} has no line `crl`, so that node accepts revoked certificates: add `crl = \
             \"crl.pem\"` and restart it",
            config.display()
        ));
    }
}

/// Returns the id of the cell in `dir`. Fails if a restore has replaced that directory.
pub(super) fn cell(dir: &Path) -> Result<CellId, Failure> {
    let cell = cell_directory::cell_id(dir).map_err(failure)?;
    warn(succession::check(dir, cell).map_err(failure)?);
    Ok(cell)
}

/// Returns advice for when no node answers: check the file in `dir` that lists the nodes'
/// addresses.
pub(super) fn check_addresses(dir: &Path) -> String {
    let file = cell_directory::template(dir).unwrap_or_else(|_| dir.into());
    format!("check that `nodes` in {} is up to date", file.display())
}

pub(super) fn warn(warning: Option<String>) {
    if let Some(warning) = warning {
        say(format_args!("warning: {warning}"));
    }
}

pub(super) fn failure(error: InitError) -> Failure {
    match error {
        InitError::ClientName(_)
        | InitError::Taken(_)
        | InitError::NotIssued(_)
        | InitError::OtherAuthority(_)
        | InitError::Read { .. }
        | InitError::Unusable { .. } => Failure::usage(error),
        error => Failure::other(error),
    }
}
