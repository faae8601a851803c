//! `gateway install`: the fence's SQL for one configuration, and running it.

use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, OptsBuilder, Params, ServerError};
use ring::digest;

use super::connection;
use crate::config::{MysqlConfig, MysqlUrl};
use crate::findings::Finding;
use crate::limits::ADMIN_CALL_TIMEOUT;
use crate::rules::{LockPattern, Piece, TableLock, TableRule};
use crate::upstream::InstallError;

const FENCE: &str = include_str!("sql/fence.sql");
const GATEWAY_USER: &str = include_str!("sql/gateway_user.sql");
const GUARD_TABLE: &str = include_str!("sql/guard_table.sql");
const GUARD_BODY: &str = include_str!("sql/guard_body.sql");
const GUARD_COVER: &str = include_str!("sql/guard_cover.sql");
const GUARD_ROW_FAILS: &str = include_str!("sql/guard_row_fails.sql");

/// How the fence's routines begin.
const ROUTINE: &str = "create or replace definer = fence_owner@localhost ";

/// What each of them says before its body.
const SECURITY: &str = "sql security definer";

/// The digests of the routines that are there. They are left as they are: while MySQL has one
/// dropped, and its grants with it, every admission and write is refused.
const INSTALLED: &str = "select routine_comment from information_schema.routines \
                         where routine_schema = 'fence' and routine_comment <> ''";

/// Another session uses the object to be changed: a table in a transaction, a procedure in a call.
const IN_USE: u16 = 1205;

/// A login with a wrong password.
const DENIED: u16 = 1045;

/// A statement that waits for such an object blocks later ones, including admissions, which give up
/// after five seconds.
const SHORT_WAIT: &str = "set session lock_wait_timeout = 1";

/// How often a statement is tried when it meets that: about a minute in all.
const TRIES_MAX: u32 = 40;

/// Pause between two tries, so that statements queued behind the first can run.
const TRY_PAUSE: Duration = Duration::from_millis(500);

/// What a row trigger can be fired by.
pub(super) const EVENTS: [&str; 3] = ["insert", "update", "delete"];

/// Everything that has to be run in the server, for its command-line client. May be run again,
/// and has to be when guard rules are added.
#[must_use]
pub fn sql(config: &MysqlConfig) -> String {
    let identified = config
        .password
        .as_deref()
        .map(|password| format!(" identified by {}", literal(password)))
        .unwrap_or_default();
    let mut sql = for_both_servers(FENCE);
    sql.push_str(
        &GATEWAY_USER
            .replace("{user}", &identifier(&config.user))
            .replace("{identified}", &identified),
    );
    for rule in &config.guards {
        sql.push_str(&guard_sql(rule));
    }
    sql
}

/// MySQL cannot replace a routine: there it is dropped first. What is for one of the two servers
/// stands in a comment that only that one reads.
///
/// Each routine has the digest of its text as comment, which the statement before it names too: see
/// [`INSTALLED`].
fn for_both_servers(sql: &str) -> String {
    let mut parts = sql.split(ROUTINE);
    let mut both = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (routine, _) = part.split_once('(').unwrap_or((part, ""));
        let (kind, name) = routine.split_once(' ').unwrap_or((routine, ""));
        let (text, rest) = part.split_once("\n//\n").unwrap_or((part, ""));
        let digest = hex(&digest::digest(&digest::SHA256, text.as_bytes()).as_ref()[..16]);
        let drop = format!("drop {kind} if exists {name}");
        both += &format!("/* {digest} */ /*M! do 0 */ /*!80000 {drop} */\n//\n");
        both += &ROUTINE.replace("or replace", "/*M! or replace */");
        both += &text.replacen(SECURITY, &format!("{SECURITY} comment '{digest}'"), 1);
        both += "\n//\n";
        both += rest;
    }
    both
}

/// What puts one table under guard.
#[must_use]
pub fn guard_sql(rule: &TableRule) -> String {
    let mut sql = String::new();
    let table = format!("{}.{}", identifier(&rule.schema), identifier(&rule.table));
    let columns = columns(&rule.lock);
    let mut grant = String::new();
    if !columns.is_empty() {
        let names = columns.iter().map(|name| identifier(name));
        grant = format!("select ({}), ", names.collect::<Vec<_>>().join(", "));
    }
    for event in EVENTS {
        let done = if event.ends_with('e') { "d" } else { "ed" };
        sql.push_str(
            &GUARD_TABLE
                .replace("{pattern}", &rule.lock.to_string())
                .replace("{event_done}", &format!("{event}{done}"))
                .replace(
                    "{trigger}",
                    &identifier(&trigger_name(&rule.table, "fence", event)),
                )
                .replace(
                    "{trigger_literal}",
                    &literal(&trigger_name(&rule.table, "fence", event)),
                )
                .replace(
                    "{meanwhile}",
                    &identifier(&trigger_name(&rule.table, "fencing", event)),
                )
                .replace("{event}", event)
                .replace("{timing}", timing(&rule.lock))
                .replace("{columns}", &grant)
                .replace("{quoted}", &table)
                .replace("{schema}", &identifier(&rule.schema))
                .replace("{name}", &identifier(&rule.table))
                .replace("{schema_literal}", &literal(&rule.schema))
                .replace("{table_literal}", &literal(&rule.table))
                .replace("{table}", &rule.to_string())
                .replace("{body}", &guard_body(rule, event)),
        );
    }
    for column in columns {
        let (schema, table) = (literal(&rule.schema), literal(&rule.table));
        let column = literal(column);
        sql.push_str(&format!(
            "call fence.check_column({schema}, {table}, {column})\n//\n"
        ));
    }
    sql
}

/// The columns that name the lock of a row.
pub(super) fn columns(lock: &TableLock) -> Vec<&str> {
    let TableLock::OfRow(lock) = lock else {
        return Vec::new();
    };
    let columns = lock.pieces().filter_map(|piece| match piece {
        Piece::Column(name) => Some(name),
        Piece::Text(_) => None,
    });
    columns.collect()
}

/// When the triggers are fired. What names the lock of a row is known only behind it: numbers may
/// be given by the server, and other triggers may change it.
pub(super) fn timing(lock: &TableLock) -> &'static str {
    match lock {
        TableLock::Any(_) => "before",
        TableLock::OfRow(_) => "after",
    }
}

/// What a trigger of a table does.
pub(super) fn guard_body(rule: &TableRule, event: &str) -> String {
    let mut covers = String::new();
    for (wanted, no_ticket) in wanted(rule, event) {
        covers.push_str(
            &GUARD_COVER
                .replace("{wanted}", &wanted)
                .replace("{no_ticket}", &no_ticket),
        );
    }
    let when_it_fails = match &rule.lock {
        TableLock::Any(_) => "",
        TableLock::OfRow(_) => GUARD_ROW_FAILS,
    };
    GUARD_BODY
        .replace("{covers}", covers.trim_end())
        .replace("{when_it_fails}", when_it_fails)
        .replace("{refuse_stale}", &refusal(&rule.lock, "FN001"))
        .replace("{refuse_uncovered}", &refusal(&rule.lock, "FN002"))
        .replace("{schema_literal}", &literal(&rule.schema))
        .replace("{table_literal}", &literal(&rule.table))
        .trim_end()
        .to_owned()
}

/// How a trigger refuses. Before a row is written an error is enough, whatever catches it: the row
/// stays as it is. Behind that the whole statement has to end.
fn refusal(lock: &TableLock, code: &str) -> String {
    match lock {
        TableLock::Any(_) => format!(
            "signal sqlstate '{code}' set mysql_errno = 1644, message_text = told,\n      \
             schema_name = {{schema_literal}}, table_name = {{table_literal}}"
        ),
        TableLock::OfRow(_) => format!(
            "set ended = field(1, fence.refuse('{code}', told, {{schema_literal}}, \
             {{table_literal}}), fence.stop())"
        ),
    }
}

/// What has to be among the locks that a connection carries, each between line ends, and what is
/// said if it is not. For a row that changes, as it was and as it is.
fn wanted(rule: &TableRule, event: &str) -> Vec<(String, String)> {
    let lock = match &rule.lock {
        TableLock::OfRow(lock) => lock,
        TableLock::Any(pattern) => {
            let wanted = match pattern {
                LockPattern::Exact(name) => format!("\n{}\n", name.as_str()),
                LockPattern::Prefix(prefix) => format!("\n{prefix}"),
            };
            let told = format!("a write to {rule} needs a ticket of {pattern}, and none was shown");
            return vec![(binary(&wanted), literal(&told))];
        }
    };
    let rows = match event {
        "insert" => &["new"][..],
        "delete" => &["old"],
        _ => &["old", "new"],
    };
    let of_row = |row: &&str| {
        let pieces = lock.pieces().map(|piece| match piece {
            Piece::Text(text) => binary(text),
            Piece::Column(name) => format!("convert({row}.{} using utf8mb4)", identifier(name)),
        });
        let name = format!("concat({})", pieces.collect::<Vec<_>>().join(", "));
        let told = literal(&format!("a write to {rule} needs the ticket of lock "));
        let null = literal(&format!(
            "a null in a column of {lock} names no lock of {rule}"
        ));
        (
            // No lock's name has a line end in it, and the text of a row may.
            format!("if(instr({name}, x'0a') > 0, null, concat(x'0a', {name}, x'0a'))"),
            format!("coalesce(concat({told}, cast({name} as char character set utf8mb4)), {null})"),
        )
    };
    rows.iter().map(of_row).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Text as a literal that no character set changes.
fn binary(text: &str) -> String {
    format!("x'{}'", hex(text.as_bytes()))
}

pub(super) fn trigger_name(table: &str, prefix: &str, event: &str) -> String {
    let initial = event.get(..1).unwrap_or_default();
    format!("{prefix}_{initial}_{table}")
}

/// Runs it: as the administrator of `admin_url`, or as the gateway's own account if that may. Says
/// what is left for the administrator to do.
///
/// # Errors
/// [`InstallError`]; what was done up to then stays, and does no harm.
pub async fn install(
    config: &MysqlConfig,
    admin_url: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let mut server = administrator(config, admin_url).await?;
    let installed = connection::ask(&mut server, INSTALLED, Params::Empty).await;
    let installed = installed.map_err(|error| connection::server_error(&error))?;
    let digests = installed.iter().map(|row| connection::field(row, 0));
    let installed: Vec<String> = digests.collect::<Result<_, _>>()?;
    let mut notes = Vec::new();
    for statement in statements(&sql(config)) {
        if !installed.iter().any(|digest| statement.contains(digest)) {
            notes.extend(run(&mut server, statement).await?);
        }
    }
    set_password(&mut server, config).await?;
    connection::disconnect(server).await;
    notes.dedup();
    let notes = notes.into_iter();
    Ok(notes.map(|note| Finding::note(note, None)).collect())
}

/// The gateway's account may have been there before, with another password.
async fn set_password(server: &mut Conn, config: &MysqlConfig) -> Result<(), InstallError> {
    let Some(password) = &config.password else {
        return Ok(());
    };
    let login = Conn::new(connection::login(config));
    if let Ok(Err(Error::Server(ServerError { code: DENIED, .. }))) =
        tokio::time::timeout(ADMIN_CALL_TIMEOUT, login).await
    {
        let (user, password) = (identifier(&config.user), literal(password));
        let change = format!("alter user {user}@'%' identified by {password}");
        run(server, &change).await?;
    }
    Ok(())
}

/// A connection as the administrator of `admin_url`, or as the gateway's own account.
pub(super) async fn administrator(
    config: &MysqlConfig,
    admin_url: Option<&str>,
) -> Result<Conn, InstallError> {
    let mut login = connection::login(config);
    if let Some(url) = admin_url {
        let url = MysqlUrl::parse(url).map_err(InstallError::Url)?;
        let mut encrypted = config.clone();
        // What the URL asks for is done at least: a password may be sent.
        encrypted.tls = config.tls.max(url.tls);
        encrypted.ca = encrypted.ca.or(url.ca);
        login = connection::login(&encrypted)
            .user(url.login.user().map(str::to_owned))
            .pass(url.login.pass().map(str::to_owned));
    }
    let mut server = connection::connect(OptsBuilder::db_name(login, None::<String>)).await?;
    connection::known_server(&mut server).await?;
    run(&mut server, SHORT_WAIT).await?;
    Ok(server)
}

/// Runs one statement, and again if what it changes is in use. Says what it has to say.
pub(super) async fn run(
    server: &mut Conn,
    statement: &str,
) -> Result<Option<String>, InstallError> {
    for _ in 1..TRIES_MAX {
        match server.query_first(statement).await {
            Err(Error::Server(ServerError { code: IN_USE, .. })) => {
                tokio::time::sleep(TRY_PAUSE).await;
            }
            done => return Ok(done.map_err(|error| connection::server_error(&error))?),
        }
    }
    let done = server.query_first(statement).await;
    Ok(done.map_err(|error| connection::server_error(&error))?)
}

/// The statements of a script for the command-line client.
fn statements(sql: &str) -> impl Iterator<Item = &str> {
    let body = sql
        .split_once("delimiter //\n")
        .map_or(sql, |(_, body)| body);
    body.split("\n//\n")
        .filter(|statement| !statement.trim().is_empty())
}

pub(super) fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(table: &str, lock: &str) -> TableRule {
        TableRule {
            schema: "shop".into(),
            table: table.into(),
            lock: TableLock::parse(lock).unwrap(),
        }
    }

    #[test]
    fn names_and_patterns_are_quoted_and_every_place_is_filled_in() {
        let sql = guard_sql(&rule("Or`ders", "it's\\%"));
        assert!(sql.contains("`shop`.`Or``ders`"), "{sql}");
        assert!(sql.contains("trigger `fence_i_Or``ders`"), "{sql}");
        assert!(sql.contains("x'0a697427735c'"), "{sql}");
        assert!(sql.contains("it''s\\\\%"), "{sql}");
        for place in [
            "{table}",
            "{pattern",
            "{event",
            "{quoted}",
            "{body}",
            "{trigger}",
            "{meanwhile}",
            "{schema",
            "{name}",
        ] {
            assert!(!sql.contains(place), "{place}: {sql}");
        }
        assert_eq!(statements(&sql).count(), 8 * EVENTS.len());
    }

    #[test]
    fn every_routine_can_be_installed_again_in_either_server() {
        let sql = for_both_servers(FENCE);
        let count = |part: &str| sql.matches(part).count();
        assert!(
            count("/*!80000 drop procedure if exists fence.admit */") == 1,
            "{sql}"
        );
        assert_eq!(
            count("create /*M! or replace */"),
            FENCE.matches(ROUTINE).count()
        );
        assert_eq!(count(ROUTINE), 0);
        assert_eq!(
            count("sql security definer comment '"),
            FENCE.matches(ROUTINE).count()
        );
    }

    #[test]
    fn an_exact_lock_ends_where_its_name_ends() {
        let body = |lock| guard_body(&rule("t", lock), "insert");
        assert!(body("ab").contains("x'0a61620a'"));
        assert!(body("ab%").contains("x'0a6162'"));
        assert!(body("%").contains("x'0a'"));
    }
}
