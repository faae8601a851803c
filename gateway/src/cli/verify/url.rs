//! Reads the job's connection string: a URL with any driver's scheme, libpq's keywords, a DSN of
//! Go's MySQL driver, or `PGUSER`. No error quotes the string, which may contain a password.

use gateway_core::config::{Endpoint, Url, variable};
use gateway_postgres::config::Parameters;
use lockd_protocol::login::PREFIX;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

const REMEDY: &str = "For this check, set the variable to \
                      postgres://USER:PASSWORD@HOST:PORT/DATABASE or the same with mysql://, with \
                      special characters percent-encoded";

/// The reason why a value cannot be checked, although `lockd lock --login` may accept it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unusable {
    #[error("a connection string of .NET does not name the kind of server. {REMEDY}")]
    Dotnet,
    #[error("the URL's scheme names no known driver for PostgreSQL, MariaDB or MySQL. {REMEDY}")]
    Scheme,
    #[error("an `@` behind a `?` may end the password or belong to a parameter. {REMEDY}")]
    Ambiguous,
    #[error("a DSN of Go can be checked only with an address like `@tcp(HOST:PORT)`. {REMEDY}")]
    GoAddress,
    #[error("the value has an unencoded character, an open quote or a key without `=`. {REMEDY}")]
    Syntax,
    #[error("the value names no user. {REMEDY}")]
    NoUser,
    #[error("the value names no host, or an invalid address or port. {REMEDY}")]
    NoServer,
    #[error("the user has a lock already: run this check without `lockd lock`")]
    Locked,
}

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
    pub(super) fn parse(name: &str, value: &str) -> Result<JobUrl, Unusable> {
        let (dialect, text) = in_libpq_syntax(name, value)?;
        let parameters = Parameters::parse(&text).or(Err(Unusable::Syntax))?;
        let user = parameters.get("user").ok_or(Unusable::NoUser)?.to_owned();
        if user.starts_with(PREFIX) {
            return Err(Unusable::Locked);
        }
        Ok(JobUrl {
            dialect,
            hosts: hosts(dialect, &parameters).ok_or(Unusable::NoServer)?,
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
fn in_libpq_syntax(name: &str, value: &str) -> Result<(Dialect, String), Unusable> {
    if name == "PGUSER" {
        return Ok((Dialect::Postgres, format!("postgres://{}@", encoded(value))));
    }
    if value.contains("@tcp(") {
        let dsn = match value.starts_with("mysql://") {
            true => Url::split(value),
            false => Url::split_go_dsn(value),
        };
        let dsn = dsn.ok_or(Unusable::GoAddress)?;
        let host = dsn.tcp_address().filter(|host| !host.contains(')'));
        let host = host.ok_or(Unusable::GoAddress)?;
        let (user, password) = (dsn.user(), dsn.password().unwrap_or_default());
        let (user, password) = (encoded(user), encoded(password));
        let (path, query) = dsn.tail.split_once('?').unwrap_or((dsn.tail, ""));
        // Go's driver uses no TLS unless the query overrides that.
        let url = format!("postgres://{user}:{password}@{host}{path}?tls=false&{query}");
        return Ok((Dialect::Mysql, url));
    }
    let Some(url) = Url::split(value) else {
        return require_keywords(value).map(|()| (Dialect::Postgres, value.to_owned()));
    };
    let dialect = url.scheme.split([':', '+']).find_map(|word| match word {
        "postgres" | "postgresql" | "postgis" | "pgsql" | "pg" | "pgx" => Some(Dialect::Postgres),
        "mysql" | "mysql2" | "mariadb" | "trilogy" => Some(Dialect::Mysql),
        _ => None,
    });
    let dialect = dialect.ok_or(Unusable::Scheme)?;
    if url.credentials.is_some_and(|it| it.contains('?')) {
        return Err(Unusable::Ambiguous);
    }
    Ok((dialect, value.replacen(url.scheme, "postgres", 1)))
}

/// Tells libpq's keywords from the other forms without a scheme.
fn require_keywords(value: &str) -> Result<(), Unusable> {
    let has_user = Parameters::parse(value).is_ok_and(|it| it.get("user").is_some());
    let first_word = value.split_whitespace().next().unwrap_or_default();
    if has_user && !first_word.contains(';') {
        Ok(())
    } else if ["@/", "@tcp/", "@unix/", ")/"]
        .iter()
        .any(|it| value.contains(it))
    {
        Err(Unusable::GoAddress)
    } else if !value.contains('=') {
        Err(Unusable::NoServer)
    } else if value.contains(';') {
        Err(Unusable::Dotnet)
    } else {
        Ok(())
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_that_cannot_be_checked_gets_its_own_reason() {
        for (value, reason) in [
            ("Host=db;Username=app", Unusable::Dotnet),
            ("User ID=app; Server=db", Unusable::Dotnet),
            ("ecto://app@db/shop", Unusable::Scheme),
            ("jdbc:mysql://db/shop?user=app@server", Unusable::Ambiguous),
            ("app:a;b@unix(/run/db)/shop?a=b", Unusable::GoAddress),
            ("app@/shop", Unusable::GoAddress),
            ("postgres://db/shop?user=app&flag", Unusable::Syntax),
            ("mysql://app@/shop", Unusable::NoServer),
            ("app", Unusable::NoServer),
        ] {
            assert_eq!(JobUrl::parse("URL", value).err(), Some(reason), "{value}");
        }
        assert!(JobUrl::parse("URL", "host=db user=app password=a;b@/").is_ok());
    }
}
