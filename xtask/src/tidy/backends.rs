//! Keeps the gateway's core free of knowledge about any one database.
//!
//! `dependencies` keeps the backends' crates out of it. This check also finds their names in its
//! code and messages. Comment lines and tests may give them as examples. HTTP is no such name,
//! because the core itself speaks it for its store and its monitoring.

use super::{Finding, Source};

const CORE: &str = "gateway/core/src/";

const NAMES: [&str; 6] = ["postgres", "pg_", "mysql", "mariadb", "redis", "valkey"];

pub(super) fn check(source: &Source, findings: &mut Vec<Finding>) {
    if !source.path.starts_with(CORE) || source.path.ends_with("tests.rs") {
        return;
    }
    let mut is_test = false;
    for (index, line) in source.text.lines().enumerate() {
        is_test = line == "mod tests {" || (is_test && line != "}");
        let lower = line.trim_start().to_lowercase();
        if let Some(name) = NAMES.iter().find(|name| lower.contains(**name))
            && !(is_test || lower.starts_with("//"))
        {
            findings.push(Finding {
                path: source.path.clone(),
                line: index + 1,
                what: format!(
                    "the gateway's core names the backend `{name}`: move this into that \
                     backend's crate, and ask it through `Section` or `Backend`"
                ),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_is_found_only_in_the_code_of_the_core() {
        let text = "/// As in Redis.\nif is_MySQL {}\nmod tests {\n    postgres();\n}\nredis();";
        let lines = |path: &str| {
            let (path, text, mut findings) = (path.to_owned(), text.to_owned(), Vec::new());
            check(&Source { path, text }, &mut findings);
            Vec::from_iter(findings.iter().map(|it| it.line))
        };
        assert_eq!(lines("gateway/core/src/net.rs"), [2, 6]);
        assert_eq!(lines("gateway/mysql/src/lib.rs"), [0; 0]);
    }
}
