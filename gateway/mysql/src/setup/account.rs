//! Builds the statements that create the gateway's account and set its password. No I/O.
//!
//! A reader of the binary log must not learn that password. MySQL logs a hash by itself. MariaDB
//! logs `CREATE USER` and `ALTER USER` as they were sent, comments included, so it gets a hash.
//! With a password policy it refuses hashes, and gets `SET PASSWORD`, which it logs with a hash
//! too.

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::script::{DELIMITER, identifier, literal};
use crate::config::MysqlConfig;

/// The errors of `CREATE USER` and `ALTER USER` for a hash that a password policy cannot validate.
const HASH_REFUSED: &str = "1290, 1396";

/// Returns the statement that creates the account, unless it exists.
pub(crate) fn create(config: &MysqlConfig, is_mariadb: bool) -> String {
    let account = name(config);
    let create = format!("create user if not exists {account}");
    let Some(password) = &config.password else {
        return create;
    };
    // A policy demands a password at the creation. That one is logged, so the account stays locked
    // until it has the real one.
    let start = literal(&format!("create user {account} identified by 'Aa1!"));
    let under_policy = format!(
        "begin
    execute immediate concat({start}, sha2(concat(uuid(), rand()), 256), ''' account lock');
    begin
      declare exit handler for sqlexception begin drop user {account}; resignal; end;
      {};
    end;
    alter user {account} account unlock;
  end",
        set_password(&account, password)
    );
    identified(&create, password, &under_policy, is_mariadb)
}

/// Returns the statements of [`create`] for a script that either server may run.
pub(crate) fn create_in_either(config: &MysqlConfig) -> String {
    // Keep the two apart, or MariaDB would log MySQL's statement as a comment.
    format!(
        "/*M! {} */ /*!80000 do 0 */{DELIMITER}/*M! do 0 */ /*!80000 {} */",
        create(config, true),
        create(config, false)
    )
}

/// Returns the statement that gives the account the configured password, if there is one.
pub(crate) fn change_password(config: &MysqlConfig, is_mariadb: bool) -> Option<String> {
    let (account, password) = (name(config), config.password.as_ref()?);
    let (alter, under_policy) = (
        format!("alter user {account}"),
        set_password(&account, password),
    );
    Some(identified(&alter, password, &under_policy, is_mariadb))
}

/// Adds the password to `CREATE USER` or `ALTER USER`. MariaDB runs `under_policy` instead if it
/// refuses the hash.
fn identified(statement: &str, password: &str, under_policy: &str, is_mariadb: bool) -> String {
    if !is_mariadb {
        return format!("{statement} identified by {}", quoted(password));
    }
    format!(
        "begin not atomic
  declare exit handler for {HASH_REFUSED} {under_policy};
  {statement} identified by password '{}';
end",
        native_hash(password)
    )
}

fn set_password(account: &str, password: &str) -> String {
    format!(
        "set password for {account} = password({})",
        quoted(password)
    )
}

fn name(config: &MysqlConfig) -> String {
    format!("{}@'%'", identifier(&config.user))
}

/// Quotes a password so that it neither opens nor closes a comment that a server skips.
fn quoted(password: &str) -> String {
    literal(password).replace('*', "\\*").replace('/', "\\/")
}

/// Returns the hash that `mysql_native_password` stores for a password.
fn native_hash(password: &str) -> String {
    if password.is_empty() {
        return String::new();
    }
    let once = digest(&SHA1_FOR_LEGACY_USE_ONLY, password.as_bytes());
    let twice = digest(&SHA1_FOR_LEGACY_USE_ONLY, once.as_ref());
    format!("*{}", data_encoding::HEXUPPER.encode(twice.as_ref()))
}
