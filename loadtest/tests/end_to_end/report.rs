//! End-to-end tests of `loadtest report`, on results that `loadtest run` has written.

use std::path::PathBuf;
use std::process::Output;

use serde_json::Value;

use crate::common::{printed, run};

/// The result of a real `loadtest run`, and a directory for modified copies of it.
struct Bench {
    directory: tempfile::TempDir,
    result: Value,
}

impl Bench {
    fn new() -> Bench {
        let output = run(&[
            "run",
            "--clients",
            "2",
            "--warmup",
            "50ms",
            "--duration",
            "1s",
            "--json",
            "-",
        ]);
        assert!(output.status.success(), "{}", printed(&output));
        let bench = Bench {
            directory: tempfile::tempdir().unwrap(),
            result: serde_json::from_slice(&output.stdout).unwrap(),
        };
        bench.write("a.json", &bench.result);
        bench
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, result: &Value) {
        std::fs::write(self.path(name), result.to_string()).unwrap();
    }

    /// Writes a copy of the result with some fields changed.
    fn write_changed(&self, name: &str, change: impl FnOnce(&mut Value)) {
        let mut result = self.result.clone();
        change(&mut result);
        self.write(name, &result);
    }

    /// Runs `loadtest report` with these flags on these files of the test's directory.
    fn report(&self, files: &[&str], flags: &[&str]) -> Output {
        let paths = files.iter().map(|name| self.path(name));
        let mut arguments = vec!["report".to_owned()];
        arguments.extend(paths.map(|path| path.to_str().unwrap().to_owned()));
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        run(&arguments)
    }
}

#[test]
fn regression_fails_only_beyond_its_threshold() {
    let bench = Bench::new();
    bench.write_changed("b.json", |result| {
        let p99 = result["acquire_us"]["p99"].as_f64().unwrap();
        result["acquire_us"]["p99"] = (p99 * 1.2).into();
    });
    let output = bench.report(&["a.json", "b.json"], &["--fail-if", "p99+10%"]);
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        text.contains("FAILED: lockd, uncontended, 2 clients: p99 went from"),
        "{text}"
    );
    assert!(
        text.contains("by +20.0 %, and +10.0 % is allowed"),
        "{text}"
    );
    let flags = [
        "--fail-if",
        "p99+30%",
        "--fail-if",
        "cycles-5%",
        "--fail-if",
        "cpu+10%",
    ];
    let output = bench.report(&["a.json", "b.json"], &flags);
    assert_eq!(output.status.code(), Some(0), "{}", printed(&output));
    let output = bench.report(&["a.json", "b.json"], &[]);
    assert_eq!(output.status.code(), Some(0), "{}", printed(&output));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        text.contains("+20.0 %") && text.contains("cycles/s"),
        "{text}"
    );
}

#[test]
fn one_result_is_shown_and_written_as_a_page_and_as_csv() {
    let bench = Bench::new();
    let (csv, html) = (bench.path("a.csv"), bench.path("a.html"));
    let flags = [
        "--csv",
        csv.to_str().unwrap(),
        "--html",
        html.to_str().unwrap(),
    ];
    let output = bench.report(&["a.json"], &flags);
    assert_eq!(output.status.code(), Some(0), "{}", printed(&output));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        text.starts_with("lockd, uncontended, 2 clients (1 round)\n"),
        "{text}"
    );
    assert!(std::fs::read_to_string(csv).unwrap().lines().count() == 2);
    let page = std::fs::read_to_string(html).unwrap();
    assert!(page.contains("CPU time for each cycle"), "{page}");
}

#[test]
fn two_results_are_shown_on_one_page() {
    let bench = Bench::new();
    let html = bench.path("both.html");
    let flags = ["--html", html.to_str().unwrap()];
    let output = bench.report(&["a.json", "a.json"], &flags);
    assert_eq!(output.status.code(), Some(0), "{}", printed(&output));
    let page = std::fs::read_to_string(html).unwrap();
    assert!(page.contains("lockd (first)") && page.contains("lockd (second)"));
}

#[test]
fn violation_fails_regardless_of_metrics() {
    let bench = Bench::new();
    bench.write_changed("b.json", |result| result["violations"] = 1.into());
    for files in [&["b.json"][..], &["a.json", "b.json"]] {
        let output = bench.report(files, &[]);
        assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(text.contains("FAILED: 1 broken promises"), "{text}");
    }
}

#[test]
fn unusable_input_exits_with_2_and_a_hint() {
    let bench = Bench::new();
    bench.write_changed("newer.json", |result| result["schema"] = 99.into());
    bench.write_changed("other.json", |result| result["clients"] = 3.into());
    bench.write_changed("unknown.json", |result| {
        result["cpu_us_per_cycle"]["servers"] = Value::Null;
    });
    std::fs::write(bench.path("text.json"), "no JSON").unwrap();
    let cpu = ["--fail-if", "cpu+1%"];
    for (files, flags, expected) in [
        (&["none.json"][..], &[][..], "cannot read"),
        (&["text.json"], &[], "is not a result of `loadtest run`"),
        (&["newer.json"], &[], "has schema 99"),
        (&["a.json", "other.json"], &[], "no measurement in common"),
        (&["a.json", "unknown.json"], &cpu, "cpu of lockd"),
        (&["a.json"], &cpu, "B.json"),
        (
            &["a.json", "a.json"],
            &["--fail-if", "p98+1%"],
            "metrics are cycles, p50",
        ),
    ] {
        let output = bench.report(files, flags);
        assert_eq!(
            output.status.code(),
            Some(2),
            "{files:?}: {}",
            printed(&output)
        );
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(message.contains(expected), "{files:?}: {message}");
    }
}
