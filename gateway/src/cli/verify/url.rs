//! Reads the job's connection string: a URL with any driver's scheme, libpq's keywords, a DSN of
//! Go's MySQL driver, or `PGUSER`. No error quotes the string, which may contain a password.

use lockd_protocol::login::PREFIX;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::config::{Endpoint, Parameters, variable};

const FORM: &str = "cannot tell the server and the user from this value. For this check, set the \
                    variable to postgres://USER:PASSWORD@HOST:PORT/DATABASE or the same with \
                    mysql://, with special characters percent-encoded";

/// The parameters with which MySQL's drivers use a Unix socket in place of the host.
const SOCKETS: [&str; 4] = ["socket", "unix_socket", "socketPath", "localSocket"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Postgres,
    Mysql,
}

pub(super) struct JobUrl {
    pub(super) dialect: Dialect,
    /// The hosts from which a driver chooses; never empty.
    pub(super) hosts: Vec<Endpoint>,
    pub(super) user: String,
    parameters: Parameters,
}

impl JobUrl {
    /// Parses the value of the variable `name`.
    pub(super) fn parse(name: &str, value: &str) -> Result<JobUrl, &'static str> {
        let (dialect, text) = in_libpq_syntax(name, value).ok_or(FORM)?;
        let parameters = Parameters::parse(&text).or(Err(FORM))?;
        let user = parameters.get("user").ok_or(FORM)?.to_owned();
        if user.starts_with(PREFIX) {
            return Err("the user has a lock already: run this check without `lockd lock`");
        }
        Ok(JobUrl {
            dialect,
            hosts: hosts(dialect, &parameters).ok_or(FORM)?,
            user,
            parameters,
        })
    }

    /// Returns a parameter under the first of these spellings that the URL has.
    pub(super) fn get(&self, spellings: &[&str]) -> Option<&str> {
        spellings.iter().find_map(|name| self.parameters.get(name))
    }
}

/// Rewrites a connection string so that [`Parameters`] can split it.
fn in_libpq_syntax(name: &str, value: &str) -> Option<(Dialect, String)> {
    if name == "PGUSER" {
        return Some((Dialect::Postgres, format!("postgres://{}@", encoded(value))));
    }
    if let Some((credentials, rest)) = value.rsplit_once("@tcp(") {
        let credentials = credentials.strip_prefix("mysql://").unwrap_or(credentials);
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let (user, password) = (encoded(user), encoded(password));
        let (host, rest) = rest.split_once(')')?;
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        // Go's driver uses no TLS unless the query overrides that.
        let url = format!("postgres://{user}:{password}@{host}{path}?tls=false&{query}");
        return Some((Dialect::Mysql, url));
    }
    let url = value.split_once("://");
    let Some((scheme, rest)) = url.filter(|(scheme, _)| !scheme.contains('=')) else {
        let is_dotnet = value.split_whitespace().next()?.contains(';');
        return (!is_dotnet).then(|| (Dialect::Postgres, value.to_owned()));
    };
    let dialect = scheme.split([':', '+']).find_map(|word| match word {
        "postgres" | "postgresql" | "postgis" | "pgsql" | "pg" | "pgx" => Some(Dialect::Postgres),
        "mysql" | "mysql2" | "mariadb" | "trilogy" => Some(Dialect::Mysql),
        _ => None,
    })?;
    // An `@` behind a `?` may belong to a parameter, or end a password.
    let is_ambiguous = rest.split_once('?').is_some_and(|(_, it)| it.contains('@'));
    (!is_ambiguous).then(|| (dialect, format!("postgres://{rest}")))
}

fn hosts(dialect: Dialect, parameters: &Parameters) -> Option<Vec<Endpoint>> {
    let list = |name, fallback| {
        let inherited = variable(fallback).filter(|_| dialect == Dialect::Postgres);
        let text = parameters.get(name).or(inherited.as_deref());
        Vec::from_iter(text.unwrap_or_default().split(',').map(str::to_owned))
    };
    let socket = SOCKETS.iter().find_map(|name| parameters.get(name));
    let (hosts, usual_port) = match (dialect, socket) {
        (Dialect::Postgres, _) => (list("host", "PGHOST"), 5432),
        (Dialect::Mysql, None) => (list("host", "PGHOST"), 3306),
        (Dialect::Mysql, Some(socket)) => (vec![socket.to_owned()], 3306),
    };
    let (ports, addresses) = (list("port", "PGPORT"), list("hostaddr", "PGHOSTADDR"));
    let endpoint = |(at, host): (usize, String)| {
        let port = ports.get(at).or(ports.first()).filter(|it| !it.is_empty());
        let address = addresses.get(at).filter(|it| !it.is_empty());
        Some(Endpoint {
            host: Some(host).filter(|it| !it.is_empty())?,
            port: port.map_or(Ok(usual_port), |it| it.parse()).ok()?,
            address: address.map(|it| it.parse()).transpose().ok()?,
        })
    };
    hosts.into_iter().enumerate().map(endpoint).collect()
}

fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}
