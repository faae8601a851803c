//! Recognises the statements that change rows, for `gateway drill`. The fence does not depend on
//! this, and a function that writes is not recognised.

use super::scanner::{Scanner, is_one_of, spans};

const VERBS: [&str; 6] = ["insert", "update", "delete", "merge", "truncate", "call"];

/// Returns the first words of the first statement that changes rows. They include no value.
pub(crate) fn first_write(text: &[u8]) -> Option<String> {
    spans(text).find_map(|span| {
        let mut rest = Scanner(text.get(span)?);
        let tokens: Vec<&[u8]> = std::iter::from_fn(|| rest.token()).collect();
        let words = tokens.get(verb_position(&tokens)?..)?.iter();
        let ends = ["(", "set", "where", "values", "select", "using", "as"];
        let words = words.take_while(|it| !is_one_of(it, &ends) && !it.contains(&b'\''));
        let words: Vec<_> = words.map(|it| String::from_utf8_lossy(it)).collect();
        Some(words.join(" ").replace(" . ", "."))
    })
}

fn verb_position(tokens: &[&[u8]]) -> Option<usize> {
    let first = tokens.first()?;
    if is_one_of(first, &["with"]) {
        // The parenthesis distinguishes a statement from `FOR UPDATE`.
        let mut pairs = tokens.iter().zip(tokens.iter().skip(1));
        let before = pairs.position(|(a, b)| is_one_of(a, &["(", ")"]) && is_one_of(b, &VERBS))?;
        return Some(before + 1);
    }
    let copies = is_one_of(first, &["copy"]) && tokens.iter().any(|it| is_one_of(it, &["stdin"]));
    (copies || is_one_of(first, &VERBS)).then_some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_named_without_their_values() {
        for (text, expected) in [
            ("begin; /* a */ UPDATE t SET a = 'secret'", Some("UPDATE t")),
            (
                r#"insert into "s"."t" values (1)"#,
                Some(r#"insert into "s"."t""#),
            ),
            (
                "with a as (select 1) delete from t where b",
                Some("delete from t"),
            ),
            ("copy t (a) from stdin", Some("copy t")),
            ("copy t to stdout", None),
            ("with a as (select from t for update) table a", None),
            ("select 'a; update t'", None),
        ] {
            assert_eq!(first_write(text.as_bytes()).as_deref(), expected, "{text}");
        }
    }
}
