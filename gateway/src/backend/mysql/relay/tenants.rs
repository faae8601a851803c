//! Tells whether a command is for a tenant whose table has no guard, as while its dump is restored.
//! The gateway refuses such commands, and keeps serving the other tenants. No I/O.
//!
//! A command is for a tenant if that is the session's default schema, or the text names the schema.
//! A write through a view, routine or trigger of another schema is not recognised.

use std::collections::HashMap;

use crate::backend::mysql::wire::command::{CHANGE_USER, LAST_PREPARED, PREPARE, query_text};
use crate::backend::mysql::wire::packet::{Fields, OK};
use crate::backend::mysql::wire::response::Dialect;
use crate::backend::mysql::wire::statement::{qualifiers, used_schemas};
use crate::limits::{MYSQL_PREPARED_MAX, MYSQL_SCHEMAS_MAX};
use crate::rules::matches_pattern;

/// The tenants that one session uses. All names are in lower case, as some servers keep them.
#[derive(Debug, Default)]
pub(crate) struct Tenants {
    /// The patterns of the tenants' schemas. If there are none, nothing is tracked.
    patterns: Vec<String>,
    unguarded: Vec<String>,
    /// The tenants that may be the default schema: several after a failed `USE`.
    default: Vec<String>,
    /// The default schema if the command in flight succeeds.
    next: Option<Vec<String>>,
    /// The tenants of the statement that was last sent for preparation.
    last: Vec<String>,
    prepared: HashMap<[u8; 4], Vec<String>>,
}

impl Tenants {
    pub(crate) fn new<'a>(patterns: impl Iterator<Item = &'a String>, schema: &[u8]) -> Tenants {
        let mut tenants = Tenants {
            patterns: patterns.map(|pattern| pattern.to_lowercase()).collect(),
            ..Tenants::default()
        };
        tenants.default = tenants.among([schema]);
        tenants
    }

    pub(crate) fn set_unguarded(&mut self, schemas: &[String]) {
        self.unguarded = schemas.iter().map(|it| it.to_lowercase()).collect();
    }

    /// Returns a tenant without a guard for which this command may be.
    pub(crate) fn unguarded_in(&self, payload: &[u8], dialect: Dialect) -> Option<String> {
        if self.unguarded.is_empty() {
            return None;
        }
        let tenants = match payload {
            [0x03, body @ ..] => self.of_text(query_text(body, dialect).unwrap_or_default()),
            [0x17 | 0xfa, id @ ..] if id == LAST_PREPARED => self.last.clone(),
            [0x17 | 0xfa, id @ ..] => self.prepared.get(id).unwrap_or(&self.default).clone(),
            _ => Vec::new(),
        };
        tenants.into_iter().find(|it| self.unguarded.contains(it))
    }

    /// Notes a forwarded command, which may change the default schema or prepare a statement.
    pub(crate) fn sent(&mut self, payload: &[u8], dialect: Dialect) {
        if self.patterns.is_empty() {
            return;
        }
        let schema = match payload {
            [0x02, schema @ ..] => Some(schema),
            [0x03, body @ ..] => query_text(body, dialect).and_then(|it| used_schemas(it).last()),
            [CHANGE_USER, login @ ..] => {
                let mut fields = Fields(login);
                let password = fields.text().and_then(|_| fields.u8());
                let behind = password.and_then(|length| fields.bytes(usize::from(length)));
                behind.and_then(|_| fields.text())
            }
            [PREPARE, text @ ..] => {
                self.last = self.of_text(text);
                None
            }
            [0x19, id @ ..] => {
                self.prepared.remove(id);
                None
            }
            _ => None,
        };
        self.next = schema.map(|schema| self.among([schema]));
    }

    /// Notes the first packet of the server's answer to a preparation, which has the new ID.
    pub(crate) fn prepared(&mut self, payload: &[u8]) {
        if let [OK, rest @ ..] = payload
            && let Some(id) = rest.first_chunk()
            && !self.patterns.is_empty()
            && self.prepared.len() < MYSQL_PREPARED_MAX
        {
            self.prepared.insert(*id, self.last.clone());
        }
    }

    /// Notes the end of an answer. After an error, an earlier `USE` of the command may have run.
    pub(crate) fn answered(&mut self, succeeded: bool) {
        if let Some(mut next) = self.next.take() {
            if !succeeded {
                next.append(&mut self.default);
                next.dedup();
                next.truncate(MYSQL_SCHEMAS_MAX);
            }
            self.default = next;
        }
    }

    /// Forgets the prepared statements, after the server has reset the session.
    pub(crate) fn reset(&mut self) {
        self.prepared.clear();
    }

    fn of_text(&self, text: &[u8]) -> Vec<String> {
        let mut tenants = self.among(used_schemas(text).chain(qualifiers(text)));
        tenants.extend_from_slice(&self.default);
        tenants
    }

    /// Returns the names that are schemas of tenants, without duplicates.
    fn among<'a>(&self, names: impl IntoIterator<Item = &'a [u8]>) -> Vec<String> {
        let lower = |name| String::from_utf8_lossy(name).to_lowercase();
        let is_tenant = |name: &String| self.patterns.iter().any(|it| matches_pattern(it, name));
        let mut tenants: Vec<_> = names.into_iter().map(lower).filter(is_tenant).collect();
        tenants.sort_unstable();
        tenants.dedup();
        tenants
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_for_its_default_schema_and_the_schemas_that_it_names() {
        let (patterns, dialect) = (["tenant*".to_owned()], Dialect::default());
        let mut tenants = Tenants::new(patterns.iter(), b"tenant_a");
        tenants.sent(b"\x16delete from tenant_b.t", dialect);
        tenants.prepared(b"\0\x07\0\0\0");
        tenants.set_unguarded(&["tenant_b".to_owned(), "tenant-c".to_owned()]);
        for (command, is_refused) in [
            (&b"\x03update t set t.v = 'tenant_b.t'"[..], false),
            (
                b"\x03update my_tenant_b.t, tenant_bb.t set tenant_b = 1",
                false,
            ),
            (b"\x03update Tenant_B /* */ . t set v = ''", true),
            (b"\x03update `tenant-c`.`t` set v = 1", true),
            (b"\x03use tenant_b; delete from t; use tenant_a", true),
            (b"\x17\x07\0\0\0", true),
            (b"\x17\x08\0\0\0", false),
        ] {
            let found = tenants.unguarded_in(command, dialect);
            assert_eq!(found.is_some(), is_refused, "{}", command.escape_ascii());
        }
        for (command, succeeded, is_refused) in [
            (&b"\x02tenant_b"[..], true, true),
            (b"\x03use shop", false, true),
            (b"\x03use `shop`", true, false),
            (b"\x11app\0\x02\0\0tenant_b\0", true, true),
        ] {
            tenants.sent(command, dialect);
            tenants.answered(succeeded);
            let found = tenants.unguarded_in(b"\x03delete from t", dialect);
            assert_eq!(found.is_some(), is_refused, "{}", command.escape_ascii());
        }
    }
}
