//! Runs `docs/operate/production.md` on one machine, with a directory for each of the page's
//! machines. Only addresses and paths are replaced in the page's blocks. `chown` does nothing, and
//! the test runs the `ExecStart` of each unit that a block names to `systemctl`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use lockd_servers::process::Process;
use lockd_servers::{free_ports, postgres};
use tempfile::TempDir;

use super::PATIENCE;
use super::manual::blocks;

const PAGE: &str = include_str!("../../../../docs/operate/production.md");
const NODE_UNIT: &str = include_str!("../../../../deploy/lockd@.service");
const GATEWAY_UNIT: &str = include_str!("../../../../deploy/lockd-gateway.service");

const STAND_INS: &str = r#"chown() { :; }; systemctl() { echo "${@: -1}" >"$HOME/unit"; }"#;

/// The page's addresses that get a free port each.
const LISTENERS: [&str; 7] = [
    "10.0.0.1:7400",
    "10.0.0.2:7400",
    "10.0.0.3:7400",
    "10.0.2.1:6543",
    "10.0.2.2:6543",
    "10.0.2.1:9543",
    "10.0.2.2:9543",
];

/// The page's networks and its addresses without a port, each with its replacement.
const NETWORKS: [(&str, &str); 8] = [
    ("10.0.2.0/24", "127.0.0.1/32"),
    ("10.0.0.0/16", "127.0.0.1/32"),
    ("10.0.2.%", "127.0.0.1"),
    ("10.0.%", "127.0.0.1"),
    ("10.0.1.1", "127.0.0.1"),
    ("10.0.1.2", "127.0.0.1"),
    ("10.0.2.1", "127.0.0.1"),
    ("10.0.2.2", "127.0.0.1"),
];

const GATEWAYS: [&str; 2] = ["gateway-1", "gateway-2"];

/// Selects between the page's alternative blocks, of which PostgreSQL's comes first.
#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    Postgres,
    Mysql,
}

/// The page's machines, except those of the database.
pub struct Site {
    kind: Kind,
    /// The port on 127.0.0.1 for each of the page's addresses.
    ports: BTreeMap<&'static str, u16>,
    /// The running service of each machine.
    services: BTreeMap<String, Process>,
    directory: TempDir,
}

/// Returns all `N` blocks in this language under a heading, so that a new block fails the test.
#[track_caller]
fn documented<const N: usize>(heading: &str, language: &str) -> [&'static str; N] {
    blocks(PAGE, heading, language).try_into().expect(heading)
}

/// Polls until `attempt` succeeds. Fails after a minute, with the last error.
#[track_caller]
pub fn retry<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let begun = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(begun.elapsed() < PATIENCE, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(250));
    }
}

impl Site {
    /// Follows the section "Certificates", whose files the database servers need.
    pub fn new(kind: Kind) -> Site {
        let site = Site {
            kind,
            ports: BTreeMap::new(),
            services: BTreeMap::new(),
            directory: TempDir::new().unwrap(),
        };
        let [certificates] = documented("## Certificates", "sh");
        site.run("own", certificates);
        site
    }

    /// Returns the database's certificate and key, with their file names.
    pub fn database_files(&self) -> Vec<(&'static str, Vec<u8>)> {
        let read = |name| (name, fs::read(self.home("own").join(name)).unwrap());
        ["database.pem", "database.key"].map(read).into()
    }

    /// Returns the blocks for this kind of database, whose files are in `directory`.
    pub fn database_blocks<const N: usize>(&self, language: &str, directory: &str) -> [String; N] {
        let heading = self.choose("### PostgreSQL", "### MariaDB and MySQL");
        let blocks = documented(heading, language);
        blocks.map(|block| self.localise("own", &block.replace("/etc/database", directory)))
    }

    /// Follows the sections on the cell, the gateways and the job, for a database on these ports.
    pub fn set_up(&mut self, primary: u16, replica: u16) {
        let ports = free_ports(LISTENERS.len()).unwrap();
        self.ports.extend(LISTENERS.into_iter().zip(ports));
        self.ports.insert("10.0.1.1:5432", primary);
        self.ports.insert("10.0.1.2:5432", replica);
        self.set_up_cell();
        self.set_up_gateways();
        let [postgres, mysql] = documented("## The cron job", "sh");
        self.copy("cell/client cell/operator ca.pem", &self.home("job"));
        self.run("job", self.choose(postgres, mysql));
    }

    /// Asserts that the crontab's job writes through each gateway while the other one is down.
    /// `writes` returns the number of updates of the orders 41, 42 and 43.
    pub fn assert_job_writes(&mut self, writes: impl Fn(&Site) -> [u32; 3]) {
        let [restart] = documented("## Afterwards", "sh");
        for machine in GATEWAYS {
            self.run(machine, restart);
            self.services.remove(machine).unwrap().stop();
            let before = writes(self);
            self.run_job(cron_command()).unwrap();
            assert_eq!(writes(self), before.map(|it| it + 1), "without {machine}");
            self.start_gateway(machine);
        }
    }

    /// Runs the page's proof, and asserts that only the holder's first write and the successor's
    /// write took effect.
    pub fn assert_fenced(&self, writes: impl Fn(&Site) -> [u32; 3]) {
        const HEADING: &str = "## Prove that the job is fenced";
        let [without_lock, accident] = documented(HEADING, "sh");
        let [refusal, success] = documented(HEADING, "text").map(|it| it.trim_matches(['.', '\n']));
        let said = self.run_job(without_lock).unwrap_err();
        assert!(said.contains(refusal), "{said}");

        let ([holder, successor, late], admitted) = (writes(self), self.admissions());
        let said = self.run_job(accident).unwrap_err();
        assert!(said.lines().any(|line| line == success), "{said}");
        assert_eq!(writes(self), [holder + 1, successor + 1, late], "{said}");
        let [first, second] = self.admissions();
        assert!(first > admitted[0] && second > admitted[1], "{said}");
    }

    /// Waits until each gateway serves a holder, as after a switchover.
    pub fn await_gateways(&self) {
        for hosts in ["10.0.2.1:6543,10.0.2.1:6543", "10.0.2.2:6543,10.0.2.2:6543"] {
            let job = format!(
                "echo 'update orders set id = id where id = 0' | \
                 DB_HOSTS={hosts} lockd lock ready --login DB_USER -- ./sql"
            );
            retry(|| self.run_job(&job));
        }
    }

    /// Asserts that the certificates can be renewed from the files that the page leaves in `cell`.
    pub fn assert_renewable(&self) {
        let said = self.run("own", "lockd cert renew cell");
        for name in ["node-1", "node-2", "node-3", "gateway", "client"] {
            assert!(said.contains(name), "{said}");
        }
    }

    /// Runs a script on the job's machine, with the crontab's variables.
    pub fn run_job(&self, script: &str) -> Result<String, String> {
        let [crontab] = documented("## The cron job", "crontab");
        let (variables, _) = crontab.trim_end().rsplit_once('\n').unwrap();
        self.try_run("job", &format!("set -a\n{variables}\nset +a\n{script}"))
    }

    /// Runs a script on a machine, and returns its output.
    #[track_caller]
    pub fn run(&self, machine: &str, script: &str) -> String {
        match self.try_run(machine, script) {
            Ok(said) => said,
            Err(said) => panic!("on {machine}:\n{script}\n{said}"),
        }
    }

    /// Returns the output of a script on a machine, as an error if the script fails.
    pub fn try_run(&self, machine: &str, script: &str) -> Result<String, String> {
        let script = format!("exec 2>&1\n{STAND_INS}\n{}", self.localise(machine, script));
        let path = format!(
            "{}:{}:{}",
            programs().display(),
            postgres::programs().unwrap().display(),
            std::env::var("PATH").unwrap()
        );
        let home = self.home(machine);
        let mut shell = Command::new("bash");
        shell.args(["-e", "-u", "-c", &script]).current_dir(&home);
        shell.env_clear().env("PATH", path).env("HOME", &home);
        let output = shell.output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        match output.status.success() {
            true => Ok(said),
            false => Err(said),
        }
    }

    fn set_up_cell(&mut self) {
        let [init, start, status] = documented("## The cell", "sh");
        self.run("own", init);
        for number in 1..=3 {
            let node = format!("node-{number}");
            self.copy(&format!("cell/{node}"), &self.home(&node));
            let start = start.replace("node-1", &node);
            self.run(&node, &start.replace("@1", &format!("@{number}")));
            self.start_unit(&node);
        }
        let (delete, status) = status.split_once('\n').unwrap();
        self.run("own", delete);
        retry(|| self.try_run("own", status));
    }

    fn set_up_gateways(&mut self) {
        let [config] = documented("## The gateways", "toml");
        let [prepare, postgres, mysql, start] = documented("## The gateways", "sh");
        let config = config.replace("[postgres]", self.choose("[postgres]", "[mysql]"));
        for (machine, address) in GATEWAYS.into_iter().zip(["10.0.2.1", "10.0.2.2"]) {
            let directory = self.home(machine).join("etc/lockd");
            self.copy("cell/gateway ca.pem gateway.pem gateway.key", &directory);
            let config = self.localise(machine, &config.replace("10.0.2.1", address));
            fs::write(directory.join("gateway.toml"), config).unwrap();
            let install = match machine == GATEWAYS[0] {
                // Each upgrade installs again.
                true => self.choose(postgres, mysql).repeat(2),
                false => String::new(),
            };
            self.run(machine, &[prepare, &install, start].concat());
            self.start_gateway(machine);
        }
    }

    fn start_gateway(&mut self, machine: &str) {
        let line = self.start_unit(machine).read_line(PATIENCE).unwrap();
        assert!(line.starts_with("listening on "), "{line}");
    }

    /// Starts the unit that the machine's last `systemctl` named.
    fn start_unit(&mut self, machine: &str) -> &mut Process {
        let home = self.home(machine);
        let name = fs::read_to_string(home.join("unit")).unwrap();
        let unit = match name.trim().split_once('@') {
            Some(("lockd", number)) => NODE_UNIT.replace("%i", number),
            None if name.trim() == "lockd-gateway" => GATEWAY_UNIT.to_owned(),
            _ => panic!("there is no unit {name}"),
        };
        let mut lines = unit.lines();
        let command = lines.find_map(|it| it.strip_prefix("ExecStart=/usr/local/bin/"));
        let command = self.localise(machine, command.unwrap());
        let words: Vec<_> = command.split(' ').collect();
        let program = programs().join(words[0]);
        let process = Process::start(machine, &program, &words[1..], &home.join("log")).unwrap();
        self.services.entry(machine.to_owned()).or_insert(process)
    }

    /// Returns each gateway's number of answered tickets.
    fn admissions(&self) -> [u64; 2] {
        ["10.0.2.1:9543", "10.0.2.2:9543"].map(|address| {
            let mut stream = TcpStream::connect(("127.0.0.1", self.ports[address])).unwrap();
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            let request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
            stream.write_all(request.as_bytes()).unwrap();
            let mut metrics = String::new();
            stream.read_to_string(&mut metrics).unwrap();
            let counts = metrics.lines().filter_map(|line| {
                let (name, count) = line.rsplit_once(' ')?;
                let is_wanted = name.starts_with("lockd_gateway_admission_seconds_count");
                is_wanted.then(|| count.parse::<u64>().unwrap())
            });
            counts.sum()
        })
    }

    /// Copies files from the reader's own machine.
    fn copy(&self, files: &str, to: &Path) {
        let mut copy = Command::new("cp");
        copy.arg("-a").args(files.split(' ')).arg(to);
        let status = copy.current_dir(self.home("own")).status();
        assert!(status.unwrap().success(), "{files}");
    }

    /// Replaces the page's addresses and paths by those of this test.
    fn localise(&self, machine: &str, text: &str) -> String {
        let mut text = text.to_owned();
        for (address, port) in &self.ports {
            text = text.replace(address, &format!("127.0.0.1:{port}"));
        }
        for (network, loopback) in NETWORKS {
            text = text.replace(network, loopback);
        }
        assert!(!text.contains("10.0."), "an unknown address in {text}");
        for path in ["/etc/lockd", "/var/lib/lockd"] {
            text = text.replace(path, &format!("{}{path}", self.home(machine).display()));
        }
        text
    }

    /// Returns a machine's directory, with the `etc/lockd` that the Debian packages create.
    fn home(&self, machine: &str) -> PathBuf {
        let home = self.directory.path().join(machine);
        fs::create_dir_all(home.join("etc/lockd")).unwrap();
        home
    }

    fn choose<'a>(&self, postgres: &'a str, mysql: &'a str) -> &'a str {
        match self.kind {
            Kind::Postgres => postgres,
            Kind::Mysql => mysql,
        }
    }
}

/// Parses a query's result of three numbers.
pub fn counts(rows: &str) -> [u32; 3] {
    let counts: Vec<_> = rows.lines().map(|it| it.parse().expect(rows)).collect();
    counts.try_into().expect(rows)
}

/// Returns the command of the crontab's last line, behind its five fields of time.
fn cron_command() -> &'static str {
    let [crontab] = documented("## The cron job", "crontab");
    let line = crontab.lines().next_back().unwrap();
    line.splitn(6, ' ').last().unwrap()
}

fn programs() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_gateway")).parent().unwrap()
}
