//! Assembles the fence's SQL from the files in `sql/`, and quotes names and texts. No I/O.

use gateway_core::config::machine_role;
use ring::digest;

use crate::config::MysqlConfig;

/// The version of the fence's schema that this gateway installs.
pub(crate) const VERSION: u32 = 8;

/// The revision within the fence's version. It rises with changes that earlier gateways need not
/// notice: they stop checking the guards of a later version.
pub(crate) const REVISION: u32 = 6;

/// The column types whose values have only one text form and so can be part of a lock name, as a
/// regular expression for the server.
pub(crate) const KEY_TYPES: &str = "^((tiny|small|medium|big)?int|decimal|uuid|(var)?char|\
    (tiny|medium|long)?text)([(][0-9,]+[)])?( unsigned)?$";

/// The type of a name that is looked up in the catalog. For one in another character set, MariaDB
/// lists all tables of the server.
const CATALOG_NAME: &str = "varchar(64) /*M! character set utf8mb3 collate utf8mb3_bin */";

/// A query for the global privileges of MariaDB's roles, which `information_schema.user_privileges`
/// leaves out. It knows the privileges that `gateway check` asks for, by their bits in
/// `mysql.global_priv`.
const ROLE_PRIVILEGES: &str = "select quote(r.user) as grantee,
          convert(p.name using utf8mb3) collate utf8mb3_bin as privilege_type
        from mysql.global_priv r
        join (select 1 as place, 'INSERT' as name union select 2, 'UPDATE'
          union select 3, 'DELETE' union select 4, 'CREATE' union select 5, 'DROP'
          union select 13, 'ALTER' union select 15, 'SUPER'
          union select 16, 'CREATE TEMPORARY TABLES' union select 18, 'EXECUTE'
          union select 23, 'CREATE ROUTINE' union select 24, 'ALTER ROUTINE'
          union select 27, 'TRIGGER' union select 29, 'DELETE HISTORY'
          union select 30, 'SET USER' union select 37, 'BINLOG REPLAY') p
          on cast(json_value(r.priv, '$.access') as unsigned) >> p.place & 1
       where r.priv regexp '\"is_role\": ?true'";

/// The comment of the table `fence.floor`, up to the number of the version.
pub(crate) const VERSION_PREFIX: &str = "lockd fence, version ";

/// The delimiter that ends each statement of an SQL script.
pub(crate) const DELIMITER: &str = "\n//\n";

/// The script that moves the in-memory tables of earlier versions to InnoDB. It runs after the
/// triggers have been updated.
pub(crate) const LEAVE_MEMORY: &str = include_str!("../sql/leave_memory.sql");

/// A grant that lets the fence's owner see tables that match a schema pattern and have no triggers
/// yet.
pub(crate) const SEE_ALL_TABLES: &str = "grant references on *.* to fence_owner@localhost";

const FENCE: [&str; 17] = [
    include_str!("../sql/schema.sql"),
    include_str!("../sql/rebuilds.sql"),
    include_str!("../sql/identity.sql"),
    include_str!("../sql/lookups.sql"),
    include_str!("../sql/records.sql"),
    include_str!("../sql/binding.sql"),
    include_str!("../sql/eras.sql"),
    include_str!("../sql/admission.sql"),
    include_str!("../sql/guard_routines.sql"),
    include_str!("../sql/batch.sql"),
    include_str!("../sql/poll.sql"),
    include_str!("../sql/sweep.sql"),
    include_str!("../sql/lost_holders.sql"),
    include_str!("../sql/inspection.sql"),
    include_str!("../sql/cells.sql"),
    include_str!("../sql/replicas.sql"),
    include_str!("../sql/version.sql"),
];
const GATEWAY_USER: &str = include_str!("../sql/gateway_user.sql");

/// The text with which the definition of each of the fence's stored routines begins.
const ROUTINE: &str = "create or replace definer = ";

/// The definer of all routines but one.
const OWNER: &str = "fence_owner@localhost ";

/// The account that ends connections: see `schema.sql`.
const TERMINATOR: &str = "/*M! fence_owner@localhost */ /*!80000 fence_owner@'127.0.0.1' */";

/// The last clause before the body in the definition of each stored routine.
const SECURITY: &str = "sql security definer";

/// Returns the script for the schema `fence` and the gateway's account, which the statements in
/// `create_account` create.
pub(crate) fn fence(config: &MysqlConfig, create_account: &str) -> String {
    let account = GATEWAY_USER
        .replace("{procedures}", &gateway_procedures())
        .replace("{machine_role}", machine_role::PATTERN)
        .replace("{user}", &identifier(&config.user))
        .replace("{create_account}", create_account);
    let fence = FENCE
        .concat()
        .replace("{version}", &format!("{VERSION_PREFIX}{VERSION}"))
        .replace("{revision}", &REVISION.to_string())
        .replace("{catalog_name}", CATALOG_NAME)
        .replace("{role_privileges}", ROLE_PRIVILEGES)
        .replace("{key_types}", KEY_TYPES);
    for_both_servers(&fence).replace("{terminator}", TERMINATOR) + &account
}

/// Returns a query for the procedures that a gateway may call, with the order of their grants.
fn gateway_procedures() -> String {
    let grants = GATEWAY_USER.lines().filter_map(|line| {
        let rest = line.strip_prefix("grant execute on procedure fence.")?;
        rest.split(' ').next()
    });
    let row = |(place, name)| format!("select {place} as place, '{name}' as name");
    Vec::from_iter(grants.enumerate().map(row)).join("\n        union all ")
}

/// Adapts a script for both MariaDB and MySQL. MySQL drops each routine first, because it cannot
/// replace one.
///
/// Each routine gets the digest of its text as its comment, and the statement before it names the
/// digest too. `install` skips both statements if a routine with that comment exists.
fn for_both_servers(sql: &str) -> String {
    let mut parts = sql.split(ROUTINE);
    let mut both = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (head, _) = part.split_once('(').unwrap_or((part, ""));
        let (_definer, routine) = head.split_once(' ').unwrap_or(("", head));
        let (text, rest) = part.split_once(DELIMITER).unwrap_or((part, ""));
        let (kind, name) = routine.split_once(' ').unwrap_or((routine, ""));
        // Released digests omit the usual definer, and unchanged routines must keep theirs.
        let hashed = text.strip_prefix(OWNER).unwrap_or(text);
        let digest = hex(&digest::digest(&digest::SHA256, hashed.as_bytes()).as_ref()[..16]);
        let drop = format!("drop {kind} if exists {name}");
        both += &format!("/* {digest} */ /*M! do 0 */ /*!80000 {drop} */{DELIMITER}");
        both += &ROUTINE.replace("or replace", "/*M! or replace */");
        both += &text.replacen(SECURITY, &format!("{SECURITY} comment '{digest}'"), 1);
        both += DELIMITER;
        both += rest;
    }
    both
}

/// Splits a script for the command-line client into its statements.
pub(crate) fn statements(sql: &str) -> impl Iterator<Item = &str> {
    let body = sql
        .split_once("delimiter //\n")
        .map_or(sql, |(_, body)| body);
    body.split(DELIMITER)
        .filter(|statement| !statement.trim().is_empty())
}

/// Returns a statement that aborts a generated SQL script with an error, because a script cannot
/// expand a schema pattern into tables.
pub(crate) fn refuse_pattern(command: &str) -> String {
    format!(
        "signal sqlstate '45000' set message_text = \
         'a rule names a pattern of schemas: run gateway {command} with --admin'"
    )
}

pub(crate) fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

pub(crate) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Encodes text as an SQL literal whose bytes do not depend on the connection's character set.
pub(crate) fn binary(text: &str) -> String {
    format!("x'{}'", hex(text.as_bytes()))
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_comment_hides_a_grant_from_debeziums_filter() {
        for statement in statements(&(FENCE.concat() + GATEWAY_USER)).map(str::trim) {
            let code = statement.lines().find(|line| !line.starts_with("--"));
            let is_grant = code.is_some_and(|line| line.starts_with("grant "));
            assert!(!is_grant || statement.starts_with("grant "), "{statement}");
        }
    }

    #[test]
    fn every_routine_can_be_installed_again() {
        let fence = FENCE.concat();
        let (sql, routines) = (for_both_servers(&fence), fence.matches(ROUTINE).count());
        let count = |part: &str| sql.matches(part).count();
        assert_eq!(count("/*!80000 drop procedure if exists fence.admit */"), 1);
        assert_eq!(count("create /*M! or replace */"), routines);
        assert_eq!(count("sql security definer comment '"), routines);
        assert_eq!(count(ROUTINE), 0);
    }
}
