//! Inserts pauses into the text of a stored routine. Knows no particular routine, so new statements
//! and routines get their pauses too.

/// The first words of the statements that get a pause if they name one of the fence's tables.
const QUERIES: [&str; 9] = [
    "select", "insert", "update", "delete", "replace", "with", "perform", "lock", "exit",
];

/// The first words of the statements that always get a pause. `open` runs a cursor's query.
const ALWAYS: [&str; 4] = ["commit", "rollback", "kill", "open"];

/// The words after which a statement begins without a semicolon.
const OPENERS: [&str; 6] = ["begin", "then", "else", "loop", "repeat", "do"];

/// The number of a statement's words that name it in a printed schedule.
const LABEL_WORDS: usize = 10;

/// Puts `pause('label');` before each statement through which the routine can affect or observe
/// another connection.
pub(super) fn insert(routine: &str, source: &str, tables: &[String], pause: &str) -> String {
    let (mut result, mut rest, mut previous) = (String::new(), source, "");
    while !rest.is_empty() {
        let comment_end = [("--", "\n"), ("/*", "*/")]
            .into_iter()
            .find_map(|(start, end)| rest.starts_with(start).then_some(end));
        let piece = match comment_end {
            Some(end) => rest.split_inclusive(end).next().unwrap(),
            None => rest.split_inclusive(char::is_whitespace).next().unwrap(),
        };
        if comment_end.is_none() && !piece.trim().is_empty() {
            let statement = rest.split(';').next().unwrap();
            let is_upsert = previous == "do" && statement.split_whitespace().nth(1) == Some("set");
            let is_start = previous.ends_with(';') || OPENERS.contains(&previous) && !is_upsert;
            if is_start && is_shared(statement, tables) {
                let words = Vec::from_iter(statement.split_whitespace().take(LABEL_WORDS));
                let label = words.join(" ").replace(['\'', '\\'], "");
                result += &format!("{pause}('  {routine}: {label}'); ");
            }
            previous = piece.trim();
        }
        result += piece;
        rest = &rest[piece.len()..];
    }
    result
}

fn is_shared(statement: &str, tables: &[String]) -> bool {
    let mut words = statement.split(|c: char| !c.is_alphanumeric() && !"._".contains(c));
    let first = words.next().unwrap();
    let is_shared = |word| word == "pg_terminate_backend" || tables.iter().any(|it| it == word);
    ALWAYS.contains(&first) || QUERIES.contains(&first) && words.any(is_shared)
}

#[test]
fn only_whole_statements_that_share_state_get_a_pause() {
    let source = "begin select 1; -- then commit;\n if a then delete from t; end if; \
                  /* ; commit; */ insert u on conflict do update set a = t; commit; end";
    assert_eq!(
        insert("r", source, &["t".into()], "p"),
        "begin select 1; -- then commit;\n if a then p('  r: delete from t'); delete from t; \
         end if; /* ; commit; */ p('  r: insert u on conflict do update set a = t'); \
         insert u on conflict do update set a = t; p('  r: commit'); commit; end"
    );
}
