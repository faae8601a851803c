//! `lockd check-config`: checks and explains a configuration file, without applying it.

mod issuer;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use lockd_client::protocol::rights::{LockRights, Rights};
use lockd_client::protocol::roles::Role;
use lockd_client::{Cells, ClientConfig};
use lockd_runtime::files::{self, Kind};
use lockd_runtime::machine::quoted;
use lockd_server::node::config::NodeConfig;
use lockd_server::node::subject::Subject;
use lockd_server::node::{self, ServeError, tls};
use paxos::store::StoreError;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate};

use super::client::warn;
use super::exit::Failure;
use super::output::{self, Table};

const USABLE: &str = "and can be used";

/// Explains the effect of a `client.toml` or `node.toml`, and reports its errors
///
/// The files that it names are read as well. Nothing is connected to, started or changed.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The configuration file to check
    file: PathBuf,
    /// The nodes' `ca.pem`, to verify a client's certificate if the client's `ca.pem` differs
    #[arg(long, value_name = "FILE")]
    nodes_ca: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let path = &args.file;
    let unreadable = |error| Failure::usage(format!("cannot read {}: {error}", path.display()));
    let text = files::read(path).map_err(unreadable)?;
    let table = match Kind::of(&text) {
        Some(Kind::Node) => explain_node(path)?,
        Some(Kind::Gateway) => {
            let message = format!(
                "{} is a gateway's configuration: `gateway check --config {}` explains it",
                path.display(),
                quoted(path)
            );
            return Err(Failure::usage(message));
        }
        // Treat a file of unknown kind as a client's configuration, whose parser reports a file
        // that is not TOML.
        Some(Kind::Client) | None => explain_client(path, args.nodes_ca.as_deref())?,
    };
    output::print(&table.render())?;
    Ok(ExitCode::SUCCESS)
}

fn explain_client(path: &Path, nodes_ca: Option<&Path>) -> Result<Table, Failure> {
    let cells = Cells::load(path).map_err(Failure::usage)?;
    let config = cells.own();
    let chain = check_identity(path, config)?;
    let mut doubts = Vec::from_iter(issuer::check(path, config, &chain, nodes_ca)?);
    for other in cells.configs().iter().skip(1) {
        doubts.extend(issuer::check(
            path,
            other,
            &check_identity(path, other)?,
            None,
        )?);
    }
    let verdict = match doubts.is_empty() {
        true => USABLE,
        false => "but nodes may refuse its certificate",
    };
    doubts.into_iter().map(Some).for_each(warn);
    let mut table = head(path, Kind::Client, verdict);
    table.row(["cell".to_owned(), config.cell.to_string()]);
    table.row(["connects to".to_owned(), config.nodes.join(", ")]);
    explain_certificate(&mut table, &chain);
    let tickets = match config.ticket_keys.len() {
        0 => "cannot be verified: there are no `ticket_keys`".to_owned(),
        1 => "are verified by 1 key".to_owned(),
        keys => format!("are verified by {keys} keys"),
    };
    table.row(["tickets".to_owned(), tickets]);
    for (prefix, cell) in cells.map().prefixes() {
        let at = cells.configs().iter().find(|config| config.cell == cell);
        let nodes = at.map_or_else(String::new, |config| config.nodes.join(", "));
        table.row([
            format!("locks {prefix}.."),
            format!("cell {cell} at {nodes}"),
        ]);
    }
    Ok(table)
}

/// Returns the client's certificate chain, if it matches the key and has a client's role.
fn check_identity(
    path: &Path,
    config: &ClientConfig,
) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let chain = files::certificates(&config.certificate).map_err(Failure::usage)?;
    let key = files::private_key(&config.key).map_err(Failure::usage)?;
    let provider = lockd_server::crypto::ring_provider();
    CertifiedKey::from_der(chain.clone(), key, &provider).map_err(|error| {
        let message = format!(
            "{}: `certificate` and `key` for cell {} do not go together: {error}",
            path.display(),
            config.cell
        );
        Failure::usage(message)
    })?;
    if let Some(problem) = chain.first().and_then(unfit_for_clients) {
        return Err(Failure::usage(format!(
            "{}: `certificate` for cell {} {problem}: a client needs the usage clientAuth, and \
             exactly one DNS name NAME.client.lockd.internal or NAME.operator.lockd.internal \
             (docs/operate/credentials.md)",
            path.display(),
            config.cell
        )));
    }
    check_dates(path, &chain)?;
    Ok(chain)
}

/// Fails if the first certificate of the chain has expired, or is not valid yet.
fn check_dates(path: &Path, chain: &[CertificateDer<'_>]) -> Result<(), Failure> {
    let own = chain.first().map(|own| X509Certificate::from_der(own));
    let Some(Ok((_, own))) = own else {
        return Ok(());
    };
    let validity = own.validity();
    let problem = match validity.not_before > ASN1Time::now() {
        _ if validity.is_valid() => return Ok(()),
        true => format!(
            "is not valid before {}: check the clock",
            validity.not_before
        ),
        false => format!(
            "has expired, on {}: put a renewed one in its place (`lockd cert renew`, or your own \
             authority)",
            validity.not_after
        ),
    };
    let message = format!("{}: `certificate` {problem}", path.display());
    Err(Failure::usage(message))
}

/// Returns the reason why nodes would refuse this client certificate, regardless of its issuer.
fn unfit_for_clients(certificate: &CertificateDer<'_>) -> Option<&'static str> {
    match Subject::of(certificate).role {
        None => return Some("has no role in a cell"),
        Some(Role::Node(_)) => return Some("is a node's"),
        Some(Role::Client(_) | Role::Operator(_)) => {}
    }
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let usages = parsed.extended_key_usage().ok()??;
    (!usages.value.client_auth).then_some("is not for clients")
}

fn explain_node(path: &Path) -> Result<Table, Failure> {
    let config = NodeConfig::load(path).map_err(Failure::usage)?;
    node::check(&config).map_err(Failure::usage)?;
    tls::verify_own(&config).map_err(Failure::usage)?;
    super::console::of_node(path, &config)?;
    let chain = tls::certificates(&config.certificate).map_err(Failure::usage)?;
    check_dates(path, &chain)?;
    // A configuration may be checked before its volume is mounted, or by another user.
    let verdict = match node::check_data(&config) {
        Ok(()) => USABLE,
        Err(error @ (ServeError::Store(StoreError::Missing { .. }) | ServeError::Denied(_))) => {
            warn(Some(error.to_string()));
            "but its data could not be checked"
        }
        Err(error) => return Err(Failure::usage(error)),
    };
    let mut table = head(path, Kind::Node, verdict);
    table.row(["cell".to_owned(), config.cell().to_string()]);
    let address = config.address().map(|address| address.to_string());
    table.row(["serves at".to_owned(), address.unwrap_or_default()]);
    if let Some(listen) = config.listen {
        table.row(["listens at".to_owned(), listen.to_string()]);
    }
    let members = config.member.iter().map(|member| {
        let (id, address) = (member.id, &member.address);
        format!("node {id} at {address}")
    });
    let members: Vec<String> = members.collect();
    table.row(["members".to_owned(), members.join(", ")]);
    let data = match config.data.is_dir() {
        true => config.data.display().to_string(),
        false => format!("{}, which is not there", config.data.display()),
    };
    table.row(["keeps its data in".to_owned(), data]);
    let revoked = match &config.crl {
        Some(list) => format!("are listed in {}", list.display()),
        None => "are accepted, because there is no line `crl`".to_owned(),
    };
    table.row(["revoked certificates".to_owned(), revoked]);
    explain_certificate(&mut table, &chain);
    Ok(table)
}

fn head(path: &Path, kind: Kind, verdict: &str) -> Table {
    Table::new([&path.display().to_string(), &format!("{kind}, {verdict}")])
}

/// Adds rows for the identity, the rights and the expiry of the chain's first certificate.
fn explain_certificate(table: &mut Table, chain: &[CertificateDer<'_>]) {
    let Some(own) = chain.first() else { return };
    let Subject { role, rights, .. } = Subject::of(own);
    let speaks_for = match role {
        Some(Role::Node(id)) => format!("node {id}"),
        Some(Role::Client(name)) => format!("the client {name:?}"),
        Some(Role::Operator(name)) => {
            format!("the operator {name:?}, who may change members and break locks")
        }
        None => "no role in a cell".to_owned(),
    };
    table.row(["certificate of".to_owned(), speaks_for]);
    let Rights { take, read } = rights;
    for (what, rights) in [("may take", take), ("may look at", read)] {
        if let LockRights::Only(patterns) = rights {
            let patterns: Vec<String> = patterns.iter().map(ToString::to_string).collect();
            table.row([what.to_owned(), patterns.join(", ")]);
        }
    }
    if let Ok((_, parsed)) = X509Certificate::from_der(own) {
        let until = parsed.validity().not_after.to_string();
        table.row(["good until".to_owned(), until]);
    }
}
