//! The job's connection to PostgreSQL. It logs in as libpq does, so that a password file or channel
//! binding that would stop the job stops the check too.

use std::error::Error as _;

use gateway_core::config::{Endpoint, UpstreamTls, variable};
use gateway_core::net::stream::Stream;
use gateway_core::net::upstream::DialError;
use gateway_core::net::{tasks, tls};
use gateway_postgres::admin::lacks_password;
use gateway_postgres::config::PostgresUrl;
use gateway_postgres::wire::binding::AsItIs;
use gateway_postgres::wire::bounded_stream::Bounded;
use gateway_postgres::wire::upstream::{self, ALPN};
use tokio::task::JoinHandle;
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::{Client, SimpleQueryMessage};

use super::answer::{Error, ErrorKind, Server};
use super::expiry;
use super::url::JobUrl;

/// The parameters that affect a login. Other drivers have many more, which libpq would refuse.
const PARAMETERS: [&str; 9] = [
    "password",
    "passfile",
    "options",
    "service",
    "sslmode",
    "sslrootcert",
    "sslcert",
    "sslkey",
    "sslnegotiation",
];

/// Queries the fields of [`Server`]. No session setting changes their format.
const SERVER: &str = "
    select format('PostgreSQL %s, port %s, database %s, started %s UTC',
             split_part(current_setting('server_version'), ' ', 1), current_setting('port'),
             current_database(),
             to_char(pg_postmaster_start_time() at time zone 'UTC', 'YYYY-MM-DD HH24:MI:SS.US')),
           host(inet_server_addr())";

pub(super) struct Connection {
    client: Client,
    /// The driver's task, whose result has the server's reason for ending an idle connection.
    task: Option<JoinHandle<Result<(), tokio_postgres::Error>>>,
}

pub(super) async fn open(url: &JobUrl, at: &Endpoint, user: &str) -> Result<Connection, Error> {
    let mut settings = settings(url, at, user).map_err(Error::settings)?;
    let stream = Bounded::new(dial(&settings, at).await?);
    // Dialling has negotiated TLS already, so the driver must not ask for it again.
    let driver_config = settings.driver_config.ssl_mode(SslMode::Require);
    driver_config.ssl_negotiation(SslNegotiation::Direct);
    driver_config.application_name("gateway verify");
    let (client, driver) = driver_config.connect_raw(stream, AsItIs).await?;
    let task = Some(tasks::spawn(driver));
    Ok(Connection { client, task })
}

pub(super) async fn expiries(url: &JobUrl, at: &Endpoint) -> Result<Vec<String>, Error> {
    let settings = settings(url, at, &url.user).map_err(Error::settings)?;
    let verifies = settings.tls >= Some(UpstreamTls::VerifyCa);
    let Some(ca) = settings.ca.as_deref().filter(|_| verifies) else {
        return Ok(Vec::new());
    };
    let presented = dial(&settings, at).await?.into_server_chain().await;
    Ok(expiry::of_gateway(at, &presented, ca))
}

impl Connection {
    pub(super) async fn server(&self) -> Result<Server, Error> {
        let answer = self.client.simple_query(SERVER).await?;
        let column = |at: usize| {
            answer.iter().find_map(|message| match message {
                SimpleQueryMessage::Row(row) => row.try_get(at).ok()?.map(str::to_owned),
                _ => None,
            })
        };
        Ok(Server {
            identity: column(0).ok_or_else(|| Error::new(ErrorKind::Other, "no row"))?,
            address: column(1),
        })
    }

    pub(super) async fn query(&mut self) -> Result<(), Error> {
        let query = "select 1 from pg_catalog.pg_namespace limit 1";
        let outcome = self.client.batch_execute(query).await;
        if outcome.as_ref().is_err_and(|error| error.is_closed())
            && let Some(task) = self.task.take()
            && let Ok(Err(reason)) = task.await
        {
            return Err(reason.into());
        }
        Ok(outcome?)
    }

    pub(super) async fn close(self) {
        drop(self.client);
        if let Some(task) = self.task {
            let _ = task.await;
        }
    }
}

/// Returns the settings for one address, completed from the environment and the password file.
fn settings(url: &JobUrl, at: &Endpoint, user: &str) -> Result<PostgresUrl, String> {
    let (port, database) = (at.port.to_string(), variable("PGDATABASE"));
    let binding = url.get(&["channel_binding", "channelBinding"]);
    let own = [
        ("host", Some(at.host.as_str())),
        ("port", Some(port.as_str())),
        ("user", Some(user)),
        ("dbname", url.get(&["dbname"]).or(database.as_deref())),
        ("channel_binding", binding),
        ("ssl", url.get(&["ssl"]).filter(|it| *it == "true")),
    ];
    let copied = PARAMETERS.map(|name| (name, url.get(&[name])));
    let pairs = own.into_iter().chain(copied).filter_map(|(name, value)| {
        let quoted = value?.replace('\\', "\\\\").replace('\'', "\\'");
        Some(format!("{name}='{quoted}' "))
    });
    PostgresUrl::parse(&PostgresUrl::completed(&pairs.collect::<String>())?)
}

async fn dial(settings: &PostgresUrl, at: &Endpoint) -> Result<Stream, Error> {
    let is_direct = settings.driver_config.get_ssl_negotiation() == SslNegotiation::Direct;
    let (mode, ca) = (settings.tls.unwrap_or_default(), settings.ca.as_deref());
    let target = upstream::target(&at.host, at.port, mode, ca)
        .and_then(|it| it.at(at.address).with_identity(settings.identity.as_ref()))
        .and_then(|it| it.with_alpn(is_direct.then_some(ALPN)))
        .map_err(Error::settings)?;
    upstream::dial(&target).await.map_err(|error| match &error {
        DialError::NoTls { .. } => Error::settings(
            "the URL requires TLS, which is not offered there. Write sslmode=disable for a gateway \
             on loopback, or give the gateway a [tls] section",
        ),
        DialError::Connect { source, .. } if tls::is_cause_of(source) => Error::settings(&error),
        DialError::Connect { source, .. } => Error::new(ErrorKind::Unreachable, source),
        DialError::Timeout { .. } => Error::new(ErrorKind::Unreachable, "no answer"),
    })
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Error {
        if let Some(reason) = error.as_db_error() {
            let kind = match reason.code().code() {
                "57P01" => ErrorKind::Ended,
                "53300" => ErrorKind::AtLimit,
                // PgBouncer reports an unknown user as a violation of the protocol.
                "28P01" | "08P01" => ErrorKind::Denied,
                state => ErrorKind::of_state(state, reason.message()),
            };
            let parts = [Some(reason.message()), reason.hint()];
            return Error::new(kind, Vec::from_iter(parts.into_iter().flatten()).join(". "));
        }
        match error.source() {
            None if error.is_closed() => Error::new(ErrorKind::Ended, &error),
            None => Error::new(ErrorKind::Other, &error),
            Some(cause) if cause.is::<std::io::Error>() => Error::new(ErrorKind::Ended, cause),
            Some(_) if lacks_password(&error) => Error::settings(
                "the password is missing. Put it into the URL, or into ~/.pgpass with `*` for the \
                 user, whose name changes at each run",
            ),
            Some(cause) => Error::new(ErrorKind::Other, format!("{error}: {cause}")),
        }
    }
}
