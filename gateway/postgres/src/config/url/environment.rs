//! Completes an administrator's URL as libpq does: from the `PG..` variables and the password file.
//! A configuration file is never completed, so a server does not depend on its environment.
//!
//! A variable that demands a protection which the gateway lacks is refused. It is ignored where
//! libpq would not guarantee that protection either, as with `PGSSLCRL` when nothing is verified.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use gateway_core::config::server::variable;
use gateway_core::config::{Endpoint, Sources, UpstreamTls};
use lockd_runtime::files;

use super::{Parameters, PostgresUrl, require_supported};
use crate::config::PostgresConfig;

/// The variables that apply to every connection, and their parameters.
const VARIABLES: [(&str, &str); 6] = [
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGPASSFILE", "passfile"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGGSSENCMODE", "gssencmode"),
];

/// The parameters that have no effect on a Unix socket.
const TLS_PARAMETERS: [&str; 6] = [
    "ssl",
    "requiressl",
    "sslnegotiation",
    "sslrootcert",
    "sslcert",
    "sslkey",
];

/// The usual directories of the server's socket, which the password file calls `localhost`.
const SOCKET_DIRECTORIES: [&str; 3] = ["/run/postgresql", "/var/run/postgresql", "/tmp"];

impl PostgresUrl {
    /// Parses the URL of `--admin`, which may leave the server and database to the configuration.
    pub(crate) fn of_administrator(
        url: &str,
        config: &PostgresConfig,
    ) -> Result<(PostgresUrl, Sources), String> {
        let parameters = Parameters::parse(url)?;
        let (mut completion, named) = Completion::of(parameters, Some(config))?;
        let configured = config.endpoints();
        // A URL without a port means the configured one.
        let renamed = named.servers.iter().flat_map(|named| {
            let ports = configured.iter().map(|it| it.port);
            ports.map(|port| Endpoint::new(&named.host, port))
        });
        let servers: Vec<_> = renamed.chain(configured.iter().cloned()).collect();
        completion.add_password(&servers, &config.database);
        Ok((PostgresUrl::of(&completion.parameters)?, completion.sources))
    }

    /// Returns a connection string for `postgres.url` that logs in as `psql` does with this URL.
    pub fn completed(url: &str) -> Result<String, String> {
        let (mut completion, parsed) = Completion::of(Parameters::parse(url)?, None)?;
        let (tls, sources) = (parsed.tls, &completion.sources);
        if tls >= Some(UpstreamTls::VerifyCa) && parsed.ca.is_none() {
            return Err(format!("{}{sources}", PostgresUrl::NEEDS_AUTHORITIES));
        }
        let is_direct = completion.parameters.get("sslnegotiation") == Some("direct");
        if is_direct && tls < Some(UpstreamTls::Require) {
            return Err(format!("{}{sources}", PostgresUrl::DIRECT_NEEDS_TLS));
        }
        let database = parsed.driver_config.get_dbname().unwrap_or_default();
        completion.add_password(&parsed.servers, database);
        let mut parameters = completion.parameters;
        parameters.fill("sslmode", tls.is_none().then_some("prefer"));
        parameters.set("passfile", "");
        // A configuration's paths are relative to its file, and these to the working directory.
        for name in ["sslrootcert", "sslcert", "sslkey"] {
            if let Some(path) = parameters.get(name).filter(|it| *it != "system") {
                let path = std::path::absolute(path).map_err(|error| format!("{name}: {error}"))?;
                parameters.set(name, &path.to_string_lossy());
            }
        }
        Ok(parameters.to_keywords())
    }
}

/// A URL's parameters with those from the environment.
struct Completion {
    parameters: Parameters,
    sources: Sources,
}

impl Completion {
    /// Adds the variables, and parses the result. The login goes to the servers of `config`, if
    /// there is one, with at least its TLS mode.
    fn of(
        parameters: Parameters,
        config: Option<&PostgresConfig>,
    ) -> Result<(Completion, PostgresUrl), String> {
        let sources = Sources::default();
        let mut this = Completion {
            parameters,
            sources,
        };
        let added = this.add_variables(config);
        match added.and_then(|()| PostgresUrl::of(&this.parameters)) {
            Ok(parsed) => Ok((this, parsed)),
            Err(reason) => Err(format!("{reason}{}", this.sources)),
        }
    }

    fn add_variables(&mut self, config: Option<&PostgresConfig>) -> Result<(), String> {
        for (name, parameter) in VARIABLES {
            self.take(name, parameter)?;
        }
        let hosts: Vec<_> = match config {
            Some(config) => config.endpoints().into_iter().map(|it| it.host).collect(),
            None => self.parameters.list("host").map(str::to_owned).collect(),
        };
        let sockets = hosts.iter().filter(|host| host.starts_with('/')).count();
        if sockets > 0 {
            self.take("PGREQUIREPEER", "requirepeer")?;
        }
        if sockets > 0 && sockets == hosts.len() {
            for parameter in TLS_PARAMETERS {
                self.parameters.set(parameter, "");
            }
            self.parameters.set("sslmode", "disable");
            return self.add_certificate(false, false);
        }
        let configured = config.map_or(UpstreamTls::Disable, |config| config.tls);
        let tls = self.add_tls_mode(configured)?;
        if tls >= UpstreamTls::Require {
            self.take("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version")?;
        }
        // With authorities from any of its sources, libpq verifies the server under `require` too.
        let in_home = std::env::home_dir().map(|home| home.join(".postgresql/root.crt"));
        let has_root = variable("PGSSLROOTCERT").is_some() || in_home.is_some_and(|it| it.exists());
        if tls >= UpstreamTls::VerifyCa || (tls == UpstreamTls::Require && has_root) {
            self.take("PGSSLCRL", "sslcrl")?;
            self.take("PGSSLCRLDIR", "sslcrldir")?;
        }
        let has_identity = config.is_some_and(|config| config.identity.is_some());
        self.add_certificate(tls != UpstreamTls::Disable, has_identity)
    }

    /// Adds the variables that select the TLS mode, and returns the mode of the login.
    fn add_tls_mode(&mut self, configured: UpstreamTls) -> Result<UpstreamTls, String> {
        let effective = |asked: Option<_>| configured.max(asked.unwrap_or(UpstreamTls::Prefer));
        self.take("PGSSLMODE", "sslmode")?;
        self.take("PGREQUIRESSL", "requiressl")?;
        let asked = super::tls_mode(&self.parameters)?;
        if effective(asked) == UpstreamTls::Disable {
            return Ok(UpstreamTls::Disable);
        }
        self.take("PGSSLNEGOTIATION", "sslnegotiation")?;
        // Authorities protect only a mode that cannot fall back to plain text.
        let is_system = variable("PGSSLROOTCERT").is_some_and(|root| root == "system");
        if asked >= Some(UpstreamTls::Require) || is_system {
            self.take("PGSSLROOTCERT", "sslrootcert")?;
        }
        Ok(effective(super::verification(&self.parameters)?.0))
    }

    /// Adds the client certificate. `has_identity` says whether the configuration has its own.
    fn add_certificate(&mut self, has_tls: bool, has_identity: bool) -> Result<(), String> {
        let own = |parameter| self.parameters.get(parameter).map(str::to_owned);
        let mode = own("sslcertmode").or_else(|| variable("PGSSLCERTMODE"));
        if mode.as_deref() == Some("disable") {
            return match has_tls && (has_identity || own("sslcert").is_some()) {
                true => self.take("PGSSLCERTMODE", "sslcertmode"),
                false => Ok(()),
            };
        }
        // As in libpq, the login goes on without a certificate whose file does not exist.
        let exists = |file: &String| Path::new(file).try_exists().unwrap_or(true);
        let certificate = own("sslcert").or_else(|| variable("PGSSLCERT").filter(exists));
        let key = own("sslkey").or_else(|| variable("PGSSLKEY"));
        let is_disabled = super::tls_mode(&self.parameters)? == Some(UpstreamTls::Disable);
        if !is_disabled && certificate.is_some() && key.is_some() {
            self.take("PGSSLCERT", "sslcert")?;
            self.take("PGSSLKEY", "sslkey")?;
        }
        self.take("PGSSLCERTMODE", "sslcertmode")
    }

    /// Sets a parameter from its variable, unless the URL has it.
    fn take(&mut self, name: &str, parameter: &str) -> Result<(), String> {
        if let (None, Some(value)) = (self.parameters.get(parameter), variable(name)) {
            require_supported(parameter, &value, true)
                .map_err(|_| format!("the gateway cannot do what {name} demands: unset it"))?;
            self.parameters.set(parameter, &value);
            self.sources.add(name);
        }
        Ok(())
    }

    /// Takes a missing password from the password file: that of the first server with an entry.
    fn add_password(&mut self, servers: &[Endpoint], database: &str) {
        if self.parameters.get("password").is_some() {
            return;
        }
        let in_home = || std::env::home_dir().map(|home| home.join(".pgpass"));
        let file = self.parameters.get("passfile").map(PathBuf::from);
        let Some(file) = file.or_else(in_home) else {
            return;
        };
        let text = read_private(&file).unwrap_or_default();
        let own = variable("USER").unwrap_or_default();
        let user = self.parameters.get("user").unwrap_or(&own);
        let found = servers.iter().find_map(|server| {
            let is_usual = SOCKET_DIRECTORIES.contains(&server.host.as_str());
            let hosts = [Some(server.host.as_str()), is_usual.then_some("localhost")];
            let port = server.port.to_string();
            let mut hosts = hosts.into_iter().flatten();
            hosts.find_map(|host| password_in(&text, [host, &port, database, user]))
        });
        if let Some(password) = found {
            self.parameters.set("password", &password);
            self.sources
                .add(format!("the password in {}", file.display()));
        }
    }
}

/// Reads a password file, unless libpq would ignore it.
fn read_private(file: &Path) -> Option<String> {
    let metadata = file.metadata().ok()?;
    let problem = if !metadata.is_file() {
        "it is not a plain file".to_owned()
    } else if metadata.permissions().mode() & 0o077 != 0 {
        "other users have access to it; run `chmod 600` on it".to_owned()
    } else {
        match files::read_bytes(file) {
            Ok(bytes) => return Some(String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) => error.to_string(),
        }
    };
    tracing::warn!("ignoring the password file {}: {problem}", file.display());
    None
}

/// Returns the password of the first line that matches this host, port, database and user.
fn password_in(text: &str, credentials: [&str; 4]) -> Option<String> {
    let mut lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.find_map(|mut rest| {
        for wanted in credentials {
            let (value, after) = first_field(rest);
            if value != wanted && !rest.starts_with("*:") {
                return None;
            }
            rest = after?;
        }
        Some(first_field(rest).0)
    })
}

/// Returns a line's first field without its escapes, and the text behind its colon.
fn first_field(line: &str) -> (String, Option<&str>) {
    let (mut characters, mut value) = (line.chars(), String::new());
    loop {
        match characters.next() {
            None => return (value, None),
            Some(':') => return (value, Some(characters.as_str())),
            Some('\\') => value.push(characters.next().unwrap_or('\\')),
            Some(character) => value.push(character),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_of_a_password_file_counts() {
        let text = "#db:5432:shop:boss:commented\ndb:5432:shop:boss\ndb:5433:*:*:other port\n\
                    \\*:*:*:*:star\n\\:\\:1:*:*:boss:a\\:b\\\\c:ignored\r\n\
                    db:*:shop:boss:first\n*:*:*:boss:second";
        let found = |host, user| password_in(text, [host, "5432", "shop", user]);
        assert_eq!(found("db", "boss").as_deref(), Some("first"));
        assert_eq!(found("other", "boss").as_deref(), Some("second"));
        assert_eq!(found("::1", "boss").as_deref(), Some("a:b\\c"));
        assert_eq!(found("db", "app"), None);
    }
}
