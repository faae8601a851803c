//! The part of `gateway dev` that works on the user's MariaDB or MySQL server.
//!
//! The gateway relays no login as its own account, and a job may well log in as the administrator.
//! So the gateway gets an account of its own, with a new password at each start.

use std::net::SocketAddr;

use gateway_core::config::UpstreamTls;
use gateway_mysql::administrator::account;
use gateway_mysql::config::{MysqlConfig, MysqlUrl};
use gateway_mysql::{connection, install, replicas};
use lockd_protocol::types::Token;
use mysql_async::prelude::{FromRow, Queryable as _};
use mysql_async::{Conn, OptsBuilder, Row};

use super::failed;
use super::origin::{Existing, Origin};
use crate::cli::{CONFIG, Failure, output, report, runtime};

/// The gateway's own account.
pub(super) const ACCOUNT: &str = replicas::TRIAL_ACCOUNT;

/// Finds out whether the schema `fence` is no trial's, and whether it guards a table. A trial's
/// fence serves no account but [`ACCOUNT`], and none at all if its installation failed. The server
/// also lists the creator of a routine, with the right to alter it.
const EXISTING_FENCE: &str = "
    select (select coalesce(max(user <> 'fence_dev' and proc_priv not like '%Alter%')
                     or not max(user = 'fence_dev'), false)
              from mysql.procs_priv where db = 'fence' and routine_name = 'admit')
           or (select coalesce(not max(table_name in ('hw', 'floor')), false)
                 from information_schema.tables where table_schema = 'fence'),
           exists (select 1 from information_schema.triggers
                    where definer = 'fence_owner@localhost' and trigger_schema <> 'fence')";

/// Adds the password from an option file or `MYSQL_PWD`, if the administrator's account takes it.
pub(super) fn add_password(administrator: &mut MysqlConfig, url: &str) -> Result<(), Failure> {
    let url = MysqlUrl::parse(url).map_err(failed)?;
    if url.inherited_password().is_some() {
        let account = runtime()?.block_on(account(administrator, &url))?;
        administrator.password = account.password;
    }
    Ok(())
}

/// Returns the administrator's configuration with the gateway's own account.
pub(super) fn for_gateway(administrator: &MysqlConfig) -> MysqlConfig {
    MysqlConfig {
        user: ACCOUNT.to_owned(),
        // The fixed part satisfies the servers' plugins that check passwords.
        password: Some(format!("Dev-1{:032x}", rand::random::<u128>())),
        ..administrator.clone()
    }
}

pub(super) fn existing(administrator: &MysqlConfig) -> Result<Existing, Failure> {
    let existing = runtime()?.block_on(ask(administrator, EXISTING_FENCE));
    let (is_other, has_guards): (bool, bool) = existing.map_err(failed)?;
    Ok(Existing {
        origin: Origin::new(!is_other),
        has_other_gateways: is_other,
        has_guards,
    })
}

/// Installs the fence. Returns the highest token of earlier runs, which a new cell must exceed.
pub(super) fn install(
    administrator: &MysqlConfig,
    own: &MysqlConfig,
    url: Option<&str>,
) -> Result<Option<Token>, Failure> {
    if administrator.host.starts_with('/') {
        return Err(Failure {
            code: CONFIG,
            message: "--mysql: on a Unix socket, the server may take the gateway's clients for \
                      your own user; write mysql://user:password@host:port"
                .to_owned(),
        });
    }
    let Existing {
        origin,
        has_other_gateways,
        has_guards,
    } = existing(administrator)?;
    if own.guards.is_empty() && (has_other_gateways || has_guards) {
        return Err(origin.refuse_to_replace("the server", has_guards));
    }
    let runtime = runtime()?;
    let notes = runtime.block_on(replicas::before_install(own, url, true))?;
    report::lines(&notes).into_iter().for_each(output::warn);
    runtime.block_on(install::install(own, url))?;
    let tables = match own.guards.is_empty() {
        true => "none of your tables was changed",
        false => "the tables of --guard have triggers",
    };
    output::warn(format_args!(
        "added to the server: the schema fence, and the accounts fence_owner and {ACCOUNT}; \
         {tables}\n{}\n\
         dumps of all databases now include the schema fence; schema dumps of one are unchanged",
        origin.how_to_remove()
    ));
    let highest = runtime.block_on(ask(own, "call fence.highest()"));
    let highest = Token(highest.map_err(failed)?);
    // If other gateways use this fence, do not start above their tokens: that would make all
    // tickets of their cell stale for ever.
    Ok(Some(highest).filter(|it| it.is_valid() && !has_other_gateways))
}

/// Presents a ticket as any holder would, in a transaction that writes nothing.
pub(super) async fn present(
    administrator: &MysqlConfig,
    gateway: SocketAddr,
    ticket: &str,
) -> Result<(), String> {
    let driver_config = OptsBuilder::default()
        .ip_or_hostname(gateway.ip().to_string())
        .tcp_port(gateway.port())
        .prefer_socket(false)
        .user(Some(&administrator.user))
        .pass(administrator.password.as_ref());
    // If the login at the server uses TLS, the login through the gateway may need TLS too.
    let tls = (administrator.tls != UpstreamTls::Disable).then(|| {
        let any = mysql_async::SslOpts::default().with_danger_accept_invalid_certs(true);
        any.with_danger_skip_domain_validation(true)
    });
    let set = format!("set @fence_transaction_ticket = '{ticket}'");
    let present = async {
        let mut conn = Conn::new(driver_config.ssl_opts(tls)).await?;
        for statement in ["begin", &set, "commit"] {
            conn.query_drop(statement).await?;
        }
        conn.disconnect().await
    };
    present.await.map_err(|error| error.to_string())
}

/// Returns the first row of a query, from a connection of its own.
async fn ask<T: FromRow>(account: &MysqlConfig, query: &str) -> Result<T, String> {
    let conn = connection::connect(connection::driver_config(account)).await;
    let mut conn = conn.map_err(|error| error.of_login_at(&account.endpoints()).to_string())?;
    let row = conn.query_first::<Row, _>(query).await;
    connection::disconnect(conn).await;
    let row = row.map_err(|error| format!("{error}; --mysql must name an administrator"))?;
    let row = row.and_then(|row| T::from_row_opt(row).ok());
    row.ok_or_else(|| format!("cannot read the server's answer to this query: {query}"))
}
