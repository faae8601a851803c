//! Rules about any source file: its header, its size and the width of its lines.

use super::{Finding, Source};

/// The maximum number of lines in a source file.
const LINES_MAX: usize = 900;

/// The maximum number of characters in a source line.
const COLUMNS_MAX: usize = 100;

/// A word this long (a key, an address) cannot be wrapped, so its line may exceed the width limit.
const UNBREAKABLE_WORD: usize = 70;

pub(super) fn check(source: &Source, findings: &mut Vec<Finding>) {
    let mut report = |line: usize, what: String| {
        findings.push(Finding {
            path: source.path.clone(),
            line,
            what,
        });
    };
    if !source.text.starts_with("//!") {
        report(
            1,
            "no header: begin with `//!` and what the file is responsible for".into(),
        );
    }
    let lines = source.text.lines().count();
    if lines > LINES_MAX {
        report(
            LINES_MAX + 1,
            format!("{lines} lines, {LINES_MAX} are allowed: split it by concept"),
        );
    }
    for (index, line) in source.text.lines().enumerate() {
        let columns = line.chars().count();
        if columns > COLUMNS_MAX && can_be_broken(line) {
            report(
                index + 1,
                format!("{columns} columns, {COLUMNS_MAX} are allowed: break the line"),
            );
        }
    }
}

/// Returns whether a line could be wrapped: it is neither one long word nor a table row in a
/// comment.
fn can_be_broken(line: &str) -> bool {
    let comment = line.trim_start().trim_start_matches(['/', '!']);
    let long = |word: &str| word.chars().count() >= UNBREAKABLE_WORD;
    !comment.trim_start().starts_with('|') && !line.split_whitespace().any(long)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(text: &str) -> Vec<String> {
        let mut findings = Vec::new();
        let source = Source {
            path: "a/src/b.rs".into(),
            text: text.into(),
        };
        check(&source, &mut findings);
        findings.iter().map(Finding::to_string).collect()
    }

    fn assert_one(text: &str, expected: &str) {
        let found = findings(text);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with(expected), "{found:?}");
    }

    #[test]
    fn a_tidy_file_has_no_findings() {
        assert_eq!(
            findings("//! What it is for.\nfn f() {}\n"),
            Vec::<String>::new()
        );
    }

    #[test]
    fn a_file_without_a_header_is_found() {
        assert_one("fn f() {}\n", "a/src/b.rs:1: no header");
        assert_one("// f\nfn f() {}\n", "a/src/b.rs:1: no header");
    }

    #[test]
    fn a_file_with_too_many_lines_is_found() {
        assert_eq!(findings(&"//! a\n".repeat(LINES_MAX)), Vec::<String>::new());
        assert_one(
            &"//! a\n".repeat(LINES_MAX + 1),
            "a/src/b.rs:901: 901 lines",
        );
    }

    #[test]
    fn a_wide_line_is_found_unless_it_cannot_be_broken() {
        let wide = format!("//! a\n//{}\n", " é".repeat(50));
        assert_one(&wide, "a/src/b.rs:2: 102 columns");
        let key = format!("//! a\n// {}\n", "k".repeat(150));
        assert_eq!(findings(&key), Vec::<String>::new());
        let table = format!("//! a\n//! |{}\n", " b |".repeat(50));
        assert_eq!(findings(&table), Vec::<String>::new());
    }
}
