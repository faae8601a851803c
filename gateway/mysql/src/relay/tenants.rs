//! Tells whether a command is for a tenant whose table has no guard, as while its dump is restored.
//! The gateway refuses such commands, and keeps serving the other tenants.
//!
//! A command is for a tenant if that is the session's default schema, or the text names the schema.
//! A write through a view, routine or trigger of another schema is not recognised.

use std::collections::HashMap;

use gateway_core::rules::matches_pattern;

use crate::limits::{MYSQL_PREPARED_MAX, MYSQL_PREPARED_SPARE, MYSQL_SCHEMAS_MAX};
use crate::wire::command::{
    BULK_EXECUTE, CHANGE_USER, CLOSE, Command, EXECUTE, INIT_DB, LAST_PREPARED, PREPARE, QUERY,
};
use crate::wire::packet::{Fields, OK};
use crate::wire::statement::{qualifiers, used_schemas};

/// The tenants that one session uses. All names are in lower case, as some servers keep them.
#[derive(Clone, Debug, Default)]
pub(super) struct Tenants {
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
    pub(super) fn new<'a>(patterns: impl Iterator<Item = &'a String>, schema: &[u8]) -> Tenants {
        let mut tenants = Tenants {
            patterns: patterns.map(|pattern| pattern.to_lowercase()).collect(),
            ..Tenants::default()
        };
        tenants.default = tenants.among([schema]);
        tenants
    }

    pub(super) fn set_unguarded(&mut self, schemas: &[String]) {
        self.unguarded = schemas.iter().map(|it| it.to_lowercase()).collect();
    }

    /// Returns a tenant without a guard for which this command may be.
    pub(super) fn unguarded_in(&self, command: Command<'_>) -> Option<String> {
        if self.unguarded.is_empty() {
            return None;
        }
        let tenants = match (command.code(), command.statement()) {
            (Some(QUERY), _) => self.of_text(command.query_text().unwrap_or_default()),
            (Some(EXECUTE | BULK_EXECUTE), Some(LAST_PREPARED)) => self.last.clone(),
            (Some(EXECUTE | BULK_EXECUTE), Some(id)) => {
                self.prepared.get(&id).unwrap_or(&self.default).clone()
            }
            _ => Vec::new(),
        };
        tenants.into_iter().find(|it| self.unguarded.contains(it))
    }

    /// Notes a forwarded command, which may change the default schema or prepare a statement.
    pub(super) fn sent(&mut self, command: Command<'_>) {
        if self.patterns.is_empty() {
            return;
        }
        let schema = match command.payload() {
            [INIT_DB, schema @ ..] => Some(schema),
            [QUERY, ..] => command.query_text().and_then(|it| used_schemas(it).last()),
            [CHANGE_USER, credentials @ ..] => {
                let mut fields = Fields(credentials);
                let password = fields.text().and_then(|_| fields.u8());
                let behind = password.and_then(|length| fields.bytes(usize::from(length)));
                behind.and_then(|_| fields.text())
            }
            [PREPARE, text @ ..] => {
                self.last = self.of_text(text);
                None
            }
            [CLOSE, ..] => {
                self.prepared
                    .remove(&command.statement().unwrap_or_default());
                self.prepared
                    .shrink_to(2 * self.prepared.len() + MYSQL_PREPARED_SPARE);
                None
            }
            _ => None,
        };
        self.next = schema.map(|schema| self.among([schema]));
    }

    /// Notes the first packet of the server's answer to a preparation, which has the new ID.
    pub(super) fn prepared(&mut self, payload: &[u8]) {
        if let [OK, rest @ ..] = payload
            && let Some(id) = rest.first_chunk()
            && !self.patterns.is_empty()
            && self.prepared.len() < MYSQL_PREPARED_MAX
        {
            self.prepared.insert(*id, self.last.clone());
        }
    }

    /// Notes the end of an answer. After an error, an earlier `USE` of the command may have run.
    pub(super) fn answered(&mut self, succeeded: bool) {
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
    pub(super) fn reset(&mut self) {
        self.prepared = HashMap::new();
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
    use crate::wire::packet::{header, packet};
    use crate::wire::response::Dialect;

    fn read(payload: &[u8]) -> Command<'static> {
        let bytes = packet(0, payload).leak();
        Command::read(header(bytes).unwrap(), bytes, Dialect::default()).unwrap()
    }

    #[test]
    fn closed_statements_give_their_memory_back() {
        let mut tenants = Tenants::new(["tenant*".to_owned()].iter(), b"tenant_a");
        let ids = || (0..1000_u32).map(u32::to_le_bytes);
        ids().for_each(|id| tenants.prepared(&[&[OK][..], &id].concat()));
        assert_eq!(tenants.prepared.len(), 1000);
        ids().for_each(|id| tenants.sent(read(&[&[CLOSE][..], &id].concat())));
        assert!(tenants.prepared.capacity() <= 2 * MYSQL_PREPARED_SPARE);
    }

    #[test]
    fn a_command_is_for_its_default_schema_and_the_schemas_that_it_names() {
        let patterns = ["tenant*".to_owned()];
        let mut tenants = Tenants::new(patterns.iter(), b"tenant_a");
        tenants.sent(read(b"\x16delete from tenant_b.t"));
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
            let found = tenants.unguarded_in(read(command));
            assert_eq!(found.is_some(), is_refused, "{}", command.escape_ascii());
        }
        for (command, succeeded, is_refused) in [
            (&b"\x02tenant_b"[..], true, true),
            (b"\x03use shop", false, true),
            (b"\x03use `shop`", true, false),
            (b"\x11app\0\x02\0\0tenant_b\0", true, true),
        ] {
            tenants.sent(read(command));
            tenants.answered(succeeded);
            let found = tenants.unguarded_in(read(b"\x03delete from t"));
            assert_eq!(found.is_some(), is_refused, "{}", command.escape_ascii());
        }
    }
}
