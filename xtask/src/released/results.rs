//! Reads the reports of the clients' test runners, and compares them with the expected failures.

use std::path::{Path, PathBuf};

use crate::Failure;

/// The outcome of one suite.
#[derive(Debug, Default)]
pub(super) struct Results {
    passed: usize,
    failed: Vec<String>,
}

impl Results {
    /// Reads the XML of pytest or Maven. A test is named `module::test` or `Class::test`.
    pub(super) fn of_junit(report: &str) -> Results {
        let mut results = Results::default();
        for case in report.split("<testcase").skip(1) {
            let attribute = |name: &str| {
                let (_, rest) = case.split_once(&format!(" {name}=\"")).unwrap_or_default();
                rest.split('"').next().unwrap_or_default()
            };
            if case.contains("<failure") || case.contains("<error") {
                let class = attribute("classname")
                    .rsplit('.')
                    .next()
                    .unwrap_or_default();
                results
                    .failed
                    .push(format!("{class}::{}", attribute("name")));
            } else if !case.contains("<skipped") {
                results.passed += 1;
            }
        }
        results
    }

    /// Reads the TAP of Node.js. A test is named `suite > test`.
    pub(super) fn of_tap(report: &str) -> Results {
        let mut results = Results::default();
        let mut path = Vec::new();
        for line in report.lines() {
            let text = line.trim_start();
            let depth = (line.len() - text.len()) / 4;
            if let Some(name) = text.strip_prefix("# Subtest: ") {
                path.truncate(depth);
                path.push(name);
            } else if text.starts_with("not ok ") {
                path.truncate(depth + 1);
                results.failed.push(path.join(" > "));
            } else if text.starts_with("ok ") && !text.contains("# SKIP") {
                results.passed += 1;
            }
        }
        results.without_parents(" > ")
    }

    /// Adds each error of the TypeScript compiler as a failure, named `file(line,column)`.
    pub(super) fn with_type_errors(mut self, report: &str) -> Results {
        let errors = report.lines().filter_map(|it| it.split_once(": error TS"));
        self.failed
            .extend(errors.map(|(place, _)| place.to_owned()));
        self
    }

    /// Reads the output of `go test -v`. A test is named `Test/subtest`.
    pub(super) fn of_go(report: &str) -> Result<Results, Failure> {
        if !report.lines().any(|line| line == "PASS" || line == "FAIL")
            || report.contains("\npanic: ")
        {
            return Err(Failure(
                "the tests did not run to their end: see results.txt".into(),
            ));
        }
        let mut results = Results::default();
        for line in report.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["---", "PASS:", ..] => results.passed += 1,
                ["---", "FAIL:", name, ..] => results.failed.push(name.to_owned()),
                _ => {}
            }
        }
        Ok(results.without_parents("/"))
    }

    /// Removes the tests that have failed because one of their subtests has.
    fn without_parents(mut self, separator: &str) -> Results {
        let all = self.failed.clone();
        self.failed.retain(|name| {
            let prefix = format!("{name}{separator}");
            !all.iter().any(|other| other.starts_with(&prefix))
        });
        self
    }
}

/// The tests of earlier releases that may fail with today's client.
#[derive(Debug)]
pub(super) struct Expected {
    list: PathBuf,
    patterns: Vec<String>,
}

impl Expected {
    /// Parses lines of the form `name  # reason`.
    pub(super) fn parse(list: &Path, text: &str) -> Result<Expected, Failure> {
        let lines = text.lines().map(str::trim);
        let entries = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let patterns = entries.map(|line| match line.split_once(" # ") {
            Some((name, _)) => Ok(name.trim().to_owned()),
            None => Err(Failure(format!(
                "{}: add `  # reason` to `{line}`",
                list.display()
            ))),
        });
        Ok(Expected {
            list: list.to_owned(),
            patterns: patterns.collect::<Result<_, _>>()?,
        })
    }

    /// Enables the entries `commit: name` of one release. Other releases' entries match no test.
    pub(super) fn for_release(mut self, commit: &str) -> Expected {
        for pattern in &mut self.patterns {
            if let Some(name) = pattern.strip_prefix(&format!("{commit}: ")) {
                *pattern = name.to_owned();
            }
        }
        self
    }

    /// Returns the test files that are left out, because they no longer compile.
    pub(super) fn files(&self) -> impl Iterator<Item = &str> {
        self.patterns
            .iter()
            .filter_map(|it| it.strip_prefix("file "))
    }

    /// Returns a summary, or an error that names the unexpected failures.
    pub(super) fn judge(&self, results: &Results) -> Result<String, Failure> {
        let Results { passed, failed } = results;
        let is_unexpected = |name: &&String| !self.patterns.iter().any(|it| matches(it, name));
        let unexpected: Vec<_> = failed.iter().filter(is_unexpected).cloned().collect();
        if !unexpected.is_empty() {
            let (list, names) = (self.list.display(), unexpected.join("\n"));
            return Err(Failure(format!(
                "{passed} tests passed; these failed, and are not listed in {list}:\n{names}"
            )));
        }
        match passed {
            0 => Err(Failure("no test passed".into())),
            _ => Ok(format!(
                "{passed} passed, {} failed as expected",
                failed.len()
            )),
        }
    }
}

/// Matches a name with a pattern in which `*` stands for any text.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    name.strip_prefix(start).is_some_and(|name| {
        let mut ends = (0..=name.len()).filter_map(|at| name.get(at..));
        ends.any(|end| matches(rest, end))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_report_yields_its_innermost_failures() {
        let junit = r#"<testcase classname="tests.a" name="x"/><testcase name="y[1]"
            classname="tests.a"><failure/></testcase><testcase name="z"><skipped/></testcase>"#;
        let tap = "# Subtest: a\n    # Subtest: x\n    ok 1 - x\n    # Subtest: y\n    \
                   not ok 2 - y\nnot ok 1 - a\n";
        let go = "--- FAIL: A (1s)\n    --- PASS: A/x (0s)\n    --- FAIL: A/y (1s)\nFAIL\n";
        for (results, name) in [
            (Results::of_junit(junit), "a::y[1]"),
            (Results::of_tap(tap), "a > y"),
            (Results::of_go(go).unwrap(), "A/y"),
        ] {
            assert_eq!((results.passed, results.failed), (1, vec![name.to_owned()]));
        }
        assert!(Results::of_go("--- FAIL: A (1s)\npanic: nil\nFAIL\n").is_err());
    }

    #[test]
    fn an_entry_with_a_commit_excuses_only_that_release() {
        let failed = vec!["A".to_owned()];
        let results = Results { passed: 1, failed };
        for (commit, is_excused) in [("a261fdc", true), ("95df9fbf", false)] {
            let expected = Expected::parse(Path::new("go.txt"), "a261fdc: A  # wrong").unwrap();
            let verdict = expected.for_release(commit).judge(&results);
            assert_eq!(verdict.is_ok(), is_excused);
        }
    }

    #[test]
    fn only_failures_that_are_listed_with_a_reason_are_accepted() {
        let parse = |text| Expected::parse(Path::new("go.txt"), text);
        assert!(parse("A/y").is_err());
        let expected = parse("# Comment\nA/*/y  # counts round trips\n").unwrap();
        let judge = |passed, name: &str| {
            let failed = vec![name.to_owned()];
            expected.judge(&Results { passed, failed })
        };
        assert!(judge(1, "A/pgx/y").is_ok());
        assert!(judge(0, "A/pgx/y").is_err());
        assert!(judge(1, "A/pgx/yz").unwrap_err().0.ends_with("\nA/pgx/yz"));
    }
}
