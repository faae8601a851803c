//! `cargo xtask released`: runs the client suites of earlier releases against today's clients.
//!
//! A release's tree is unpacked below the target directory, and its client is replaced. So the
//! suite reads the manual and the contract of its own release.

use std::fs;
use std::path::{Path, PathBuf};

use clap::ValueEnum as _;

use super::COMMITS;
use super::results::{Expected, Results};
use crate::check::{self, Build};
use crate::parts::Part;
use crate::step::Variables;
use crate::workshop::Workshop;
use crate::{Failure, node, python, step, times, workspace_root};

/// The variables that name the programs which the suites start.
const PROGRAMS: [&str; 2] = ["LOCKD", "GATEWAY"];

/// Options of `cargo xtask released`.
#[derive(clap::Args)]
pub(crate) struct ReleasedArgs {
    /// The client to test; all by default.
    language: Option<Language>,
    /// The commit of a release, which can be repeated; all by default.
    #[arg(long, value_parser = COMMITS)]
    release: Vec<String>,
    /// Use this build of today's client: a Python environment, a Node.js package with its
    /// node_modules, or for Java a Maven repository.
    #[arg(long, value_name = "DIR", requires = "language")]
    built: Option<PathBuf>,
    /// More arguments for pytest, `node --test`, `go test` or Maven, for example to select tests.
    #[arg(last = true, requires = "language")]
    arguments: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Language {
    Python,
    Node,
    Go,
    Java,
}

impl Language {
    /// Returns the part of the check that tests this client.
    pub(crate) fn part(self) -> Part {
        match self {
            Language::Python => Part::Python,
            Language::Node => Part::Node,
            Language::Go => Part::Go,
            Language::Java => Part::Java,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Language::Python => "python",
            Language::Node => "node",
            Language::Go => "go",
            Language::Java => "java",
        }
    }

    /// Returns the releases that had this client.
    fn releases(self) -> &'static [&'static str] {
        match self {
            Language::Python | Language::Node => &COMMITS[1..],
            Language::Go | Language::Java => &COMMITS[2..],
        }
    }
}

impl ReleasedArgs {
    /// Selects the suites of one client in these releases, or in all if none is named.
    pub(crate) fn of(language: Language, releases: &[String]) -> ReleasedArgs {
        ReleasedArgs {
            language: Some(language),
            release: releases.to_vec(),
            built: None,
            arguments: Vec::new(),
        }
    }

    /// Builds the programs and packages that the caller has not provided, and runs the suites.
    pub(crate) fn run(&self, variables: &Variables) -> Result<(), Failure> {
        if PROGRAMS.iter().any(|name| std::env::var_os(name).is_none()) {
            let parts = Vec::from_iter(self.languages().map(Language::part));
            let wanted = Vec::from_iter(parts.iter().flat_map(|part| part.packages()));
            check::prepare(&wanted, &parts, Build::Programs, variables)?;
        }
        for language in self.languages().filter(|_| self.built.is_none()) {
            times::step("build the clients", || match language {
                Language::Python => python::build(&python::workshop(variables)?),
                Language::Node => node::build(&mut Workshop::new("node", variables)?, false),
                Language::Go | Language::Java => Ok(()),
            })?;
        }
        times::step("released suites", || self.check(variables))
    }

    /// Runs the suites against programs and packages that are already built.
    fn check(&self, variables: &Variables) -> Result<(), Failure> {
        let mut results = Vec::new();
        for language in self.languages() {
            let is_chosen = |commit: &&&str| super::is_chosen(commit, &self.release);
            for commit in language.releases().iter().filter(is_chosen) {
                let name = format!("the {} suite of {commit}", language.name());
                let checked = self.check_one(language, commit, variables);
                let checked = checked.map(|summary| println!("xtask: {name}: {summary}"));
                results.push(checked.map_err(|why| Failure(format!("{name}: {why}"))));
            }
        }
        match results.is_empty() {
            true => Err(Failure(
                "that release had no such client: choose a later one".into(),
            )),
            false => step::all(results),
        }
    }

    fn languages(&self) -> impl Iterator<Item = Language> {
        let all = Language::value_variants().iter().copied();
        all.filter(|language| self.language.is_none_or(|chosen| chosen == *language))
    }

    fn check_one(
        &self,
        language: Language,
        commit: &str,
        variables: &Variables,
    ) -> Result<String, Failure> {
        let name = language.name();
        let list = workspace_root().join(format!("lockd/client/contract/released/{name}.txt"));
        let text = list.exists().then(|| read(&list)).transpose()?;
        let expected = Expected::parse(&list, &text.unwrap_or_default())?.for_release(commit);
        let suite = Suite::unpack(Workshop::new(name, variables)?, name, commit, self)?;
        for file in expected.files() {
            suite.run("rm", &["-f", file])?;
        }
        expected.judge(&match language {
            Language::Python => suite.python()?,
            Language::Node => suite.node()?,
            Language::Go => suite.go()?,
            Language::Java => suite.java()?,
        })
    }
}

/// One release's suite for one client.
struct Suite<'a> {
    workshop: Workshop,
    /// The client's directory in the release's tree.
    package: PathBuf,
    options: &'a ReleasedArgs,
}

impl<'a> Suite<'a> {
    fn unpack(
        workshop: Workshop,
        language: &str,
        commit: &str,
        options: &'a ReleasedArgs,
    ) -> Result<Suite<'a>, Failure> {
        let root = workspace_root();
        let tree = root.join(format!("target/released-{language}-{commit}"));
        let script = r#"rm -rf "$0" && mkdir -p "$0" && git archive "$1" | tar -xC "$0""#;
        workshop.run(
            "sh",
            &["-c", script, &tree.to_string_lossy(), commit],
            &root,
        )?;
        let package = tree.join("lockd/client").join(language);
        Ok(Suite {
            workshop,
            package,
            options,
        })
    }

    fn python(&self) -> Result<Results, Failure> {
        // Without its sources, the release's own package cannot be imported by accident.
        self.run("rm", &["-r", "src"])?;
        // One test of 0.3.0 imports a deleted private module, which would fail its whole file.
        let unimport = "sed -i.old '/^from lockd._drivers.pymysql_status/d' tests/*.py";
        self.run("sh", &["-c", unimport])?;
        // Suites before 0.7.0 have a stand-in for mysqlclient, without its public module `cursors`.
        let complete = "grep -q ^mysqlclient tests/requirements.txt ||
            echo 'pymysql.install_as_MySQLdb()' >>tests/test_tickets.py";
        self.run("sh", &["-c", complete])?;
        let pytest = self.built("environment")? + "/bin/pytest";
        let options = "--quiet --continue-on-collection-errors --junitxml=results.xml";
        self.test(&format!(r#""$0" {options} "$@""#), &pytest)?;
        Ok(Results::of_junit(&read(&self.package.join("results.xml"))?))
    }

    fn node(&self) -> Result<Results, Failure> {
        let link = r#"cp -RL "$0/dist" . && ln -s "$0/node_modules" ."#;
        let built = self.built("")?;
        self.run("sh", &["-c", link, &built])?;
        self.run("npm", &["run", "--if-present", "pretest"])?;
        self.run("cp", &[&format!("{built}/package.json"), "."])?;
        // With exit code 2, the compiler has found type errors and still written the tests.
        let compile = "npx --no-install tsc --project tests >results.tsc || test $? = 2";
        self.run("sh", &["-c", compile])?;
        let options = "--test --test-timeout=1200000 --test-reporter=tap";
        self.test(
            &format!(r#""$0" {options} "$@" built-tests/ >results.tap"#),
            "node",
        )?;
        let results = Results::of_tap(&read(&self.package.join("results.tap"))?);
        Ok(results.with_type_errors(&read(&self.package.join("results.tsc"))?))
    }

    fn go(&self) -> Result<Results, Failure> {
        self.replace_sources()?;
        let script = r#""$0" test -C tests -v -count=1 -timeout=1h . "$@" >results.txt"#;
        self.test(script, "go")?;
        Results::of_go(&read(&self.package.join("results.txt"))?)
    }

    fn java(&self) -> Result<Results, Failure> {
        let released = version_element(&self.package)?;
        self.replace_sources()?;
        // The suite and its manual name the release's version, and may use deprecated calls.
        let today = version_element(&self.package)?;
        let edits = format!(r"s|{today}|{released}|; /-Werror/d; /<module>\.\./d");
        self.run("sh", &["-c", r#"sed -i "$0" pom.xml */pom.xml"#, &edits])?;
        // A test lists the client's files with git, and the outer repository ignores this tree.
        self.run("git", &["init", "--quiet", "../../.."])?;
        let repository = format!("-Dmaven.repo.local={}", self.built("repository")?);
        let mut arguments = vec![
            "--batch-mode",
            "--no-transfer-progress",
            "--activate-profiles=check",
            "--projects=tests",
            "--also-make",
            "-Dspotless.check.skip",
            "-Dmaven.test.failure.ignore",
            "-Dsurefire.failIfNoSpecifiedTests=false",
            &repository,
            "verify",
        ];
        arguments.extend(self.options.arguments.iter().map(String::as_str));
        self.run("mvn", &arguments)?;
        self.run(
            "sh",
            &[
                "-c",
                "cat tests/target/surefire-reports/TEST-*.xml >results.xml",
            ],
        )?;
        Ok(Results::of_junit(&read(&self.package.join("results.xml"))?))
    }

    /// Replaces everything but the directory `tests` with today's sources.
    fn replace_sources(&self) -> Result<(), Failure> {
        let script = r#"ls | grep -vx tests | xargs rm -r &&
            tar -cC "$0" --exclude=./tests --exclude=target . | tar -x"#;
        self.run(
            "sh",
            &["-c", script, &self.workshop.package.to_string_lossy()],
        )
    }

    /// Returns the directory of `--built`, or else `name` in the output of the client's own check.
    fn built(&self, name: &str) -> Result<String, Failure> {
        let usual = self.workshop.directory.join(name);
        let path = std::path::absolute(self.options.built.as_ref().unwrap_or(&usual));
        let path = path.map_err(|error| Failure(format!("--built: {error}")))?;
        Ok(path.display().to_string())
    }

    /// Runs a test runner through a script. Exit code 1 means failed tests, which are judged later.
    fn test(&self, script: &str, runner: &str) -> Result<(), Failure> {
        println!("xtask: the results go to {}", self.package.display());
        let script = format!("{script}; test $? -le 1");
        let mut arguments = vec!["-c", &script, runner];
        arguments.extend(self.options.arguments.iter().map(String::as_str));
        self.run("sh", &arguments)
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<(), Failure> {
        let mut command = std::process::Command::new(program);
        command.envs(self.workshop.variables.iter().cloned());
        // The suite must find the manual and the contract of its own tree.
        command.env_remove("GUIDE").env_remove("CONTRACT");
        step::run(command.args(arguments).current_dir(&self.package))
    }
}

/// Returns the `<version>` element of the Maven project in this directory.
fn version_element(project: &Path) -> Result<String, Failure> {
    let path = project.join("pom.xml");
    let text = read(&path)?;
    let found = text
        .lines()
        .map(str::trim)
        .find(|line| line.starts_with("<version>"));
    found
        .map(str::to_owned)
        .ok_or_else(|| Failure(format!("{} has no version", path.display())))
}

fn read(path: &Path) -> Result<String, Failure> {
    let bytes = fs::read(path)
        .map_err(|error| Failure(format!("cannot read {}: {error}", path.display())))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
