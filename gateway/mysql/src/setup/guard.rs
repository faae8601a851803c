//! Builds the triggers that guard one table, and recognises them in the catalog. No I/O.

use gateway_core::net::upstream::CallError;
use gateway_core::rules::{LockPattern, Piece, TableLock, TableRule};
use gateway_core::telemetry::findings::Finding;
use mysql_async::Row;
use ring::digest;

use super::script::{binary, hex, identifier, literal};
use crate::wire::connection::field;

const BODY: &str = include_str!("../sql/guard_body.sql");
const COVER: &str = include_str!("../sql/guard_cover.sql");
const ROW_FAILS: &str = include_str!("../sql/guard_row_fails.sql");

/// An SQL expression that describes the writer's tickets at the end of an `FN002` message.
const PRESENTED: &str = "coalesce(concat('only tickets of other locks: ', \
    cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') \
    as char character set utf8mb4)), 'none')";

/// The events that fire a row trigger.
pub(crate) const EVENTS: [&str; 3] = ["insert", "update", "delete"];

/// The account that the fence's triggers run as.
const OWNER: &str = "fence_owner@localhost";

/// Longest name of a trigger, bytes.
const NAME_BYTES_MAX: usize = 64;

/// The name prefixes of the fence's triggers, and of the temporary copies that guard a table while
/// its triggers are replaced.
const GUARD: &str = "fence";
const STAND_IN: &str = "fencing";

/// The system schemas, which no schema pattern in a guard rule matches.
const OWN_SCHEMAS: [&str; 5] = [
    "fence",
    "information_schema",
    "mysql",
    "performance_schema",
    "sys",
];

pub(crate) fn is_own_schema(schema: &str) -> bool {
    OWN_SCHEMAS.contains(&schema)
}

/// A trigger of the fence, as the catalog has it.
pub(crate) struct Trigger {
    /// The trigger's name; empty if the installed fence is too old to report it.
    pub(crate) name: String,
    pub(crate) event: String,
    timing: String,
    body: String,
}

impl Trigger {
    /// Parses a table's triggers from the result of `fence.look_at_table`.
    pub(crate) fn all(rows: &[Row]) -> Result<Vec<Trigger>, CallError> {
        let mut triggers = Vec::new();
        for row in rows {
            if field::<Option<String>>(row, 3)?.as_deref() == Some(OWNER) {
                triggers.push(Trigger {
                    name: field(row, 6).unwrap_or_default(),
                    event: field::<String>(row, 1)?.to_lowercase(),
                    timing: field::<String>(row, 4)?.to_lowercase(),
                    body: field(row, 2)?,
                });
            }
        }
        Ok(triggers)
    }

    /// Whether this trigger is exactly the one that this gateway version would install for the
    /// guard rule.
    pub(crate) fn is_current(&self, rule: &TableRule) -> bool {
        self.timing == timing(&rule.lock) && self.body == body(rule, &self.event)
    }

    /// Whether the trigger requires the locks that the guard rule names. It may still come from
    /// another version, or name another lock for migrations.
    pub(crate) fn enforces(&self, rule: &TableRule) -> bool {
        let demands = |(wanted, _): &(String, String)| {
            self.body.contains(&format!("instr(carried, {wanted})"))
        };
        self.timing == timing(&rule.lock)
            && self.body.contains("'FN001'")
            && wanted(rule, &self.event).iter().all(demands)
    }
}

/// Returns the statements that let the fence's owner run the triggers of a table.
pub(crate) fn grants(rule: &TableRule) -> Vec<String> {
    let columns = columns(&rule.lock);
    let names: Vec<_> = columns.iter().map(|name| identifier(name)).collect();
    let select = match names.is_empty() {
        true => String::new(),
        false => format!("select ({}), ", names.join(", ")),
    };
    let (schema, table) = (literal(&rule.schema), literal(&rule.table));
    let check = |column: &str| {
        format!(
            "call fence.check_column({schema}, {table}, {})",
            literal(column)
        )
    };
    let grant = format!("grant {select}trigger on {} to {OWNER}", quoted(rule));
    [grant]
        .into_iter()
        .chain(columns.into_iter().map(check))
        .collect()
}

/// Returns the statement that lets the fence's owner run the triggers in every schema of a pattern,
/// so that a tenant made from another tenant's dump works at once.
pub(crate) fn grant_on_pattern(rule: &TableRule) -> String {
    let escaped = rule.schema.replace('\\', "\\\\").replace('_', "\\_");
    let schemas = identifier(&escaped.replace('%', "\\%").replace('*', "%"));
    let select = match rule.lock {
        TableLock::Any(_) => "",
        TableLock::OfRow(_) => "select, ",
    };
    format!("grant {select}trigger on {schemas}.* to {OWNER}")
}

/// Returns the statements that install a trigger on MariaDB or MySQL, replacing any old one. MySQL
/// cannot replace a trigger, so a copy guards the table in the meantime.
pub(crate) fn replace(rule: &TableRule, event: &str) -> Vec<String> {
    let mut statements = renewal(rule, event, &[], |_| true, false);
    let stand_in = name(&rule.table, STAND_IN, event);
    let drop_stand_in = drop_trigger(&rule.schema, &stand_in);
    let create_stand_in = create(rule, event, &stand_in, "");
    statements.splice(2..2, [drop_stand_in.clone(), create_stand_in]);
    statements.push(drop_stand_in);
    statements
}

/// Returns the fewest statements that bring the `present` triggers up to date for one event.
/// `may_be_taken` tells whether another table may have a trigger of a given name.
pub(crate) fn renewal(
    rule: &TableRule,
    event: &str,
    present: &[Trigger],
    may_be_taken: impl Fn(&str) -> bool,
    is_mariadb: bool,
) -> Vec<String> {
    let [guard, stand_in] = [GUARD, STAND_IN].map(|prefix| name(&rule.table, prefix, event));
    let find = |name: &str| present.iter().find(|trigger| trigger.name == name);
    let (old, mut has_stand_in) = (find(&guard), find(&stand_in).is_some());
    let mut statements = Vec::new();
    if !old.is_some_and(|trigger| trigger.is_current(rule)) {
        let names = [&rule.schema, &rule.table, &guard].map(|name| literal(name));
        // The trigger does not name its schema, so that a dump can be loaded into another one.
        statements.push(format!("use {}", identifier(&rule.schema)));
        if old.is_none() && may_be_taken(&guard) {
            statements.push(format!("call fence.take_over({})", names.join(", ")));
        }
        if is_mariadb {
            statements.push(create(rule, event, &guard, "or replace "));
        } else {
            if old.is_some() && !has_stand_in {
                statements.push(create(rule, event, &stand_in, ""));
                has_stand_in = true;
            }
            statements.push(drop_trigger(&rule.schema, &guard));
            statements.push(create(rule, event, &guard, ""));
        }
    }
    statements.extend(has_stand_in.then(|| drop_trigger(&rule.schema, &stand_in)));
    // A renamed table keeps the triggers of its former name, which would outlive a change of its
    // rule. Some servers ignore the case of a trigger's name.
    let own = [guard, stand_in].map(|name| name.to_lowercase());
    let former = present
        .iter()
        .filter(|it| it.event == event && !own.contains(&it.name.to_lowercase()));
    statements.extend(former.map(|it| drop_trigger(&rule.schema, &it.name)));
    statements
}

/// Returns the statement that drops the fence's trigger on a table for one event (insert, update or
/// delete).
pub(crate) fn drop_guard(schema: &str, table: &str, event: &str) -> String {
    drop_trigger(schema, &name(table, GUARD, event))
}

pub(crate) fn drop_trigger(schema: &str, name: &str) -> String {
    let (schema, name) = (identifier(schema), identifier(name));
    format!("drop trigger if exists {schema}.{name}")
}

/// Returns the name of a rule's table, quoted for SQL.
pub(crate) fn quoted(rule: &TableRule) -> String {
    format!("{}.{}", identifier(&rule.schema), identifier(&rule.table))
}

/// Returns the columns whose values form the name of a row's lock.
pub(crate) fn columns(lock: &TableLock) -> Vec<&str> {
    let TableLock::OfRow(lock) = lock else {
        return Vec::new();
    };
    let columns = lock.pieces().filter_map(|piece| match piece {
        Piece::Column(name) => Some(name),
        Piece::Text(_) => None,
    });
    columns.collect()
}

/// Reports a guard rule whose schema pattern matches no table, because it may be misspelt.
pub(crate) fn unmatched_pattern(rule: &TableRule) -> Finding {
    let remedy = "correct the guard rule, unless its tables are yet to be created";
    Finding::note(format!("no table matches {rule}"), Some(remedy.into()))
}

/// Warns of a key column whose collation treats different texts as equal, because each spelling of
/// one key would have its own lock.
pub(crate) fn loose_collation(
    rule: &TableRule,
    column: &str,
    data_type: &str,
    collation: Option<&str>,
) -> Option<Finding> {
    let collation = collation?;
    // The server returns `char` values without trailing spaces, so such spaces cannot change a
    // lock's name.
    let keeps_spaces =
        data_type == "char" || collation.contains("_nopad_") || collation.contains("_0900_");
    let equal = match (collation.ends_with("_bin"), keeps_spaces) {
        (true, true) => return None,
        (true, false) => "trailing spaces",
        (false, true) => "case or accents",
        (false, false) => "case, accents or trailing spaces",
    };
    Some(Finding::note(
        format!(
            "{rule}.{column} has the collation {collation}: texts that differ in {equal} can be \
             one key, but name different locks, so two holders can write for that key"
        ),
        Some(format!(
            "give {column} the collation utf8mb4_nopad_bin (in MySQL utf8mb4_0900_bin), or name \
             the lock by an integer or uuid column"
        )),
    ))
}

fn create(rule: &TableRule, event: &str, name: &str, or_replace: &str) -> String {
    format!(
        "create {or_replace}definer = {OWNER} trigger {}\n  {} {event} on {} for each row\n{}",
        identifier(name),
        timing(&rule.lock),
        identifier(&rule.table),
        body(rule, event)
    )
}

/// Returns the name of a trigger. One that would be too long ends in a digest of the table's name.
fn name(table: &str, prefix: &str, event: &str) -> String {
    let initial = event.get(..1).unwrap_or_default();
    let mut name = format!("{prefix}_{initial}_{table}");
    if name.len() > NAME_BYTES_MAX {
        let digest = hex(&digest::digest(&digest::SHA256, table.as_bytes()).as_ref()[..8]);
        while name.len() + 1 + digest.len() > NAME_BYTES_MAX {
            name.pop();
        }
        name = format!("{name}_{digest}");
    }
    name
}

/// A row's lock is known only after the row is written: the server may generate its key, and other
/// triggers may change it.
fn timing(lock: &TableLock) -> &'static str {
    match lock {
        TableLock::Any(_) => "before",
        TableLock::OfRow(_) => "after",
    }
}

/// Builds a trigger's body. It locks the fence's row for the writer's connection until the
/// transaction ends: exclusively, because XA PREPARE gives up share locks before the transaction
/// takes effect. Under LOCK TABLES only a share lock is possible (error 1442), and XA is not. The
/// body has no comments, because the command-line client would remove them.
fn body(rule: &TableRule, event: &str) -> String {
    let migration = rule
        .lock
        .migration_lock()
        .map(|lock| exactly(lock.as_str()));
    let mut covers = String::new();
    for (wanted, no_ticket) in wanted(rule, event) {
        let is_in = |list: &str| {
            let locks = [&wanted].into_iter().chain(&migration);
            let tests: Vec<_> = locks
                .map(|lock| format!("instr({list}, {lock}) > 0"))
                .collect();
            tests.join(" or ")
        };
        covers += &COVER
            .replace("{refuse_uncovered}", &refusal(rule, event, "FN002"))
            .replace("{is_carried}", &is_in("carried"))
            .replace("{is_added}", &is_in("a.carried"))
            .replace("{no_ticket}", &no_ticket);
    }
    let when_it_fails = match &rule.lock {
        TableLock::Any(_) => String::new(),
        TableLock::OfRow(_) => {
            ROW_FAILS.replace("{refuse_undecided}", &refusal(rule, event, "FN004"))
        }
    };
    let body = BODY.replace("{when_it_fails}", &when_it_fails);
    let body = body.replace("{refuse_stale}", &refusal(rule, event, "FN001"));
    body.replace("{covers}", covers.trim_end())
        .trim_end()
        .to_owned()
}

/// Builds the statements with which a trigger refuses a write. Before the row is written an error
/// is enough, even if a handler catches it. Afterwards the whole statement has to be aborted, and
/// after a bulk insert the whole transaction.
fn refusal(rule: &TableRule, event: &str, code: &str) -> String {
    let (schema, table) = (literal(&rule.schema), literal(&rule.table));
    let refuse = format!("fence.refuse('{code}', told, {schema}, {table})");
    match rule.lock {
        TableLock::Any(_) => format!(
            "signal sqlstate '{code}' set mysql_errno = 1644, message_text = told,\n      \
             schema_name = {schema}, table_name = {table}"
        ),
        TableLock::OfRow(_) if event == "insert" => format!(
            "if fence.may_keep_row() then\n      \
               set ended = field(1, {refuse}, fence.disconnect());\n    \
             else\n      \
               set ended = field(1, {refuse}, fence.stop());\n    \
             end if"
        ),
        TableLock::OfRow(_) => format!("set ended = field(1, {refuse}, fence.stop())"),
    }
}

/// Returns the text that a trigger must find in the writer's list of locks, with the error message
/// if it is missing. An update has two such pairs: for the old row and for the new one.
fn wanted(rule: &TableRule, event: &str) -> Vec<(String, String)> {
    let lock = match &rule.lock {
        TableLock::OfRow(lock) => lock,
        TableLock::Any(pattern) => {
            let wanted = match pattern {
                LockPattern::Exact(name) => exactly(name.as_str()),
                LockPattern::Prefix(prefix) => binary(&format!("\n{prefix}")),
            };
            let message = format!("a write to {rule} needs a ticket of {pattern}, and has ");
            let message = format!("concat({}, {PRESENTED})", preserved(&message));
            return vec![(wanted, message)];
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
        let message = literal(&format!("a write to {rule} needs the ticket of lock "));
        let null = preserved(&format!(
            "a null in a column of {lock} names no lock of {rule}"
        ));
        (
            // No lock name contains a newline, but a row's key may. Such a key must match no lock.
            format!("if(instr({name}, x'0a') > 0, null, concat(x'0a', {name}, x'0a'))"),
            format!(
                "coalesce(concat({message}, cast({name} as char character set utf8mb4), \
                 ' and has ', {PRESENTED}), {null})"
            ),
        )
    };
    rows.iter().map(of_row).collect()
}

/// Encodes a text for a trigger's body, so that [`Trigger::is_current`] finds it in the catalog.
/// The catalog's copy of a literal loses its escapes, and the characters that `utf8mb3` lacks.
fn preserved(text: &str) -> String {
    match text.contains(|it| matches!(it, '\\' | '\'' | '\u{10000}'..)) {
        true => format!("cast({} as char character set utf8mb4)", binary(text)),
        false => literal(text),
    }
}

/// Builds the search text for exactly this lock. In a connection's list of locks, each name stands
/// between newlines.
fn exactly(lock: &str) -> String {
    binary(&format!("\n{lock}\n"))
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
    fn names_are_quoted_and_placeholders_filled() {
        let sql = replace(&rule("Or`ders", "it's\\%"), "insert").join("\n");
        let message = binary("a write to shop.Or`ders needs a ticket of it's\\%, and has ");
        for part in ["trigger `fence_i_Or``ders`", "x'0a697427735c'", &message] {
            assert!(sql.contains(part), "{part}: {sql}");
        }
        assert!(!sql.contains('{'), "{sql}");
        let of_row = body(&rule("t", "t/{id}"), "insert");
        assert!(!of_row.replace("t/{id}", "").contains('{'), "{of_row}");
    }

    #[test]
    fn a_message_that_the_catalog_preserves_stays_a_literal() {
        let body = body(&rule("t", "größe \"1\"/%"), "insert");
        assert!(
            body.contains("ticket of größe \"1\"/%, and has '"),
            "{body}"
        );
    }

    #[test]
    fn an_exact_lock_ends_where_its_name_ends() {
        let body = |lock| body(&rule("t", lock), "insert");
        assert!(body("ab").contains("x'0a61620a'"));
        assert!(body("ab%").contains("x'0a6162'"));
        assert!(body("%").contains("x'0a'"));
    }

    #[test]
    fn long_names_stay_distinct_and_short_ones_unchanged() {
        let short = "t".repeat(56);
        assert_eq!(name(&short, GUARD, "insert"), format!("fence_i_{short}"));
        let long = |last: &str| name(&("ä".repeat(63) + last), STAND_IN, "insert");
        assert!(long("a").len() <= NAME_BYTES_MAX && long("a") != long("b"));
    }

    #[test]
    fn only_exact_collations_pass_without_a_note() {
        for (data_type, collation, is_loose) in [
            ("int", None, false),
            ("varchar", Some("utf8mb4_nopad_bin"), false),
            ("text", Some("utf8mb4_0900_bin"), false),
            ("char", Some("ascii_bin"), false),
            ("varchar", Some("utf8mb4_bin"), true),
            ("varchar", Some("utf8mb4_0900_ai_ci"), true),
            ("char", Some("latin1_swedish_ci"), true),
        ] {
            let note = loose_collation(&rule("t", "t/{k}"), "k", data_type, collation);
            assert_eq!(note.is_some(), is_loose, "{data_type} {collation:?}");
        }
    }
}
