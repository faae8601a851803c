//! `gateway dev`: a gateway for trying things out. Without flags, a lock service of three nodes
//! in this process and the embedded store; nothing has to be installed.

mod background;
mod console;
pub(super) mod control;
mod database;
pub(super) mod directory;
mod encryption;
pub(super) mod handshake;
mod mysql;
mod origin;
mod postgres;
mod removal;
pub(super) mod survey;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use gateway_core::config::{Config, ConfigError, Upstream};
use gateway_core::process;
use gateway_postgres::config::{PostgresConfig, PostgresUrl};
use lockd_protocol::types::Token;
use lockd_server::dev::DevCell;
use lockd_server::provision::init::{InitOptions, Predecessor};
use tempfile::TempDir;

use self::database::Database;
use super::{CONFIG, DEV_LISTEN, Failure, UNREACHABLE, output, uninstall};
use crate::kinds::{AnySection, KINDS};

/// Flags of `gateway dev`.
#[derive(clap::Args)]
pub(super) struct DevArgs {
    /// Your PostgreSQL server in place of the embedded store; the fence is installed there, so
    /// this has to be an administrator: postgres://user@host:port/database. The password and
    /// TLS settings may come from PGPASSWORD, ~/.pgpass and PGSSLMODE, as for psql.
    #[arg(long, value_name = "URL", group = "database", conflicts_with = "http")]
    pub(super) postgres: Option<String>,
    /// Your MariaDB or MySQL server, likewise as an administrator: mysql://user@host:port. The
    /// password may come from ~/.my.cnf or MYSQL_PWD.
    #[arg(long, value_name = "URL", group = "database", conflicts_with = "http")]
    mysql: Option<String>,
    /// Return when the gateway is ready, and leave it running. Clients and `gateway drill` find it
    /// through the files client.toml and .lockd-dev in the working directory.
    #[arg(long, requires = "database", conflicts_with = "cell")]
    background: bool,
    /// Marks the process that --background has started.
    #[arg(long, hide = true, requires = "background")]
    detached: bool,
    /// Stop the gateway that --background has started in this directory, and remove its files.
    #[arg(long, exclusive = true)]
    stop: bool,
    /// Remove the fence that this command has put into the database of --postgres or --mysql, and
    /// exit. A fence of `gateway install` stays.
    #[arg(long, requires = "database")]
    uninstall: bool,
    /// Install the fence despite a publication FOR ALL TABLES. Its subscriptions stop until their
    /// databases have the fence's tables.
    #[arg(long, requires = "postgres")]
    ignore_publications: bool,
    /// Your HTTP server in place of the embedded store, as in http://127.0.0.1:9000.
    #[arg(long, value_name = "URL", requires = "guard")]
    http: Option<String>,
    /// With --postgres or --mysql, optionally a table that nobody may write without its locks, as
    /// in public.orders=orders/%; with --http, a path, as in /orders/{id}=orders/{id}.
    #[arg(long, value_name = "WHAT=LOCK")]
    guard: Vec<String>,
    /// The client.toml of a running lock service, to use instead of starting one in this process.
    /// It cannot be combined with --background.
    #[arg(long, value_name = "FILE")]
    cell: Option<PathBuf>,
    /// The address on which the gateway listens for clients.
    #[arg(long, value_name = "ADDR", default_value_t = DEV_LISTEN)]
    listen: SocketAddr,
    /// The directory for the data of the store and the lock service; a temporary one by default.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

impl DevArgs {
    pub(super) fn run(mut self) -> Result<(), Failure> {
        if self.stop {
            background::stop()
        } else if self.uninstall && directory::is_in_use() {
            Err(Failure {
                code: CONFIG,
                message: "a gateway still runs in this directory, and needs the fence; end it \
                          with `gateway dev --stop` first"
                    .into(),
            })
        } else if self.detached {
            let forwarder = background::listen(self.listen)?;
            self.listen.set_port(0);
            self.run_here(Some(forwarder))
        } else if self.background && !self.uninstall {
            background::start(self.listen)
        } else {
            self.run_here(None)
        }
    }

    /// Runs the command in this process. A background gateway gets its clients from `forwarder`.
    fn run_here(mut self, forwarder: Option<TcpListener>) -> Result<(), Failure> {
        let written = self.postgres.take();
        let completed = written.as_deref().map(PostgresUrl::completed);
        self.postgres = completed.transpose().map_err(|reason| Failure {
            code: CONFIG,
            message: format!("--postgres: {reason}"),
        })?;
        let temporary = TempDir::with_prefix("lockd-gateway-").map_err(failed)?;
        // Paths in the configuration would otherwise be relative to this directory a second time.
        let data = self.data.as_deref().unwrap_or(temporary.path());
        let data = std::path::absolute(data).map_err(failed)?;
        let file = data.join("gateway.toml");
        // The database is prepared before the cell exists, and needs none of its settings.
        let parsed = Config::parse(&file, &self.config_text(&data, &data)?, KINDS);
        let parsed = parsed.map_err(name_flag)?;
        encryption::require_verified_server(&parsed)?;
        let mut upstream = parsed.upstream;
        if let Some(url) = written.as_deref().or(self.mysql.as_deref()) {
            if let Some(server) = upstream.get_mut() {
                postgres::try_connection(server, url)?;
            } else if let Some(server) = upstream.get_mut() {
                mysql::add_password(server, url)?;
            }
        }
        if !self.uninstall {
            encryption::require_local_clients(&upstream, self.listen)?;
        }
        let own = match upstream.get() {
            Some(administrator) => Upstream::new(mysql::for_gateway(administrator)),
            None => upstream.clone(),
        };
        let highest = match (AnySection::of(&upstream), AnySection::of(&own)) {
            _ if self.uninstall => {
                removal::require_removable(&upstream, self.mysql.as_deref())?;
                return uninstall::from(&own, &file, false, self.mysql.as_deref(), None);
            }
            (AnySection::Postgres(config), _) => {
                postgres::install(config, self.ignore_publications)?
            }
            (AnySection::Mysql(administrator), AnySection::Mysql(own)) => {
                mysql::install(administrator, own, self.mysql.as_deref())?
            }
            _ => None,
        };
        let (client_config, cell) = match &self.cell {
            Some(file) => (std::path::absolute(file).map_err(failed)?, None),
            None => {
                let cell = start_cell(self.data.is_some().then(|| data.join("cell")), highest)?;
                output::say(format_args!(
                    "lock service: lockd lock --config {} ..",
                    lockd_runtime::machine::quoted(&cell.client_config())
                ));
                (cell.gateway_config(), Some(cell))
            }
        };
        let text = self.config_text(&client_config, &data)?;
        let mut config = Config::parse(&file, &text, KINDS)?;
        config.upstream = own;
        config.records_cells = false;
        config.metrics = cell.as_ref().and_then(|cell| match forwarder {
            Some(_) => console::prepare(Path::new(directory::CLIENT_CONFIG), cell),
            None => console::prepare(&cell.client_config(), cell),
        });
        if let Some(server) = config.upstream.get_mut::<PostgresConfig>() {
            // A developer often has only one role. Local clients gain nothing by that, unless the
            // server trusts this process's user on a Unix socket.
            let is_tcp = !server.host.starts_with('/') && server.other_hosts.is_empty();
            server.shares_role = is_tcp && self.listen.ip().is_loopback();
        }
        let database = match AnySection::of(&upstream) {
            AnySection::Postgres(server) => Some(Database::Postgres(Box::new(server.clone()))),
            AnySection::Mysql(server) => Some(Database::Mysql(Box::new(server.clone()))),
            _ => None,
        };
        match (forwarder, database, &cell) {
            (Some(listener), Some(database), Some(cell)) => {
                let (client, operator) = (cell.client_config(), cell.operator_config());
                background::serve(listener, &config, &database, &client, &operator)
            }
            _ => Ok(process::serve(&config)?),
        }
    }

    /// Builds the configuration that is equivalent to these flags.
    fn config_text(&self, client_config: &Path, data: &Path) -> Result<String, Failure> {
        let quoted = |text: &str| toml::Value::String(text.to_owned()).to_string();
        // `encryption::require_local_clients` takes the place of the file's rule on `required`.
        let mut text = format!("listen = \"{}\"\n[tls]\nrequired = false\n", self.listen);
        let postgres = self.postgres.as_ref().map(|url| ("postgres", url));
        let database = postgres.or(self.mysql.as_ref().map(|url| ("mysql", url)));
        match (database, &self.http) {
            (None, Some(url)) => {
                let control = data.join("gateway.sock");
                text += &format!(
                    "[http]\nurl = {}\nlock = \"gateways/dev\"\nsettle = \"2s\"\ncontrol = {}\n",
                    quoted(url),
                    quoted(&control.to_string_lossy())
                );
            }
            (None, None) => {
                let data = data.join("store");
                text += &format!("[store]\ndata = {}\n", quoted(&data.to_string_lossy()));
            }
            (Some((section, url)), _) => {
                let url = quoted(url);
                text += &format!("[{section}]\nurl = {url}\nallow_superusers = true\n");
            }
        }
        let what = match (database, &self.http) {
            (None, None) => "key",
            (None, Some(_)) => "path",
            (Some(_), _) => "table",
        };
        for guard in &self.guard {
            let (resource, lock) = guard.split_once('=').ok_or_else(|| Failure {
                code: CONFIG,
                message: format!("--guard {guard}: write WHAT=LOCK, as in public.orders=orders/%"),
            })?;
            text += &format!(
                "[[guard]]\n{what} = {}\nlock = {}\n",
                quoted(resource),
                quoted(lock)
            );
        }
        let client_config = quoted(&client_config.to_string_lossy());
        text += &format!("[cell]\nclient_config = {client_config}\n");
        Ok(text)
    }
}

/// Reports an invalid field under the name of its flag, because the user has written no file.
fn name_flag(error: ConfigError) -> Failure {
    let ConfigError::Field { field, reason, .. } = &error else {
        return error.into();
    };
    let message = match field.split_once('.') {
        Some((flag @ ("postgres" | "mysql" | "http"), "url")) => format!("--{flag}: {reason}"),
        Some((flag @ ("postgres" | "mysql"), part)) => format!(
            "--{flag}: the URL's {part} is missing or invalid; write \
             {flag}://user:password@host:port/database"
        ),
        _ if field.starts_with("guard") => format!("--guard: {reason}"),
        _ => return error.into(),
    };
    Failure {
        code: CONFIG,
        message,
    }
}

/// Starts a cell. A new one grants only tokens above `highest`.
fn start_cell(dir: Option<PathBuf>, highest: Option<Token>) -> Result<DevCell, Failure> {
    let options = InitOptions {
        predecessor: highest.map(|token| Predecessor {
            token,
            longest_ttl: None,
        }),
        ..InitOptions::default()
    };
    DevCell::start_with(dir, &options).map_err(failed)
}

pub(super) fn failed(error: impl std::fmt::Display) -> Failure {
    Failure {
        code: UNREACHABLE,
        message: error.to_string(),
    }
}
