//! Times wrapped pools beside plain ones, and prints a table of factors. `cargo xtask long pools`
//! builds the workers, and passes each as an argument `LANGUAGE=COMMAND`.
//!
//! A worker is a program that runs one measurement at a time;
//! `lockd/client/contract/benchmark.md` defines its input and its workloads. This program is an
//! example so that it can use the test servers, which xtask itself does not depend on.

use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{array, env};

use lockd_testbed::process::Process;
use lockd_testbed::{Server, mariadb, postgres};
use tempfile::TempDir;

/// Each workload, with its number of operations in one measurement.
const WORKLOADS: [(&str, u32); 9] = [
    ("statement", 200),
    ("autocommit", 50),
    ("transaction", 50),
    ("batch", 2),
    ("bytes", 10),
    ("document", 4),
    ("parameters", 8),
    ("text", 4),
    ("rows", 1),
];

/// The plain pool, and the numbers of locks under which the wrapped pool runs.
const SIDES: [&str; 4] = ["plain", "0", "1", "16"];

const ROUNDS: usize = 9;

/// The rounds that precede the measured ones in each language. A JIT compiler optimises a function
/// only after thousands of calls.
const WARM_UP_ROUNDS: [(&str, usize); 4] = [("python", 1), ("node", 12), ("go", 1), ("java", 24)];

const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

const POSTGRES_SCHEMA: &str = "
    CREATE ROLE app LOGIN PASSWORD 'secret';
    CREATE TABLE items (id int PRIMARY KEY, n int, name varchar(40));
    INSERT INTO items SELECT id, id, 'item ' || id FROM generate_series(1, 10000) id;
    GRANT SELECT, UPDATE ON items TO app;
    ANALYZE items";

const MARIADB_SCHEMA: &str = "
    CREATE DATABASE shop;
    USE shop;
    CREATE USER app IDENTIFIED BY 'secret';
    CREATE TABLE items (id int PRIMARY KEY, n int, name varchar(40));
    INSERT INTO items SELECT seq, seq, concat('item ', seq) FROM seq_1_to_10000;
    GRANT SELECT, UPDATE ON shop.* TO app";

fn main() -> Result<(), Box<dyn Error>> {
    println!("The client's CPU time for one operation: the plain pool's, and the wrapped pool's");
    println!("multiple of it. Each figure is the median of {ROUNDS} interleaved rounds.\n");
    println!("| client | workload | plain, µs | no lock | 1 lock | 16 locks |");
    println!("|---|---|---|---|---|---|");
    for start in [Stage::postgres, Stage::mariadb] {
        let stage = start()?;
        for argument in env::args().skip(1) {
            let (language, command) = argument.split_once('=').ok_or("pass LANGUAGE=COMMAND")?;
            measure_language(language, &mut stage.start_worker(command)?, stage.scheme)?;
        }
    }
    Ok(())
}

/// Prints a row for each driver and workload.
fn measure_language(
    language: &str,
    worker: &mut Process,
    database: &str,
) -> Result<(), Box<dyn Error>> {
    let warm_up = WARM_UP_ROUNDS.iter().find(|(name, _)| *name == language);
    let (_, warm_up) = warm_up.ok_or_else(|| format!("the language `{language}` is unknown"))?;
    for driver in answer(worker)?.split_whitespace() {
        for (workload, count) in WORKLOADS {
            let mut row = format!("| {language} {database} {driver} | {workload} |");
            if !is_wanted(&row) {
                continue;
            }
            let task = format!("{driver} {workload}");
            for _ in 0..*warm_up {
                // Many locks need no other code than one, and taking them is slow.
                for side in &SIDES[..3] {
                    run(worker, &task, side, count)?;
                }
            }
            let rounds = (0..ROUNDS).map(|first| run_round(worker, &task, count, first));
            let rounds = rounds.collect::<Result<Vec<_>, _>>()?;
            let plain_ns = median(rounds.iter().map(|round| round[0]));
            write!(row, " {:.0} |", plain_ns / f64::from(count) / 1000.0)?;
            for side in 1..SIDES.len() {
                let factor = median(rounds.iter().map(|round| round[side] / round[0]));
                write!(row, " {factor:.2} |")?;
            }
            println!("{row}");
        }
    }
    worker.close();
    Ok(())
}

/// Returns whether a row has all words of one of the comma-separated groups in `POOLS`.
fn is_wanted(row: &str) -> bool {
    let wanted = env::var("POOLS").unwrap_or_default();
    let matches = |group: &str| group.split_whitespace().all(|word| row.contains(word));
    wanted.split(',').any(matches)
}

/// Returns the CPU time of each side in nanoseconds. The sides take turns at being `first`, so
/// that no side always pays for the garbage of the same other one.
fn run_round(
    worker: &mut Process,
    task: &str,
    count: u32,
    first: usize,
) -> Result<[f64; SIDES.len()], Box<dyn Error>> {
    let mut order: [usize; SIDES.len()] = array::from_fn(|at| (first + at) % SIDES.len());
    if first % 2 == 1 {
        order[1..].reverse();
    }
    let mut times = [0.0; SIDES.len()];
    for side in order {
        times[side] = run(worker, task, SIDES[side], count)?;
    }
    Ok(times)
}

fn run(worker: &mut Process, task: &str, side: &str, count: u32) -> Result<f64, Box<dyn Error>> {
    worker.tell(&format!("{task} {side} {count}"))?;
    Ok(answer(worker)?.trim().parse()?)
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Reads a line of a program's output. An error includes the end of the program's log.
fn answer(program: &mut Process) -> Result<String, String> {
    let line = program.read_line(ANSWER_TIMEOUT);
    line.map_err(|error| format!("{error}\n{}", program.log_tail()))
}

/// A database behind `gateway dev`, which also runs a cell.
struct Stage {
    scheme: &'static str,
    url: String,
    // Field order matters: the gateway is dropped before its database and its files.
    _gateway: Process,
    _server: Server,
    directory: TempDir,
}

impl Stage {
    fn postgres() -> Result<Stage, Box<dyn Error>> {
        let server = postgres::start(&postgres::Options::default())?;
        let admin = server.url("postgres", "shop");
        let psql = || postgres::programs().map(|it| Command::new(it.join("psql")));
        let first = server.url("postgres", "postgres");
        succeed(psql()?.args([&first, "-c", "CREATE DATABASE shop"]))?;
        succeed(psql()?.args([&admin, "-c", POSTGRES_SCHEMA]))?;
        Stage::in_front_of(server, "postgres", &admin)
    }

    fn mariadb() -> Result<Stage, Box<dyn Error>> {
        let server = mariadb::start(&[], &[])?;
        let mut client = Command::new("mariadb");
        client.args(["--no-defaults", "--user=root", "--socket"]);
        client.arg(server.directory().join("socket"));
        succeed(client.args(["--execute", MARIADB_SCHEMA]))?;
        let admin = format!("mysql://root@{}", server.address());
        Stage::in_front_of(server, "mysql", &admin)
    }

    fn in_front_of(
        server: Server,
        scheme: &'static str,
        admin: &str,
    ) -> Result<Stage, Box<dyn Error>> {
        let program = PathBuf::from(env::var_os("GATEWAY").ok_or("set GATEWAY to the program")?);
        let directory = tempfile::tempdir()?;
        let data = format!("--data={}", directory.path().join("data").display());
        let upstream = format!("--{scheme}={admin}");
        let arguments = ["dev", "--listen=127.0.0.1:0", &upstream, &data];
        let log = directory.path().join("gateway.log");
        let mut gateway = Process::start("the gateway", &program, &arguments, &log)?;
        let url = loop {
            if let Some(address) = answer(&mut gateway)?.strip_prefix("listening on ") {
                break format!("{scheme}://app:secret@{}/shop", address.trim());
            }
        };
        Ok(Stage {
            scheme,
            url,
            _gateway: gateway,
            _server: server,
            directory,
        })
    }

    fn start_worker(&self, command: &str) -> Result<Process, Box<dyn Error>> {
        let config = self.directory.path().join("data/cell/client/client.toml");
        let variables = [("LOCKD_CONFIG".to_owned(), config.display().to_string())];
        let arguments = ["-c", &format!("exec {command} {}", self.url)];
        let log = self.directory.path().join("worker.log");
        let worker = Process::start_in(command, Path::new("sh"), &arguments, &variables, &log);
        Ok(worker?)
    }
}

fn succeed(command: &mut Command) -> Result<(), Box<dyn Error>> {
    let output = command.output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).into()),
    }
}
