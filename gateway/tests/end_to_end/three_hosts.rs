//! Runs `first-cell.md`, `database.md` and `by-hand.md` of `docs/operate` on test hosts, with
//! the manual's addresses, paths and accounts. Each test repeats itself in new namespaces, where it
//! is the database's host.
//!
//! On hosts without systemd, the test runs the commands that `setup` prints. No host has cron, so
//! the test gives the crontab's line cron's environment.

mod deploy;
mod grow;

use std::path::Path;
use std::process::Command;
use std::{env, fs, thread};

use gateway_fixtures::production::{
    JOB, Site, cell_commands, cron_command, crontab_variables, gateway_commands, printed, programs,
    retry,
};
use gateway_fixtures::{Database, PATIENCE};
use lockd_testbed::Server;
use lockd_testbed::process::Process;
use tempfile::TempDir;

/// The variable that tells a test that it runs in its own namespaces.
const INSIDE: &str = "LOCKD_TEST_IN_NAMESPACES";

const NETWORK: &str = "ip link set lo up
    ip link add switch address 02:00:00:00:00:01 type bridge
    ip address add 10.0.1.1/16 dev switch
    ip address add 10.0.1.2/16 dev switch
    ip link set switch up";

const UPDATE: &str = "echo 'update orders set shipped = true'";

/// The first process of a host.
#[derive(Clone, Copy, PartialEq)]
enum Init {
    Shell,
    Systemd,
}

/// The result of a set-up by hand.
struct Installation {
    /// The machine with the cell's directory.
    own: Host,
    hosts: Vec<Host>,
    /// The job's URL.
    url: String,
}

#[test]
#[ignore = "needs root, for namespaces"]
fn three_hosts_fence_a_job_in_postgresql() {
    in_namespaces(Init::Shell, || {
        let site = Site::on_test_hosts(Database::Postgres);
        let (primary, replica) = site.start_pair();
        let writes = || site.writes(&primary);
        follow_page(&site, Init::Shell, &[&primary, &replica], writes, || {});
    });
}

/// Runs on MySQL if `LOCKD_MYSQLD` is set.
#[test]
#[ignore = "needs root, for namespaces"]
fn three_hosts_fence_a_job_in_mariadb_or_mysql() {
    in_namespaces(Init::Shell, || {
        let site = Site::on_test_hosts(Database::Mysql);
        let (primary, replica) = site.start_pair();
        let writes = || site.writes(&primary);
        let empty_cache = || {
            site.query(&primary, "flush privileges");
        };
        follow_page(
            &site,
            Init::Shell,
            &[&primary, &replica],
            writes,
            empty_cache,
        );
    });
}

fn follow_page(
    site: &Site,
    first_process: Init,
    servers: &[&Server],
    writes: impl Fn() -> [u32; 3],
    empty_cache: impl Fn(),
) -> Installation {
    let [init, node_setup, status] = cell_commands();
    let [gateway_setup, prepared, verify] = gateway_commands();
    let own = Host::start("own", "10.0.3.1", Init::Shell);
    let hosts =
        [1, 2, 3].map(|n| Host::start(&format!("node-{n}"), &format!("10.0.0.{n}"), first_process));
    let variables = crontab_variables();
    let documented_url = printed(variables, "DATABASE_URL=");

    own.run("root", init);
    for host in &hosts {
        let directory = own.path(&format!("/root/cell/{}", host.name));
        host.receive(Path::new(&directory), "/root");
        let said = host.set_up(&node_setup.replace("node-1", &host.name));
        assert!(said.contains(cron_command()), "{said}");
        for name in ["PATH=", "LOCKD_CONFIG="] {
            assert_eq!(printed(&said, name), printed(variables, name));
        }
    }
    retry(|| own.try_run("root", status));
    assert_eq!(own.run("root", "find cell -name data"), "");

    let servers = servers.iter().zip(1..);
    let servers = Vec::from_iter(servers.map(|(it, n)| format!("10.0.1.{n}:{}", it.port())));
    let [gateway_setup, prepared] = [gateway_setup, prepared]
        .map(|it| for_server(site, &it.replace("10.0.1.1,10.0.1.2", &servers.join(","))));
    let flag = site.choose("--backups-prepared", "--replicas-prepared");
    let prepared = prepared.replace("--backups-prepared", flag);
    let [url, ..] = hosts.each_ref().map(|host| {
        host.receive(&site.home("own").join("ca.pem"), "/root");
        let has_effects = site.kind == Database::Postgres || servers.len() > 1;
        let is_stopped = has_effects && host.name == hosts[0].name;
        if is_stopped {
            let said = host.try_run("root", &gateway_setup).unwrap_err();
            let effect = site.choose("roles: app, fence_admin, nightly\n", "--replicas-prepared");
            assert!(said.contains(effect), "{said}");
        }
        let said = host.set_up(if is_stopped {
            &prepared
        } else {
            &gateway_setup
        });
        if host.init == Init::Shell {
            retry(|| host.try_run("root", "cat log; grep -q '^listening on .*:6543' log"));
        }
        printed(&said, "DATABASE_URL=").replace(":PASSWORD@", ":job-password@")
    });
    assert_eq!(url, site.choose(documented_url, &url));

    for host in &hosts {
        empty_cache();
        let said = host.run("jobs", &verify.replace(documented_url, &url));
        assert!(said.contains("verified: "), "{said}");
        let secrets = host.run("root", "find /etc/lockd /var/lib/lockd -type f");
        assert!(secrets.contains("password") && secrets.contains("key.pem"));
        let readable = format!("xargs -I @ sh -c '! test -r @ || echo @' <<<'{secrets}'");
        assert_eq!(host.run("jobs", &readable), "");
    }
    assert_eq!(writes(), [0; 3]);

    empty_cache();
    let variables = variables.replace(documented_url, &url);
    let tick = format!("set -a\n{variables}\n{UPDATE} | {}", cron_command());
    thread::scope(|scope| {
        for host in &hosts {
            scope.spawn(|| host.run("jobs", &format!("PATH=/usr/bin:/bin\n{tick}")));
        }
    });
    assert_eq!(writes(), [1; 3]);
    let hosts = hosts.into();
    Installation { own, hosts, url }
}

/// Rewrites a block for PostgreSQL as the manual tells the users of MariaDB and MySQL to.
fn for_server(site: &Site, block: &str) -> String {
    block
        .replace("PGPASSWORD", site.choose("PGPASSWORD", "MYSQL_PWD"))
        .replace("postgres", site.choose("postgres", "mysql"))
}

fn script(name: &str) -> String {
    read(&format!("tests/end_to_end/three_hosts/{name}"))
}

/// Reads a file whose path is relative to this package.
fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path)
}

/// Repeats the calling test in a network of its own. All processes in there end with it.
fn in_namespaces(init: Init, test: impl FnOnce()) {
    if env::var_os(INSIDE).is_some() {
        return test();
    }
    let mut command = Command::new("unshare");
    if init == Init::Systemd {
        command.args(["--mount", "--cgroup", "bash", "-c", &script("cgroup.sh")]);
        command.args(["cgroup.sh", "unshare"]);
    }
    command.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
    command.args(["sh", "-ec", &format!("{NETWORK}\n\"$@\"; exit"), "sh"]);
    command.arg(env::current_exe().unwrap()).env(INSIDE, "1");
    command.args(["--ignored", "--exact", thread::current().name().unwrap()]);
    let said = output(&mut command).unwrap_or_else(|said| panic!("{said}"));
    assert!(said.contains(" 1 passed"), "{said}");
}

/// A machine with the ordinary account `jobs`.
struct Host {
    name: String,
    init: Init,
    /// The ID of the host's first process.
    pid: String,
    _process: Process,
    _directory: TempDir,
}

impl Host {
    /// Starts a host with both programs and the packages' account.
    fn start(name: &str, address: &str, init: Init) -> Host {
        let host = Host::boot(name, address, init);
        for program in ["lockd", "gateway"] {
            host.receive(&programs().join(program), "/usr/local/bin");
        }
        if init == Init::Systemd {
            host.receive(
                &Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy"),
                "/root",
            );
            host.install_packages();
        }
        let account = "id lockd || useradd --system --user-group lockd
            install -d -o lockd -g lockd -m 0750 /etc/lockd";
        host.run("root", account);
        host
    }

    /// Starts a host without lockd.
    fn boot(name: &str, address: &str, init: Init) -> Host {
        let (directory, package) = (TempDir::new().unwrap(), env!("CARGO_MANIFEST_DIR"));
        let (boot, path) = (script("systemd.sh"), directory.path().to_str().unwrap());
        let start = format!("{package}/tests/end_to_end/three_hosts/host.sh");
        let mut arguments = vec![start.as_str(), name, address, path];
        if init == Init::Systemd {
            arguments.extend(["bash", "-c", boot.as_str()]);
        }
        let log = directory.path().join("log");
        let mut process = Process::start(name, Path::new("bash"), &arguments, &log).unwrap();
        assert_eq!(process.read_line(PATIENCE).unwrap(), "ready");
        let parent = process.pid().to_string();
        let pid = output(Command::new("pgrep").args(["-P", &parent])).unwrap();
        let host = Host {
            name: name.to_owned(),
            init,
            pid: pid.trim().to_owned(),
            _process: process,
            _directory: directory,
        };
        if init == Init::Systemd {
            retry(|| host.try_run("root", "systemctl is-active multi-user.target"));
        }
        host.run("root", "useradd --create-home --user-group jobs");
        fs::write(host.path("/home/jobs/nightly"), JOB).unwrap();
        host.run("root", "chmod 755 /home/jobs/nightly");
        host
    }

    /// Installs or upgrades packages that have the units, but not the programs.
    fn install_packages(&self) {
        self.run(
            "root",
            &(script("packages.sh") + "dpkg --install lockd*.deb"),
        );
    }

    /// Runs a `setup` command. Without systemd, starts the program as its output says.
    fn set_up(&self, command: &str) -> String {
        let said = self.run("root", command);
        if self.init == Init::Shell {
            let start = printed(&said, "Start it with: ");
            self.run("root", &format!("{start} >>log 2>&1 &"));
        }
        said
    }

    #[track_caller]
    fn run(&self, account: &str, script: &str) -> String {
        match self.try_run(account, script) {
            Ok(said) => said,
            Err(said) => panic!("as {account} on {}:\n{script}\n{said}", self.name),
        }
    }

    fn try_run(&self, account: &str, script: &str) -> Result<String, String> {
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.pid, "setpriv", "--reset-env"]);
        command.args(["--reuid", account, "--regid", account, "--init-groups"]);
        output(command.args(["bash", "-euc", &format!("cd\n{script}")]))
    }

    fn receive(&self, from: &Path, directory: &str) {
        let mut copy = Command::new("cp");
        output(copy.arg("-r").arg(from).arg(self.path(directory))).unwrap();
    }

    /// Returns the path under which the test sees one of the host's files.
    fn path(&self, path: &str) -> String {
        format!("/proc/{}/root{path}", self.pid)
    }
}

/// Returns all output of a command, as an error if the command fails.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    match output.status.success() {
        true => Ok(said),
        false => Err(said),
    }
}
