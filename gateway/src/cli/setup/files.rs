//! The files of `gateway setup`. An existing `gateway.toml` takes precedence over the flags.

use std::collections::BTreeSet;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use gateway_core::config::{Config, Policy, machine_role};
use gateway_core::net::tls::credentials;
use gateway_core::telemetry::findings::Finding;
use lockd_client::Cells;
use lockd_runtime::files;
use lockd_runtime::machine::{Account, CONFIG_DIR, GATEWAY_CLIENT_CONFIG, Machine, cannot, quoted};
use toml_edit::DocumentMut;

use super::database::Database;
use super::instance::{self, Instance};
use super::{FURTHER_DATABASE, SECOND_WAY, SetupArgs, document, unusable};
use crate::cli::report::print_findings;
use crate::cli::setup::destination::Destination;
use crate::cli::{Failure, admin_url};
use crate::kinds::KINDS;

/// The files as they will be.
pub(super) struct Files {
    /// The path of `gateway.toml`.
    pub(super) path: PathBuf,
    /// The configuration, in a form that works for the administrator before any file is written.
    pub(super) config: Config,
    pub(super) instance: Instance,
    /// The command that applies `--ca`, if existing files keep that flag from taking effect.
    pub(super) ca_command: Option<String>,
    /// The lines that the flags ask for, and that an existing `gateway.toml` lacks.
    unapplied: Vec<String>,
    text: String,
    needs_password: bool,
    authorities: Option<Vec<u8>>,
}

impl Files {
    /// Reads the existing files, and prepares the missing ones.
    pub(super) fn plan(machine: &Machine, args: &SetupArgs) -> Result<Files, Failure> {
        let directory = machine.path(CONFIG_DIR);
        let instance = args.name.clone().unwrap_or_default();
        let path = directory.join(&instance.config);
        let destination = Destination::parse(&args.admin, args.ca.as_deref())
            .map_err(|reason| unusable(format!("--admin: {reason}")))?;
        let existing = match files::read(&path) {
            Ok(text) => Some(text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(unusable(cannot("read", &path)(error))),
        };
        let role = machine_role::generate(node(&directory));
        let wanted = render(args, &instance, &destination, &role);
        let text = existing.clone().unwrap_or_else(|| wanted.clone());

        let mut draft = parse(&path, &text)?;
        let password = directory.join(&instance.password);
        let server = document::server_with(&mut draft, "password_file", &instance.password);
        let needs_password = server.is_some() && !password.exists();
        if needs_password && let Some(server) = server {
            server.remove("password_file");
        }
        let (mut authorities, mut ca_command) = (None, None);
        if let Some(source) = destination.private_ca() {
            let source = std::path::absolute(source).map_err(unusable)?;
            let (_, [pem]) = credentials::authorities(&source).map_err(unusable)?;
            let server = document::server_with(&mut draft, "ca", &instance.authorities);
            let is_named = server.is_some();
            let copy = directory.join(&instance.authorities);
            if files::read_bytes(&copy).map_or(!is_named, |kept| kept != pem) {
                ca_command = Some(format!(
                    "install -m 644 {} {}",
                    quoted(&source),
                    quoted(&copy)
                ));
            }
            authorities = is_named.then_some(pem);
            if let Some(ca) = server.and_then(|it| it.get_mut("ca")) {
                *ca = toml_edit::value(&*source.to_string_lossy());
            }
        }
        let mut files = Files {
            config: Config {
                file: Some(path.clone()),
                ..Config::parse(&path, &draft.to_string(), KINDS)?
            },
            path,
            instance,
            ca_command,
            unapplied: Vec::new(),
            text,
            needs_password,
            authorities,
        };
        if Database::new(&files.config, &args.admin)?.password() == Some("") {
            return Err(unusable(format!(
                "the gateway's password is empty: remove {}, and this command generates one",
                password.display()
            )));
        }
        match existing {
            Some(_) => files.unapplied = files.accept_existing(args, &destination, &wanted)?,
            None if args.check => {}
            None => require_identity(machine)?,
        }
        for neighbour in files.instance.neighbours(&directory) {
            files.require_own_addresses(&neighbour, existing.is_none())?;
            files.require_own_role(&neighbour, &args.admin)?;
        }
        if existing.is_none() {
            require_free_ports(args)?;
        }
        Ok(files)
    }

    /// Writes the missing files; `gateway.toml` last, because it names the others.
    pub(super) fn write(&self, machine: &Machine, owner: Account) -> io::Result<()> {
        if self.needs_password {
            // The fixed part satisfies the servers' plugins that check passwords.
            let password = format!("Gw-1{:032x}\n", rand::random::<u128>());
            let path = self.path.with_file_name(&self.instance.password);
            machine.write(&path, password.as_bytes(), owner, 0o600)?;
        }
        if let Some(pem) = &self.authorities {
            let path = self.path.with_file_name(&self.instance.authorities);
            machine.write(&path, pem, owner, 0o644)?;
        }
        machine.write(&self.path, self.text.as_bytes(), owner, 0o640)?;
        Ok(())
    }

    /// Fails unless this command can continue with the existing `gateway.toml`. Returns the lines
    /// of `wanted` that therefore have no effect.
    fn accept_existing(
        &self,
        args: &SetupArgs,
        destination: &Destination,
        wanted: &str,
    ) -> Result<Vec<String>, Failure> {
        let admin = args.admin.as_str();
        let (config, path) = (&self.config, self.path.display());
        // Other machines may share a role of the operator's, and need its present password.
        let has_own_role = machine_role::matches(Database::new(config, admin)?.role());
        let is_plain = config.upstream.fences_only_tickets() && config.policy == Policy::Require;
        if !has_own_role || !is_plain {
            return Err(unusable(format!(
                "{path} has a user, guard rules or a policy that this command did not write. \
                 Nothing was changed.\n{SECOND_WAY}"
            )));
        }
        let (wanted, own) = (parse(&self.path, wanted)?, parse(&self.path, &self.text)?);
        let mut missing = document::missing(wanted.as_item(), Some(own.as_item()));
        missing.retain(|(key, _)| match *key {
            "user" => false,
            "host" => !destination.has_servers_of(&config.upstream),
            "listen" => args.listen.is_some(),
            "metrics" => args.metrics.is_some(),
            _ => true,
        });
        let is_other_kind = wanted.contains_key("mysql") != own.contains_key("mysql");
        let refuse =
            |reason: &str| unusable(format!("{path} exists. {reason}\n{FURTHER_DATABASE}"));
        if missing.iter().any(|(key, _)| *key == "host") {
            admin_url::require_configured(Some(admin), &config.upstream)
                .map_err(|error| refuse(&error.to_string()))?;
        }
        if is_other_kind {
            return Err(refuse("It is for another kind of server than --admin"));
        }
        let listed = Database::new(config, admin)?.fenced_users();
        if let Some(user) = args.fenced_users.iter().find(|it| !listed.contains(it)) {
            let section = if own.contains_key("mysql") {
                "mysql"
            } else {
                "postgres"
            };
            return Err(unusable(format!(
                "{path} exists, and lets {user:?} log in without a lock. Nothing was changed.\n\
                 Put this line into its section [{section}], in place of any other \
                 `fenced_users`, and repeat this command:\n{}",
                fenced_users(listed.iter().chain(&args.fenced_users)).trim_end()
            )));
        }
        let lines = missing.into_iter().map(|(key, value)| line(key, value));
        Ok(lines.map(|it| it.trim_end().to_owned()).collect())
    }

    /// Refuses a new gateway that would take an address from another one. An existing file gets
    /// only a note, because its neighbour may be a backup copy.
    fn require_own_addresses(&self, neighbour: &Path, is_new: bool) -> Result<(), Failure> {
        let mut addresses = self.config.metrics.iter().chain([&self.config.listen]);
        let Some(address) = addresses.find(|it| instance::claims(neighbour, it)) else {
            return Ok(());
        };
        let what = format!(
            "{} also has the address {address}, so only one of the two gateways could run",
            neighbour.display()
        );
        if is_new {
            let remedy = "Choose other ports with --listen and --metrics";
            return Err(unusable(format!("{what}. Nothing was changed. {remedy}")));
        }
        let remedy = "change `listen` or `metrics` in one of the files";
        print_findings(&[Finding::note(what, Some(remedy.into()))]);
        Ok(())
    }

    /// Refuses a copied file with which the installation would change another gateway's password.
    fn require_own_role(&self, neighbour: &Path, admin: &str) -> Result<(), Failure> {
        let own = Database::new(&self.config, admin)?;
        if let Ok(config) = Config::load(neighbour, KINDS)
            && let Ok(other) = Database::new(&config, admin)
            && other.role() == own.role()
            && other.password() != own.password()
        {
            return Err(unusable(format!(
                "{} has the same user as {}, with another password, and would be locked out. \
                 Nothing was changed.\nRemove the copied file; `gateway setup --name` then writes \
                 one with a new user",
                neighbour.display(),
                self.path.display()
            )));
        }
        Ok(())
    }

    /// Returns the notes on the flags that have no effect.
    pub(super) fn notes(&self) -> Vec<Finding> {
        let mut notes = Vec::new();
        if !self.unapplied.is_empty() {
            let what = format!(
                "{} is kept, so these settings are NOT applied; for that, edit the file and \
                 restart the gateway",
                self.path.display()
            );
            notes.push(Finding::note(what, Some(self.unapplied.join("\n"))));
        }
        if self.ca_command.is_some() {
            let what = "the gateway's authorities are kept, so --ca is NOT applied; for that, copy \
                        the file, which a running gateway then reads by itself";
            notes.push(Finding::note(what, self.ca_command.clone()));
        }
        notes
    }
}

fn parse(path: &Path, text: &str) -> Result<DocumentMut, Failure> {
    text.parse().or_else(|_| {
        // The editor's error would quote the line, which may contain a password.
        Config::parse(path, text, KINDS)?;
        Err(unusable(format!("{} is not valid TOML", path.display())))
    })
}

fn render(args: &SetupArgs, instance: &Instance, destination: &Destination, role: &str) -> String {
    let copy = destination
        .private_ca()
        .map(|_| Path::new(&instance.authorities));
    [
        "# Written by `gateway setup`, which keeps your edits. Each gateway has its own user.\n",
        &line("listen", &args.listen().to_string()),
        &line("metrics", &args.metrics().to_string()),
        "\n",
        &destination.to_toml(copy.or(destination.ca.as_deref())),
        &line("user", role),
        &line("password_file", &instance.password),
        &fenced_users(&args.fenced_users),
        "\n[cell]\n",
        &line("client_config", "gateway/client.toml"),
    ]
    .concat()
}

/// Returns the line that lists each of these users once, or nothing without a user.
fn fenced_users<'a>(users: impl IntoIterator<Item = &'a String>) -> String {
    let users = BTreeSet::from_iter(users);
    if users.is_empty() {
        return String::new();
    }
    format!("fenced_users = {}\n", toml_edit::Array::from_iter(users))
}

fn line(key: &str, value: &str) -> String {
    format!("{key} = {}\n", toml::Value::from(value))
}

/// Returns the number of this machine's node, or 0 if it has none.
fn node(directory: &Path) -> u16 {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let numbers = entries.filter_map(|entry| {
        let name = entry.file_name();
        name.to_str()?.strip_prefix("node-")?.parse::<u16>().ok()
    });
    numbers.max().unwrap_or(0)
}

fn require_identity(machine: &Machine) -> Result<(), Failure> {
    let path = machine.path(GATEWAY_CLIENT_CONFIG);
    if !path.exists() {
        return Err(unusable(format!(
            "the gateway's identity {} is missing. Run `lockd setup` first, or copy the cell's \
             directory `gateway` there, for the account lockd",
            path.display()
        )));
    }
    Cells::load_own(path).map(drop).map_err(unusable)
}

/// Fails before an address that the gateway cannot use gets into a file that is never replaced.
fn require_free_ports(args: &SetupArgs) -> Result<(), Failure> {
    let mut listeners = Vec::new();
    for (flag, address) in [("--listen", args.listen()), ("--metrics", args.metrics())] {
        listeners.push(TcpListener::bind(address.to_string()).map_err(|error| {
            unusable(format!(
                "cannot listen on {address}: {error}. Stop the program that uses it, such as a \
                 `gateway dev`, or choose another address with {flag}"
            ))
        })?);
    }
    Ok(())
}
