//! Runs `first-cell.md`, `database.md` and the separate gateways of `grow.md`, all in
//! `docs/operate`, on one machine, with a directory for each of the manual's machines. Only
//! addresses and paths are replaced in the blocks. `chown` does nothing, and the test runs the
//! `ExecStart` of each unit in place of systemd.

mod servers;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use lockd_testbed::manual::blocks;
use lockd_testbed::process::Process;
use lockd_testbed::{Server, free_ports, postgres};
use tempfile::TempDir;

use super::{Database, PATIENCE};

pub use self::servers::ORDERS;

const FIRST_CELL: &str = include_str!("../../../../docs/operate/first-cell.md");
const DATABASE: &str = include_str!("../../../../docs/operate/database.md");
const BY_HAND: &str = include_str!("../../../../docs/operate/by-hand.md");
const PRODUCTION: &str = include_str!("../../../../docs/operate/production.md");
const GROW: &str = include_str!("../../../../docs/operate/grow.md");
const NODE_UNIT: &str = include_str!("../../../../deploy/lockd@.service");
const GATEWAY_UNIT: &str = include_str!("../../../../deploy/lockd-gateway.service");

/// The script `nightly`, which runs its input.
pub const JOB: &str = include_str!("nightly.sh");

/// A holder that loses its lock between two writes. The client's `\!` command breaks the lock, and
/// lets a successor write through the other gateway.
const ACCIDENT: &str = r#"
export SWAPPED=${DATABASE_URL/10.0.0.4:6543,10.0.0.5:6543/10.0.0.5:6543,10.0.0.4:6543}
cat >successor <<'END'
lockd break proof --now --reason test --config operator/client.toml
echo 'update orders set id = id where id = 42' |
  DATABASE_URL="$SWAPPED" lockd lock proof --login DATABASE_URL -- ./nightly
END
lockd lock proof --on-lost ignore --login DATABASE_URL -- ./nightly <<'END'
update orders set id = id where id = 41;
\! sh successor
update orders set id = id where id = 43;
END"#;

const STAND_INS: &str = r#"chown() { :; }; systemctl() { echo "${@: -1}" >"$HOME/unit"; }"#;

/// The manual's addresses that get a free port each.
const LISTENERS: [&str; 7] = [
    "10.0.0.1:7400",
    "10.0.0.2:7400",
    "10.0.0.3:7400",
    "10.0.0.4:6543",
    "10.0.0.5:6543",
    "10.0.0.4:9543",
    "10.0.0.5:9543",
];

/// The manual's networks and its addresses without a port, each with its replacement.
const NETWORKS: [(&str, &str); 8] = [
    ("10.0.0.0/24", "127.0.0.1/32"),
    ("10.0.0.0/16", "127.0.0.1/32"),
    ("10.0.0.%", "127.0.0.1"),
    ("10.0.%", "127.0.0.1"),
    ("10.0.1.1", "127.0.0.1"),
    ("10.0.1.2", "127.0.0.1"),
    ("10.0.0.4", "127.0.0.1"),
    ("10.0.0.5", "127.0.0.1"),
];

const GATEWAYS: [&str; 2] = ["gateway-1", "gateway-2"];

/// The manual's machines, except those of the database.
pub struct Site {
    pub kind: Database,
    /// Whether the manual's addresses exist, and so are not replaced.
    has_network: bool,
    /// The port on 127.0.0.1 for each of the manual's addresses.
    ports: BTreeMap<&'static str, u16>,
    /// The running service of each machine.
    services: BTreeMap<String, Process>,
    directory: TempDir,
}

/// Returns all `N` blocks in this language under a heading, so that a new block fails the test.
#[track_caller]
fn documented<'a, const N: usize>(page: &'a str, heading: &str, language: &str) -> [&'a str; N] {
    blocks(page, heading, language).try_into().expect(heading)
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
    /// Sets up all machines on loopback, and asserts that the job and the application work. Returns
    /// the primary and its replica too.
    pub fn follow_pages(kind: Database) -> (Site, Server, Server) {
        let mut site = Site::with_certificates(kind, false);
        let (primary, replica) = site.start_pair();
        site.set_up(primary.port(), replica.port());
        site.assert_renewable();
        site.assert_job_writes(&primary);
        site.assert_fenced(&primary);
        site.assert_application_writes();
        (site, primary, replica)
    }

    /// Begins the set-up in a private network that has the manual's addresses.
    pub fn on_test_hosts(kind: Database) -> Site {
        Site::with_certificates(kind, true)
    }

    /// Makes the manual's certificates, which the database servers need.
    fn with_certificates(kind: Database, has_network: bool) -> Site {
        let site = Site {
            kind,
            has_network,
            ports: BTreeMap::new(),
            services: BTreeMap::new(),
            directory: TempDir::new().unwrap(),
        };
        let [certificates] = documented(DATABASE, "## Certificates", "sh");
        site.run("own", certificates);
        site
    }

    /// Returns the address on which the database servers must listen.
    pub fn database_address(&self) -> &'static str {
        match self.has_network {
            true => "0.0.0.0",
            false => "127.0.0.1",
        }
    }

    /// Returns the database's certificate and key, with their file names.
    pub fn database_files(&self) -> Vec<(&'static str, Vec<u8>)> {
        let read = |name| (name, fs::read(self.home("own").join(name)).unwrap());
        ["database.pem", "database.key"].map(read).into()
    }

    /// Returns the blocks for this kind of database, whose files are in `directory`.
    pub fn database_blocks<const N: usize>(&self, language: &str, directory: &str) -> [String; N] {
        let heading = self.choose("## PostgreSQL", "## MariaDB and MySQL");
        let blocks = documented(DATABASE, heading, language);
        blocks.map(|block| self.localise("own", &block.replace("/etc/database", directory)))
    }

    /// Follows the sections on the cell, the gateways and the job, for a database on these ports.
    fn set_up(&mut self, primary: u16, replica: u16) {
        let ports = free_ports(LISTENERS.len()).unwrap();
        self.ports.extend(LISTENERS.into_iter().zip(ports));
        self.ports.insert("10.0.1.1:5432", primary);
        self.ports.insert("10.0.1.2:5432", replica);
        self.set_up_cell();
        self.connect_program();
        self.set_up_gateways();
        self.copy("cell/client cell/operator ca.pem", &self.home("job"));
        let job = format!("cat >nightly <<'END'\n{JOB}END\nchmod +x nightly");
        self.run("job", &job);
    }

    /// Asserts that the crontab's job writes through each gateway while the other one is down.
    fn assert_job_writes(&mut self, server: &Server) {
        let [_, _, _, restart] = documented(GROW, "### The job", "sh");
        for machine in GATEWAYS {
            self.run(machine, restart);
            self.services.remove(machine).unwrap().stop();
            let before = self.writes(server);
            // Under one name, the second run would find its tick served.
            let job = cron_command().replacen("nightly", machine, 1);
            let job = format!("echo 'update orders set shipped = true' | {job}");
            self.run_job(&job).unwrap();
            assert_eq!(
                self.writes(server),
                before.map(|it| it + 1),
                "without {machine}"
            );
            self.start_gateway(machine);
        }
    }

    /// Runs the manual's `gateway verify`, and confirms its verdict with real writes: only the
    /// holder's first one and the successor's take effect.
    pub fn assert_fenced(&self, server: &Server) {
        let [_, _, verify, _] = documented(GROW, "### The job", "sh");
        let [holder, successor, late] = self.writes(server);
        let said = self.run_job(verify).unwrap();
        for words in ["the old connection is", "cannot log in without a lock"] {
            assert_eq!(said.matches(words).count(), GATEWAYS.len(), "{said}");
        }
        let said = self.run_job("echo 'select 1' | ./nightly").unwrap_err();
        assert!(said.contains("FN002"), "{said}");

        let admitted = self.admissions();
        let said = self.run_job(ACCIDENT).unwrap_err();
        assert_eq!(
            self.writes(server),
            [holder + 1, successor + 1, late],
            "{said}"
        );
        let [first, second] = self.admissions();
        assert!(first > admitted[0] && second > admitted[1], "{said}");
    }

    /// Waits until each gateway serves a holder, as after a switchover.
    pub fn await_gateways(&self) {
        for host in ["10.0.0.4:6543", "10.0.0.5:6543"] {
            let job = format!(
                "echo 'update orders set id = id where id = 0' | \
                 DATABASE_URL=${{DATABASE_URL/@*\\//@{host}/}} \
                 lockd lock ready --login DATABASE_URL -- ./nightly"
            );
            retry(|| self.run_job(&job));
        }
    }

    /// Asserts that the certificates can be renewed from the files that remain in `cell`.
    fn assert_renewable(&self) {
        let said = self.run("own", "lockd cert renew cell");
        for name in ["node-1", "node-2", "node-3", "gateway", "client"] {
            assert!(said.contains(name), "{said}");
        }
    }

    /// Asserts that the application's user can write through the gateways without a lock.
    fn assert_application_writes(&self) {
        let script = "DATABASE_URL=${DATABASE_URL/nightly:job/app:app}
            ./nightly <<<'delete from orders where false'";
        self.run_job(script).unwrap();
    }

    /// Runs a script on the job's machine, with the job's two variables.
    pub fn run_job(&self, script: &str) -> Result<String, String> {
        let [postgres, mysql, verify, _] = documented(GROW, "### The job", "sh");
        let (url, config) = (self.choose(postgres, mysql), verify.lines().next().unwrap());
        self.try_run("job", &format!("{url}{config}\n{script}"))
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
        let home = self.home(machine);
        let mut shell = Command::new("bash");
        shell.args(["-e", "-u", "-c", &script]).current_dir(&home);
        shell.env_clear().env("PATH", search_path());
        shell.env("HOME", &home).env("LOCKD_ROOT", &home);
        let output = shell.output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        match output.status.success() {
            true => Ok(said),
            false => Err(said),
        }
    }

    fn set_up_cell(&mut self) {
        let [init, setup, status] = cell_commands();
        let setup = setup.replace("--job-user jobs", "--metrics 127.0.0.1:0");
        self.run("own", init);
        for number in 1..=3 {
            let node = format!("node-{number}");
            self.copy(&format!("cell/{node}"), &self.home(&node));
            self.run(&node, &setup.replace("node-1", &node));
            self.start_unit(&node, &format!("lockd@{number}"));
        }
        retry(|| self.try_run("own", status));
    }

    /// Takes a lock under a new identity, as a program without a database does.
    fn connect_program(&self) {
        let [add, lock] = documented(FIRST_CELL, "## Connect your programs", "sh");
        self.run("own", add);
        self.copy("cell/payments", &self.home("service"));
        let said = self.run("service", lock);
        assert!(said.lines().any(|it| it.parse::<u64>().is_ok()), "{said}");
    }

    fn set_up_gateways(&mut self) {
        let [config] = documented(GROW, "### The gateways", "toml");
        let [prepare, postgres, mysql, start] = documented(GROW, "### The gateways", "sh");
        let config = config.replace("[postgres]", self.choose("[postgres]", "[mysql]"));
        for (machine, address) in GATEWAYS.into_iter().zip(["10.0.0.4", "10.0.0.5"]) {
            let directory = self.home(machine).join("etc/lockd");
            self.copy("cell/gateway ca.pem gateway.pem gateway.key", &directory);
            let config = self.localise(machine, &config.replace("10.0.0.4", address));
            fs::write(directory.join("gateway.toml"), config).unwrap();
            let install = match machine == GATEWAYS[0] {
                // Each upgrade installs again.
                true => {
                    with_backups_prepared(self.choose(postgres, mysql))
                        + self.choose(postgres, mysql)
                }
                false => String::new(),
            };
            self.run(machine, &[prepare, &install, start].concat());
            self.start_gateway(machine);
        }
    }

    /// Starts the unit that the machine's last `systemctl` named.
    fn start_gateway(&mut self, machine: &str) {
        let unit = fs::read_to_string(self.home(machine).join("unit")).unwrap();
        let line = self.start_unit(machine, &unit).read_line(PATIENCE).unwrap();
        assert!(line.starts_with("listening on "), "{line}");
    }

    fn start_unit(&mut self, machine: &str, name: &str) -> &mut Process {
        let home = self.home(machine);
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
        ["10.0.0.4:9543", "10.0.0.5:9543"].map(|address| {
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

    /// Replaces the manual's addresses and paths by those of this test.
    fn localise(&self, machine: &str, text: &str) -> String {
        let mut text = text.to_owned();
        if self.has_network {
            return text;
        }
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
    pub fn home(&self, machine: &str) -> PathBuf {
        let home = self.directory.path().join(machine);
        fs::create_dir_all(home.join("etc/lockd")).unwrap();
        home
    }

    pub fn choose<'a>(&self, postgres: &'a str, mysql: &'a str) -> &'a str {
        self.kind.choose(postgres, mysql)
    }
}

/// Returns the commands that create a cell, set up a node, and check the cell.
pub fn cell_commands() -> [&'static str; 3] {
    documented(FIRST_CELL, "## Start the nodes", "sh")
}

/// Adds the flag that a reader adds after a first installation has stopped for a backup.
pub fn with_backups_prepared(commands: &str) -> String {
    let setup = commands.replace("gateway setup ", "gateway setup --backups-prepared ");
    setup.replace("gateway install ", "gateway install --backups-prepared ")
}

/// Returns the commands that set up a gateway on loopback, repeat that for prepared backups, and
/// verify the gateway.
pub fn gateway_commands() -> [&'static str; 3] {
    let [setup, prepared] = documented(BY_HAND, "## Start the gateways", "sh");
    let [verify] = documented(BY_HAND, "## Verify", "sh");
    [setup, prepared, verify]
}

pub fn crontab_variables() -> &'static str {
    crontab().0
}

/// Returns the command of the crontab's last line, behind its five fields of time.
pub fn cron_command() -> &'static str {
    crontab().1.splitn(6, ' ').last().unwrap()
}

fn crontab() -> (&'static str, &'static str) {
    let [crontab] = documented(PRODUCTION, "## Schedule the job", "crontab");
    crontab.trim_end().rsplit_once('\n').unwrap()
}

/// Returns the rest of the first line that begins with `label`.
#[track_caller]
pub fn printed<'a>(output: &'a str, label: &str) -> &'a str {
    let mut lines = output.lines().map(str::trim);
    lines.find_map(|it| it.strip_prefix(label)).expect(output)
}

/// Returns a `PATH` with the programs under test and PostgreSQL's.
pub fn search_path() -> String {
    format!(
        "{}:{}:{}",
        programs().display(),
        postgres::programs().unwrap().display(),
        std::env::var("PATH").unwrap()
    )
}

pub fn programs() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_gateway")).parent().unwrap()
}
