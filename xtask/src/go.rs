//! `cargo xtask go`: checks the format of the Go client, then lints and tests it.
//!
//! The client has no dependencies. Its tests against servers need drivers, so they are a second
//! module.

use std::process::Command;

use crate::Failure;
use crate::step::Variables;
use crate::workshop::Workshop;

/// The Go release that the `go.mod` files require.
const VERSION_MIN: [u32; 2] = [1, 27];

const STATICCHECK: &str = "honnef.co/go/tools/cmd/staticcheck@v0.8.2";

/// The build flags of linters and tests. With equal flags, each library is compiled only once.
const FLAGS: &str = "-race -gcflags=all=-dwarf=false -ldflags=-w";

/// Checks the Go client's module and its test module, with `variables` set for every child process.
pub(crate) fn check(variables: &Variables) -> Result<(), Failure> {
    check_version()?;
    let mut workshop = Workshop::new("go", variables)?;
    let tools = workshop.directory.join("bin");
    workshop.variables.push(("GOBIN", tools.clone().into()));
    workshop.run("go", &["install", STATICCHECK], &workshop.package)?;
    let flags = format!("{} {FLAGS}", setting("GOFLAGS")?);
    workshop.variables.push(("GOFLAGS", flags.into()));
    // gofmt succeeds even if it lists files that need formatting.
    let format = r#"files=$(gofmt -l .) && echo "$files" && test -z "$files""#;
    // The test module builds and runs the example.
    let example = workshop.package.join("../../../examples/go");
    workshop.run("sh", &["-c", format], &workshop.package)?;
    workshop.run("sh", &["-c", format], &example)?;
    workshop.run("go", &["vet", "./..."], &example)?;
    for module in [workshop.package.clone(), workshop.package.join("tests")] {
        let go = |arguments: &[&str]| workshop.run("go", arguments, &module);
        go(&["vet", "./..."])?;
        workshop.run(tools.join("staticcheck"), &["./..."], &module)?;
        // Disable Go's cache of test results, which would not notice that `lockd` or `gateway` has
        // changed. All of vet's checks have run above.
        go(&["test", "-vet=off", "-count=1", "-timeout=30m", "./..."])?;
    }
    Ok(())
}

/// Returns a value of `go env`.
fn setting(name: &str) -> Result<String, Failure> {
    let output = Command::new("go").args(["env", name]).output();
    let output = output.map_err(|error| Failure(format!("`go` did not start: {error}")))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

pub(crate) fn check_version() -> Result<(), Failure> {
    let version = setting("GOVERSION")?;
    let numbers = version.split(|c: char| !c.is_ascii_digit());
    let numbers: Vec<u32> = numbers.flat_map(str::parse).collect();
    if numbers[..] < VERSION_MIN[..] {
        let [major, minor] = VERSION_MIN;
        return Err(Failure(format!(
            "the checks of the Go client need Go {major}.{minor} or later, and `go` is {version}: \
             put a later one on the PATH"
        )));
    }
    Ok(())
}
