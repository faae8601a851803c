//! `cargo xtask seeds --plants`: how soon the simulator and the walks catch each planted bug, as
//! the table of `paxos/tests/planted.md`. Its other columns come from the code and the model's
//! page.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use paxos::Planted;
use paxos::sim::{Options, run_quietly};

use crate::search::Search;
use crate::walk::Walk;
use crate::{Arguments, Failure, workspace_root};

/// The marker lines that enclose the generated table in `planted.md`.
const BEGIN: &str = "<!-- written by cargo xtask seeds --plants --write -->\n";
const END: &str = "<!-- end -->\n";

const HEAD: &str = "\
| bug | what is wrong | on record | planted in | first seed | it breaks | first walk | model checker |
|---|---|---|---|---|---|---|---|
";

/// How many walks look for a bug for each seed of the simulator; that takes about as long.
const WALKS_PER_SEED: u64 = 25;

/// The number of seeds after which the simulator counts as slow to catch a bug.
const LATE_SEED: u64 = 150;

/// Plants one bug after the other, and prints a table of how soon each is caught; with `--write`,
/// also into `planted.md`.
///
/// # Errors
///
/// If nothing catches a bug.
pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let root = workspace_root();
    let models = read(&root.join("paxos/tests/model/README.md"))?;
    let mut table = HEAD.to_owned();
    let mut missed = Vec::new();
    for bug in Planted::ALL {
        let caught = match elsewhere(*bug) {
            Some(_) => Caught::default(),
            None => look_for(*bug, arguments),
        };
        let row = row(&root, &models, *bug, &caught)?;
        eprintln!("{row}");
        let _ = writeln!(table, "{row}");
        let known = caught.seed.or(caught.walk).is_some() || by_model(&models, *bug).is_some();
        if !known && elsewhere(*bug).is_none() {
            missed.push(format!("{bug:?}"));
        }
    }
    println!("{table}");
    if arguments.write {
        put(&root.join("paxos/tests/planted.md"), &table)?;
    }
    match missed.is_empty() {
        true => Ok(()),
        false => Err(Failure(format!("nothing catches {}", missed.join(", ")))),
    }
}

/// The first seed and the first walk that catch a bug, each with the invariant that it breaks.
#[derive(Default)]
struct Caught {
    seed: Option<(u64, &'static str)>,
    walk: Option<(u64, &'static str)>,
}

fn look_for(bug: Planted, arguments: &Arguments) -> Caught {
    let planted = Some(bug);
    let seed = arguments.search().first_failure(|seed| {
        let options = arguments.options(seed);
        run_quietly(Options { planted, ..options })
    });
    // The walks have no store, so they look only for the bugs that the simulator finds late.
    let is_late = seed.is_none_or(|(seed, _)| seed - arguments.first >= LATE_SEED);
    let count = if is_late { arguments.count } else { 0 };
    let walks = Search {
        seeds: arguments.first..arguments.first + count * WALKS_PER_SEED,
        ..arguments.search()
    };
    let walk = walks.first_failure(|seed| {
        let walk = arguments.walk(seed);
        run_quietly(Walk { planted, ..walk })
    });
    Caught { seed, walk }
}

fn row(root: &Path, models: &str, bug: Planted, caught: &Caught) -> Result<String, Failure> {
    let number = |first: Option<(u64, _)>| first.map_or("—".to_owned(), |(n, _)| n.to_string());
    let broken = caught.seed.or(caught.walk).map(|(_, by)| by.to_owned());
    let cells = [
        format!("`{bug:?}`"),
        bug.words().to_owned(),
        bug.record().to_owned(),
        place(root, bug)?,
        number(caught.seed),
        broken.or_else(|| elsewhere(bug)).unwrap_or_default(),
        number(caught.walk),
        by_model(models, bug).unwrap_or_default(),
    ];
    Ok(format!("| {} |", cells.join(" | ")))
}

/// Describes the check, if any, that covers a bug which the simulator does not look for.
fn elsewhere(bug: Planted) -> Option<String> {
    if Planted::SECOND_LINES.contains(&bug) {
        return Some("nothing: another rule prevents the same".to_owned());
    }
    let mut tests = Planted::SHOWN_BY_TESTS.iter();
    let (_, file, test) = tests.find(|(shown, ..)| *shown == bug)?;
    Some(format!("`{file}`: {}", test.replace('_', " ")))
}

/// Returns the model-checking instance that finds the planted bug, and in how many steps.
fn by_model(models: &str, bug: Planted) -> Option<String> {
    let begin = format!("| `{bug:?}`");
    let mut rows = models.lines().filter(|line| line.starts_with(&begin));
    let cells: Vec<&str> = rows.next()?.split('|').map(str::trim).collect();
    // If another rule compensates for a bug, its table row has only two columns: the bug, and a
    // model instance that finds nothing.
    let steps = cells.get(4).filter(|_| cells.len() > 5)?;
    Some(format!("{}: {steps} steps", cells.get(2)?))
}

/// Names the place of a planted bug: the functions that it changes, or the part of the simulator
/// that makes the mistake.
fn place(root: &Path, bug: Planted) -> Result<String, Failure> {
    let begin = format!("{bug:?} in ");
    let changes = read(&root.join("paxos/planted.rs"))?;
    let changed = changes.lines().filter_map(|line| line.strip_prefix(&begin));
    let mut places: Vec<String> = changed
        .filter_map(|rest| Some(format!("`{}`", rest.split_once(' ')?.0)))
        .collect();
    places.dedup();
    let name = format!("Planted::{bug:?})");
    for file in rust_files(&root.join("paxos/src/sim"))? {
        if read(&file)?.contains(&name) {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            places.push(format!("`sim/{name}`"));
        }
    }
    Ok(places.join(", "))
}

fn rust_files(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let failed = |error| Failure(format!("{}: {error}", directory.display()));
    let entries = std::fs::read_dir(directory).map_err(failed)?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let mut files: Vec<PathBuf> = paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .collect();
    files.sort();
    Ok(files)
}

fn read(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path).map_err(|error| Failure(format!("{}: {error}", path.display())))
}

/// Replaces the generated table in the Markdown file at `path`.
fn put(path: &Path, table: &str) -> Result<(), Failure> {
    let page = read(path)?;
    let parts = page.split_once(BEGIN);
    let parts = parts.and_then(|(head, rest)| Some((head, rest.split_once(END)?.1)));
    let (head, tail) =
        parts.ok_or_else(|| Failure(format!("{}: no place for a table", path.display())))?;
    std::fs::write(path, format!("{head}{BEGIN}{table}{END}{tail}"))
        .map_err(|error| Failure(format!("{}: {error}", path.display())))
}
