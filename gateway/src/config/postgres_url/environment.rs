//! Completes an administrator's URL as libpq does: from the `PG..` variables and the password file.
//! A configuration file is never completed, so a server does not depend on its environment.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use lockd_runtime::files;

use super::{Parameters, PostgresUrl, require_supported};
use crate::config::server::variable;
use crate::config::{Endpoint, PostgresConfig, UpstreamTls};

/// The variables for the login and its protection, and their parameters. The gateway reads those
/// that it does not support too, in order to refuse them.
const VARIABLES: [(&str, &str); 14] = [
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGPASSFILE", "passfile"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGREQUIRESSL", "requiressl"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGREQUIREPEER", "requirepeer"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
];

/// The usual directories of the server's socket, which the password file calls `localhost`.
const SOCKET_DIRECTORIES: [&str; 3] = ["/run/postgresql", "/var/run/postgresql", "/tmp"];

impl PostgresUrl {
    /// Parses the URL of `--admin`, which may leave the server and database to the configuration.
    pub(crate) fn of_administrator(
        url: &str,
        config: &PostgresConfig,
    ) -> Result<PostgresUrl, String> {
        let mut parameters = with_variables(url)?;
        let (named, configured) = (PostgresUrl::of(&parameters)?.servers, config.endpoints());
        // A URL without a port means the configured one.
        let renamed = named.iter().flat_map(|named| {
            let ports = configured.iter().map(|it| it.port);
            ports.map(|port| Endpoint::new(&named.host, port))
        });
        let servers: Vec<_> = renamed.chain(configured.iter().cloned()).collect();
        add_password(&mut parameters, &servers, &config.database);
        PostgresUrl::of(&parameters)
    }

    /// Returns a connection string for `postgres.url` that logs in as `psql` does with this URL.
    pub(crate) fn completed(url: &str) -> Result<String, String> {
        let mut parameters = with_variables(url)?;
        let parsed = PostgresUrl::of(&parameters)?;
        match parsed.tls {
            None => parameters.set("sslmode", "prefer"),
            Some(tls) if tls >= UpstreamTls::VerifyCa && parsed.ca.is_none() => {
                return Err(PostgresUrl::NEEDS_AUTHORITIES.into());
            }
            Some(_) => {}
        }
        let database = parsed.login.get_dbname().unwrap_or_default();
        add_password(&mut parameters, &parsed.servers, database);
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

fn with_variables(url: &str) -> Result<Parameters, String> {
    let mut parameters = Parameters::parse(url)?;
    for (name, parameter) in VARIABLES {
        if let (None, Some(value)) = (parameters.get(parameter), variable(name)) {
            require_supported(parameter, &value, true)
                .map_err(|_| format!("the gateway does not support this {name}: unset it"))?;
            parameters.set(parameter, &value);
        }
    }
    // Authorities protect only a mode that cannot fall back to plain text.
    let (tls, root) = (super::tls_mode(&parameters)?, variable("PGSSLROOTCERT"));
    if tls >= Some(UpstreamTls::Require) || root.as_deref() == Some("system") {
        parameters.fill("sslrootcert", root.as_deref());
    }
    if tls != Some(UpstreamTls::Disable) {
        parameters.fill("sslcert", variable("PGSSLCERT").as_deref());
        parameters.fill("sslkey", variable("PGSSLKEY").as_deref());
    }
    Ok(parameters)
}

/// Takes a missing password from the password file: that of the first server with an entry.
fn add_password(parameters: &mut Parameters, servers: &[Endpoint], database: &str) {
    if parameters.get("password").is_some() {
        return;
    }
    let in_home = || std::env::home_dir().map(|home| home.join(".pgpass"));
    let file = parameters.get("passfile").map(PathBuf::from);
    let Some(text) = file.or_else(in_home).and_then(|file| read_private(&file)) else {
        return;
    };
    let own = variable("USER").unwrap_or_default();
    let user = parameters.get("user").unwrap_or(&own);
    let found = servers.iter().find_map(|server| {
        let is_usual = SOCKET_DIRECTORIES.contains(&server.host.as_str());
        let hosts = [Some(server.host.as_str()), is_usual.then_some("localhost")];
        let port = server.port.to_string();
        let mut hosts = hosts.into_iter().flatten();
        hosts.find_map(|host| password_in(&text, [host, &port, database, user]))
    });
    parameters.fill("password", found.as_deref());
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
fn password_in(text: &str, login: [&str; 4]) -> Option<String> {
    let mut lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.find_map(|mut rest| {
        for wanted in login {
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
