//! `gateway fences`: the highest token admitted for each lock, the clients that carry each token,
//! and refusal counts. Marks are read from wherever they are stored, clients from the running
//! gateway.

use std::io::Write;
use std::path::Path;

use gateway_core::admission::gateway::{self, Backend};
use gateway_core::config::{Config, StoreConfig};
use gateway_core::limits::FENCES_LISTED_MAX;
use gateway_core::net::topology;
use gateway_core::net::upstream::CallError;
use gateway_core::process::ServeError;
use gateway_core::store::engine::Store;
use gateway_core::telemetry::{Carried, LockFence, Report, Selection, sort_newest_first};
use gateway_http::config::HttpConfig;
use gateway_http::control::{Question, Reply};
use gateway_mysql::Mysql;
use gateway_postgres::Postgres;
use gateway_redis::Redis;
use lockd_protocol::types::Token;
use serde::Deserialize;
use serde_json::json;

use super::report::{ask_http, unexpected, unreachable};
use super::{CONFIG, Failure, output, runtime};
use crate::kinds::{AnySection, KINDS};

/// Prints the highest token admitted for each lock.
pub(super) fn run(file: &Path, as_json: bool) -> Result<(), Failure> {
    let config = at_primary(Config::load(file, KINDS)?)?;
    let mut fences = match AnySection::of(&config.upstream) {
        AnySection::Postgres(server) => of_server::<Postgres>(&config, server)?,
        AnySection::Mysql(server) => of_server::<Mysql>(&config, server)?,
        AnySection::Redis(server) => of_server::<Redis>(&config, server)?,
        AnySection::Http(server) => of_http(file, server)?,
        AnySection::Store(store) => of_store(&config, store)?,
    };
    let clients = clients(&config)?;
    if as_json {
        fences.sort_by(|one, other| one.lock.cmp(&other.lock));
        output::print_with(|out| print_json(out, &fences, clients.as_ref()))
    } else {
        sort_newest_first(&mut fences);
        output::print_with(|out| print_text(out, &fences, clients.as_ref()))
    }
}

/// Prints the highest token admitted for any lock, for `lockd init --tokens-above`.
pub(super) fn highest(file: &Path) -> Result<(), Failure> {
    let Some(highest) = highest_token(&Config::load(file, KINDS)?)? else {
        return Err(Failure {
            code: CONFIG,
            message: format!(
                "{}: a gateway with [http] keeps tokens only in memory, so there is no highest \
                 token to print; if you replace the cell, just restart the gateway",
                file.display()
            ),
        });
    };
    output::print(&format!("{highest}\n"))
}

/// Returns the highest token admitted for any lock, unless the server keeps no marks.
pub(super) fn highest_token(config: &Config) -> Result<Option<Token>, Failure> {
    let config = at_primary(config.clone())?;
    Ok(Some(match AnySection::of(&config.upstream) {
        AnySection::Postgres(server) => {
            ask(own_connections::<Postgres>(&config, server)?.highest())?
        }
        AnySection::Mysql(server) => ask(own_connections::<Mysql>(&config, server)?.highest())?,
        AnySection::Redis(server) => ask(own_connections::<Redis>(&config, server)?.highest())?,
        AnySection::Store(store) => {
            let highest = marks_of_store(&config, store)?.highest;
            Token(highest.parse().map_err(unreachable)?)
        }
        AnySection::Http(_) => return Ok(None),
    }))
}

/// Returns the configuration with its current primary as the only server.
pub(super) fn at_primary(config: Config) -> Result<Config, Failure> {
    let upstream = ask(topology::locate(&config.upstream))?;
    Ok(Config { upstream, ..config })
}

/// Builds connections that read the fence, without a running gateway.
pub(super) fn own_connections<S: Backend>(
    config: &Config,
    section: &S::Section,
) -> Result<S::Admin, Failure> {
    let telemetry = gateway::telemetry::<S>(config.policy, section);
    Ok(S::reader(section, telemetry).map_err(ServeError::Tls)?)
}

/// Blocks until a call to the server completes.
pub(super) fn ask<T>(answer: impl Future<Output = Result<T, CallError>>) -> Result<T, Failure> {
    Ok(runtime()?.block_on(answer).map_err(ServeError::Upstream)?)
}

fn of_server<S: Backend>(config: &Config, section: &S::Section) -> Result<Vec<LockFence>, Failure> {
    let (admin, newest) = (
        own_connections::<S>(config, section)?,
        Selection::Newest(FENCES_LISTED_MAX),
    );
    ask(gateway::select::<S>(&admin, &newest))
}

fn of_store(config: &Config, store: &StoreConfig) -> Result<Vec<LockFence>, Failure> {
    let marks = marks_of_store(config, store)?.fences;
    let fence = |mark: Carried| LockFence {
        lock: mark.lock,
        token: mark.token,
        drained: None,
        sessions: None,
    };
    Ok(marks.into_iter().map(fence).collect())
}

/// The embedded store's response to `/fences`.
#[derive(Deserialize)]
struct Marks {
    fences: Vec<Carried>,
    highest: String,
}

/// Reads the store's marks. Tries the running gateway first, because it has the store locked.
fn marks_of_store(config: &Config, store: &StoreConfig) -> Result<Marks, Failure> {
    let asked = runtime()?.block_on(lockd_runtime::monitoring::get(&config.listen, "/fences"));
    if let Ok(marks) = asked {
        return Ok(marks);
    }
    let (store, _writer) =
        Store::open(&store.data).map_err(|error| ServeError::Backend(error.into()))?;
    let marks = store.marks().map_err(unreachable)?.into_iter();
    let mark = |(lock, token): (String, Token)| Carried {
        lock,
        token: token.to_string(),
    };
    Ok(Marks {
        fences: marks.map(mark).collect(),
        highest: store.highest().map_err(unreachable)?.to_string(),
    })
}

fn of_http(file: &Path, server: &HttpConfig) -> Result<Vec<LockFence>, Failure> {
    let reply = ask_http(file, server, &Question::Fences)?;
    let Reply::Fences(lanes) = reply else {
        return Err(unexpected(reply));
    };
    Ok(lanes.into_iter().map(LockFence::from).collect())
}

/// Fetches the running gateway's report on its clients. Returns `None` if `metrics` is not
/// configured or the gateway is not running.
pub(super) fn clients(config: &Config) -> Result<Option<Report>, Failure> {
    let Some(address) = &config.metrics else {
        return Ok(None);
    };
    match runtime()?.block_on(lockd_runtime::monitoring::get(address, "/clients")) {
        Ok(report) => Ok(Some(report)),
        Err(reason) => {
            output::warn(format_args!(
                "gateway: cannot list the clients that have presented tickets: {reason}; check \
                 that the gateway is running"
            ));
            Ok(None)
        }
    }
}

/// A connected client that uses a ticket of the listed lock.
struct Holder<'a> {
    client: &'a str,
    user: &'a str,
    application: &'a str,
    token: &'a str,
}

fn holders<'a>(report: &'a Report, lock: &'a str) -> impl Iterator<Item = Holder<'a>> {
    report.carriers.iter().filter_map(move |carrier| {
        let ticket = carrier.tickets.iter().find(|ticket| ticket.lock == lock)?;
        Some(Holder {
            client: &carrier.client,
            user: &carrier.user,
            application: &carrier.application,
            token: &ticket.token,
        })
    })
}

/// Returns how often a ticket of this lock was refused as stale.
fn refused(report: &Report, lock: &str) -> u64 {
    let of_lock = report.refusals.iter().filter(|one| one.cause.lock == lock);
    of_lock.map(|one| one.count).sum()
}

fn print_json(
    out: &mut impl Write,
    fences: &[LockFence],
    clients: Option<&Report>,
) -> std::io::Result<()> {
    let in_json = |fence: &LockFence| {
        let mut object = fence.to_json();
        if let Some(report) = clients {
            object["refused"] = json!(refused(report, &fence.lock));
            let holders = holders(report, &fence.lock).map(|holder| {
                json!({
                    "client": holder.client,
                    "user": holder.user,
                    "application": holder.application,
                    "token": holder.token,
                })
            });
            object["clients"] = holders.collect();
        }
        object
    };
    let fences: Vec<_> = fences.iter().map(in_json).collect();
    writeln!(out, "{}", json!({ "schema": 1, "fences": fences }))
}

fn print_text(
    out: &mut impl Write,
    fences: &[LockFence],
    clients: Option<&Report>,
) -> std::io::Result<()> {
    let line = |out: &mut dyn Write, cells: [&str; 5]| {
        let [token, sessions, stale, refused, lock] = cells;
        writeln!(
            out,
            "{token:>20}  {sessions:>8}  {stale:>5}  {refused:>7}  {lock}"
        )
    };
    line(out, ["TOKEN", "SESSIONS", "STALE", "REFUSED", "LOCK"])?;
    for fence in fences {
        let (sessions, stale) = match fence.sessions {
            Some((sessions, stale)) => (sessions.to_string(), stale.to_string()),
            None => Default::default(),
        };
        let refused = clients.map(|report| refused(report, &fence.lock).to_string());
        let closing = match fence.drained {
            Some(false) => "  (closing)",
            _ => "",
        };
        let lock = format!("{}{closing}", output::escaped(&fence.lock));
        let refused = refused.unwrap_or_default();
        line(out, [&fence.token, &sessions, &stale, &refused, &lock])?;
        for holder in clients
            .into_iter()
            .flat_map(|report| holders(report, &fence.lock))
        {
            let Holder {
                client,
                user,
                application,
                token,
            } = holder;
            let stale = if token == fence.token { "" } else { ", stale" };
            let who = who(user, application);
            writeln!(out, "{token:>20}  {who} at {client}{stale}")?;
        }
    }
    Ok(())
}

/// Formats a client's user, followed by its application's name if it has given one.
pub(super) fn who(user: &str, application: &str) -> String {
    match application {
        "" => output::escaped(user),
        _ => output::escaped(format_args!("{user} ({application})")),
    }
}
