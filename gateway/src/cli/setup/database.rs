//! The steps of `gateway setup` that differ between the servers, and remedies for their failures.

use gateway_core::config::Config;
use gateway_core::installed::{Installed, Unfit};
use gateway_core::limits::ADMIN_CALL_TIMEOUT;
use gateway_core::net::topology::{self, Topology};
use gateway_core::net::upstream::{CallError, InstallError};
use gateway_core::telemetry::findings::Finding;
use gateway_mysql as mysql;
use gateway_mysql::administrator::{DENIED, UNTRUSTED_CREATOR};
use gateway_mysql::config::MysqlConfig;
use gateway_mysql::connection::INSECURE_TRANSPORT;
use gateway_mysql::survey::JobTls;
use gateway_postgres as postgres;
use gateway_postgres::config::PostgresConfig;
use gateway_postgres::sql::Options;
use gateway_postgres::wire::upstream::NO_TLS_ADVICE;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::{FURTHER_DATABASE, SECOND_WAY, unusable};
use crate::cli::install::Prepared;
use crate::cli::{CHECK_FAILED, Failure, report, runtime};
use crate::kinds::AnySection;

/// The characters of a database's or user's name that a URL encodes.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');

/// The number of gateways in the production set-up: one on each of three machines.
const GATEWAYS_ASSUMED: usize = 3;

/// A gateway's connections for probing the server and for checking the fence.
const PROBING_CONNECTIONS: usize = 2;

const TRUST_REMEDY: &str =
    "As root, or through your provider:\nset global log_bin_trust_function_creators = on;";

/// The database of a configuration, with its administrator's URL.
pub(super) struct Database<'a> {
    config: &'a Config,
    server: Server<'a>,
    admin: &'a str,
    /// The command that applies `--ca`, if the configuration has other authorities.
    ca_command: Option<&'a str>,
}

#[derive(Clone, Copy)]
enum Server<'a> {
    Postgres(&'a PostgresConfig),
    Mysql(&'a MysqlConfig),
}

impl<'a> Database<'a> {
    pub(super) fn new(config: &'a Config, admin: &'a str) -> Result<Database<'a>, Failure> {
        let server = match AnySection::of(&config.upstream) {
            AnySection::Postgres(server) => Server::Postgres(server),
            AnySection::Mysql(server) => Server::Mysql(server),
            _ => {
                let what = "this machine's gateway.toml is for another kind of server";
                return Err(unusable(format!("{what}. {SECOND_WAY}")));
            }
        };
        Ok(Database {
            config,
            server,
            admin,
            ca_command: None,
        })
    }

    pub(super) fn with_ca_command(self, ca_command: Option<&'a str>) -> Database<'a> {
        Database { ca_command, ..self }
    }

    pub(super) fn role(&self) -> &'a str {
        match self.server {
            Server::Postgres(server) => &server.user,
            Server::Mysql(server) => &server.user,
        }
    }

    pub(super) fn password(&self) -> Option<&'a str> {
        match self.server {
            Server::Postgres(server) => server.password.as_deref(),
            Server::Mysql(server) => server.password.as_deref(),
        }
    }

    pub(super) fn fenced_users(&self) -> &'a [String] {
        match self.server {
            Server::Postgres(server) => &server.fenced_users,
            Server::Mysql(server) => &server.fenced_users,
        }
    }

    /// Fails unless jobs can log in under a lock as `user`. With a misspelt name in `fenced_users`,
    /// the real user would need no lock.
    pub(super) fn require_job_user(&self, user: &str) -> Result<(), Failure> {
        let unfit = match self.server {
            Server::Postgres(it) => self.call(postgres::survey::job_user(it, self.admin, user))?,
            Server::Mysql(it) => self.call(mysql::survey::job_user(it, self.admin, user))?,
        };
        let own = "Give the job an ordinary user of its own";
        let (what, remedy) = match unfit {
            None => return Ok(()),
            Some(Unfit::Missing) => (
                "the server has no such user",
                "Write its exact name, without a host, or create the user first",
            ),
            Some(Unfit::Administrator) => ("this is the administrator of --admin", own),
            Some(Unfit::Superuser) => ("this is a superuser, whom no fence can stop", own),
            Some(Unfit::CannotLogIn) => (
                "this role may not log in to the database",
                "Name the user in the job's URL, who needs the rights LOGIN and CONNECT",
            ),
        };
        Err(unusable(format!(
            "--fenced-user {user:?}: {what}. Nothing was changed.\n{remedy}"
        )))
    }

    /// Fails if the administrator could not install the fence, and changes nothing. MariaDB and
    /// MySQL cannot roll an installation back, so they must grant the rights of the manual.
    pub(super) fn rehearse(&self, options: Options) -> Result<(), Failure> {
        let server = match self.server {
            Server::Postgres(it) => {
                return self.call(postgres::install::rehearse(it, Some(self.admin), options));
            }
            Server::Mysql(server) => server,
        };
        let message = match self.call(mysql::survey::missing_rights(server, self.admin))? {
            Some(grant) => lacks_rights(&grant),
            None if self.call(mysql::survey::needs_trust(server, self.admin))? => {
                format!(
                    "with a binary log, the administrator may not create routines. {TRUST_REMEDY}"
                )
            }
            None => return Ok(()),
        };
        Err(Failure {
            code: CHECK_FAILED,
            message,
        })
    }

    pub(super) fn installed(&self) -> Result<Installed, Failure> {
        match self.server {
            Server::Postgres(server) => self.call(postgres::survey::installed(server, self.admin)),
            Server::Mysql(server) => self.call(mysql::survey::installed(server, self.admin)),
        }
    }

    /// Returns the installation's effects on replicas, backups and schema tools. Fails if a first
    /// installation needs a confirmation for them.
    pub(super) fn side_effects(&self, prepared: Prepared) -> Result<Vec<Finding>, Failure> {
        let admin = Some(self.admin);
        match self.server {
            Server::Postgres(it) => {
                let notes = self.call(postgres::check::before_install(it, admin))?;
                let options = prepared.for_postgres();
                let spared = self.call(postgres::survey::spare_neighbours(it, self.admin, options));
                spared.inspect_err(|_| report::print_findings(&notes))?;
                Ok(notes)
            }
            Server::Mysql(it) => {
                let are_prepared = prepared.replicas_prepared;
                self.call(mysql::replicas::before_install(it, admin, are_prepared))
            }
        }
    }

    /// Returns a note if busy gateways alone could fill the server.
    pub(super) fn low_connection_limit(&self) -> Result<Option<Finding>, Failure> {
        let (limit, for_calls) = match self.server {
            Server::Postgres(it) => (
                self.call(postgres::survey::connection_limit(it, self.admin))?,
                2 * it.admin_connections + 3,
            ),
            Server::Mysql(it) => (
                self.call(mysql::survey::connection_limit(it, self.admin))?,
                4 * it.admin_connections + 5,
            ),
        };
        let need = GATEWAYS_ASSUMED * (for_calls + PROBING_CONNECTIONS);
        let what = format!(
            "the server allows {limit} connections, and {GATEWAYS_ASSUMED} busy gateways can open \
             {need} of their own, beside those of their clients. An idle gateway keeps at most \
             three"
        );
        let remedy = "raise the server's max_connections, or lower `admin_connections` in each \
                      gateway.toml";
        Ok((limit < need).then(|| Finding::note(what, Some(remedy.into()))))
    }

    /// Runs `gateway install`. Drops its findings, which the check repeats.
    pub(super) fn install(&self, options: Options) -> Result<(), Failure> {
        let admin = Some(self.admin);
        let findings = match self.server {
            Server::Postgres(it) => self.call(postgres::install::install_with(it, admin, options)),
            Server::Mysql(it) => self.call(mysql::install::install(it, admin)),
        };
        findings.map(drop)
    }

    /// Tries the gateway's login at each of several servers. The check only needs the primary.
    pub(super) fn unusable_replicas(&self) -> Result<Vec<Finding>, Failure> {
        let (topology, servers): (&dyn Topology, _) = match self.server {
            Server::Postgres(server) => (server, server.endpoints()),
            Server::Mysql(server) => (server, server.endpoints()),
        };
        let (runtime, mut notes) = (runtime()?, Vec::new());
        for server in servers.iter().filter(|_| servers.len() > 1) {
            let connected = runtime.block_on(async {
                let connected = tokio::time::timeout(ADMIN_CALL_TIMEOUT, topology.connect(server));
                connected.await.unwrap_or(Err(CallError::Timeout)).map(drop)
            });
            if let Err(error) = connected {
                let what = format!("the gateway could not follow a failover to {server}: {error}");
                let remedy = self.missing_access(&error).unwrap_or_else(|| {
                    "repeat this command once that server is up and has replicated the role".into()
                });
                notes.push(Finding::note(what, Some(remedy)));
            }
        }
        Ok(notes)
    }

    /// Returns the job's URL, with an explanation of its TLS setting.
    pub(super) fn job_settings(&self, users: &[String]) -> Result<String, Failure> {
        let (scheme, database) = match self.server {
            Server::Postgres(server) => ("postgres", server.database.as_str()),
            Server::Mysql(server) => ("mysql", server.database.as_deref().unwrap_or("DATABASE")),
        };
        let (query, reason) = self.job_tls()?;
        let (user, own) = match users {
            [user] => (user.as_str(), "password"),
            _ => ("USER", "own database user and password"),
        };
        Ok(format!(
            "Add this line to the job's crontab, with the job's {own}:\n\
             DATABASE_URL={scheme}://{}:PASSWORD@{}/{}{query}\n{reason}",
            utf8_percent_encode(user, RESERVED),
            self.config.listen,
            utf8_percent_encode(database, RESERVED)
        ))
    }

    fn job_tls(&self) -> Result<(&'static str, &'static str), Failure> {
        const CONFIGURED: &str = "The job uses TLS, because gateway.toml has [tls].";
        let has_certificate = self.config.tls.is_some();
        Ok(match self.server {
            Server::Postgres(_) if has_certificate => {
                ("?sslmode=require&channel_binding=disable", CONFIGURED)
            }
            Server::Postgres(_) => (
                "?sslmode=disable",
                "That connection stays on this machine, and has no TLS: sslmode=require fails.",
            ),
            Server::Mysql(_) if has_certificate => ("?ssl-mode=REQUIRED", CONFIGURED),
            Server::Mysql(server) => match self.call(mysql::survey::job_tls(server, self.admin))? {
                JobTls::Optional => (
                    "",
                    "That connection stays on this machine, and needs no TLS.",
                ),
                JobTls::Required => (
                    "?ssl-mode=REQUIRED",
                    "The job needs TLS without verification, however its driver spells that.\n\
                     Otherwise its login can fail once MySQL's authentication cache is empty.",
                ),
                JobTls::Unavailable => (
                    "?ssl-mode=DISABLED",
                    "MySQL is reached without TLS, so the job's driver must fetch its public key:\n\
                     allowPublicKeyRetrieval=true, or --get-server-public-key.",
                ),
            },
        })
    }

    /// Tries the gateway's login at the primary.
    pub(super) fn log_in(&self) -> Result<(), Failure> {
        self.call(async {
            if let Some(servers) = self.config.upstream.topology() {
                let primary = topology::find(&servers).await?;
                let connected = tokio::time::timeout(ADMIN_CALL_TIMEOUT, servers.connect(&primary));
                connected.await.unwrap_or(Err(CallError::Timeout))?;
            }
            Ok(())
        })
    }

    /// Tries a job's login at the primary, which sees the same address as through the gateway.
    pub(super) fn log_in_as_job(&self, user: &str, password: &str) -> Result<(), Failure> {
        let mut config = self.config.clone();
        let login = (user.to_owned(), Some(password.to_owned()), None);
        if let Some(it) = config.upstream.get_mut::<PostgresConfig>() {
            (it.user, it.password, it.password_file) = login;
        } else if let Some(it) = config.upstream.get_mut::<MysqlConfig>() {
            (it.user, it.password, it.password_file) = login;
        }
        let result = Database::new(&config, self.admin)?.log_in();
        result.map_err(|Failure { code, message }| Failure {
            code,
            message: format!("--fenced-user {user:?} cannot log in: {message}"),
        })
    }

    /// Adds the remedy to an error, and leaves out the advice that suits only `install`.
    fn explain(&self, error: InstallError) -> Failure {
        if let InstallError::OtherDatabase { reason, .. } = &error {
            return unusable(format!("--admin: {reason}\n{FURTHER_DATABASE}"));
        }
        let missing = error.causes().iter().find_map(|it| self.missing_access(it));
        let missing = missing.or_else(|| self.missing_rights(&error));
        let of_tls = self.tls_remedy(&error);
        let Failure { code, message } = error.into();
        let (code, remedy) = match missing {
            Some(remedy) => (CHECK_FAILED, remedy),
            None => (code, of_tls.unwrap_or_default()),
        };
        let message = message.replace(NO_TLS_ADVICE, "");
        let message = format!("{message}\n{remedy}").trim_end().to_owned();
        Failure { code, message }
    }

    fn call<T>(&self, call: impl Future<Output = Result<T, InstallError>>) -> Result<T, Failure> {
        let result = runtime()?.block_on(call);
        result.map_err(|error| self.explain(error))
    }

    fn missing_access(&self, error: &CallError) -> Option<String> {
        match self.server {
            Server::Postgres(server) => postgres::survey::missing_access(server, error),
            Server::Mysql(_) => None,
        }
    }

    /// PostgreSQL's installation names a missing right itself.
    fn missing_rights(&self, error: &InstallError) -> Option<String> {
        let Server::Mysql(server) = self.server else {
            return None;
        };
        let is_denied = matches!(
            error,
            InstallError::Denied { .. } | InstallError::Call(CallError::NotInstalled { .. })
        );
        if has_number(error, &UNTRUSTED_CREATOR) {
            return Some(TRUST_REMEDY.to_owned());
        } else if !is_denied && !has_number(error, &DENIED) {
            return None;
        }
        let missing = Box::pin(mysql::survey::missing_rights(server, self.admin));
        let grant = runtime().ok()?.block_on(missing).ok()??;
        Some(lacks_rights(&grant))
    }

    fn tls_remedy(&self, error: &InstallError) -> Option<String> {
        let (any_name, unverified, plain) = match self.server {
            Server::Postgres(_) => ("sslmode=verify-ca", "sslmode=require", "sslmode=disable"),
            Server::Mysql(_) => (
                "verify_identity=false",
                "verify_ca=false",
                "require_ssl=false",
            ),
        };
        let is_of_tls = |it: &CallError| {
            it.is_tls_failure()
                || matches!(it, CallError::Tls(_))
                || it.has_code(INSECURE_TRANSPORT)
        };
        if !error.causes().iter().any(is_of_tls) {
            return None;
        }
        Some(match self.ca_command {
            Some(command) => {
                format!("--ca is NOT applied: see the note above, and run:\n{command}")
            }
            None => format!(
                "Name the server's authorities or its own certificate with --ca FILE, and a host \
                 that its certificate lists. Or ask for less in the URL: ?{any_name} verifies the \
                 certificate without its name, ?{unverified} encrypts without verifying the \
                 server, and ?{plain} does neither"
            ),
        })
    }
}

fn lacks_rights(grant: &str) -> String {
    format!("The administrator lacks rights. As root:\n{grant}")
}

/// Returns whether MariaDB or MySQL has answered with one of these error numbers.
fn has_number(error: &InstallError, numbers: &[u16]) -> bool {
    let is_listed = |cause: &CallError| numbers.iter().any(|number| cause.has_code(number));
    match error {
        InstallError::Denied { code, .. } => numbers.contains(code),
        _ => error.causes().iter().any(is_listed),
    }
}
