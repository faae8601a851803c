//! Runs `docs/operate/production.md` with `lockd-deploy`, on empty hosts with sshd, sudo and
//! systemd. The database has TLS, and its administrator is no superuser.
//!
//! The packages contain the tests' programs, in place of the optimised build. The operator's
//! machine has neither those programs nor a route to the nodes' addresses.

use std::fs;
use std::path::Path;
use std::process::Command;

use gateway_fixtures::Database;
use gateway_fixtures::production::{
    ORDERS, Site, cron_command, crontab_variables, printed, programs, retry,
};
use lockd_testbed::Server;
use lockd_testbed::manual::blocks;

use super::{Host, Init, UPDATE, in_namespaces, output, read, script};

const PAGE: &str = "../docs/operate/production.md";

/// A password that a shell, `echo` or `read` would change.
const ADMIN_PASSWORD: &str = r#" s3cret's "$(reboot)" \n ü"#;
const JOB_PASSWORD: &str = "job-password";

/// Lists the files and processes of lockd on a host. A running node changes only its data.
const INVENTORY: &str = "find /etc/lockd* /var/lib/lockd* /var/cache/lockd* /run/lockd-deploy \
        /usr/bin/{lockd,gateway} /etc/passwd -name data -prune -o -printf '%p %i %C@\n' \
        2>/dev/null || true
    pgrep -af '^/usr/bin/(lockd|gateway) serve' || true";

#[test]
#[ignore = "needs root, for namespaces"]
fn production_page_sets_up_three_hosts_that_refuse_a_paused_holder() {
    in_namespaces(Init::Systemd, || {
        let mut team = Team::new();
        team.assert_mistakes_change_nothing();

        let tracer = record_commands(&team.hosts[0]);
        let said = team.deploy(&team.command).unwrap();
        team.hosts[0].run("root", &format!("kill {tracer}"));
        assert_eq!(said.matches("\nverified: ").count(), 3, "{said}");
        assert!(said.contains("second copy of /home/jobs/lockd/cell"));
        let crontab = said.replace(":PASSWORD@", &format!(":{JOB_PASSWORD}@"));
        let [documented] = documented("## Schedule the job", "crontab");
        assert!(crontab.contains(&documented), "{said}");
        team.assert_secrets_are_gone();
        team.assert_paused_holder_is_refused();

        let before = team.inventory();
        team.deploy(&team.command).unwrap();
        assert_eq!(team.inventory(), before);

        let elsewhere = format!("mkdir -p new; cp ca.pem new; cd new; .{}", team.command);
        team.assert_refuses(&elsewhere, "./cell is not the directory of its cell");
        team.rebuild(0);
        team.assert_refuses(&team.command, "lockd member replace");
        team.assert_refuses(&elsewhere, "./cell is not the directory of its cell");
        team.rebuild(1);
        team.rebuild(2);
        team.assert_refuses(&team.command, "lockd member replace");
        team.assert_refuses(&elsewhere, "a cell has already used this fence");
    });
}

#[test]
#[ignore = "needs root, for namespaces"]
fn a_run_that_is_killed_after_each_step_is_finished_by_the_next() {
    in_namespaces(Init::Systemd, || {
        let mut team = Team::new();
        let ssh = team.own.path("/usr/local/bin/ssh");
        fs::write(ssh, script("interrupt.sh")).unwrap();
        team.own.run("root", "chmod 755 /usr/local/bin/ssh");

        let mut interruptions = 0;
        while let Err(said) = team.deploy(&format!("setsid --wait {}", team.command)) {
            interruptions += 1;
            let steps = team.own.run("jobs", "cat steps");
            assert_eq!(steps.lines().count(), interruptions, "{steps}{said}");
            let has_node = |it: &Host| Path::new(&it.path("/var/lib/lockd")).exists();
            if team.hosts.iter().any(has_node) {
                assert_eq!(team.own.run("jobs", "find lockd/cell -name data"), "");
            }
            if steps.ends_with("receive_node web-2\n") {
                team.own
                    .run("jobs", "cd lockd; mkdir old; cp -a cell ca.pem old");
                let incomplete = team.command.replace(" web-3=10.0.0.3", "");
                team.assert_refuses(&incomplete, "./cell is for the addresses");
            }
        }
        // Each host has four steps. The cell is made once, and two steps are also cut short.
        assert_eq!(interruptions, 3 * 4 + 1 + 2);
        team.own.run("root", "rm /usr/local/bin/ssh");
        team.hosts[0].run("jobs", &tick(UPDATE, cron_command()));
        assert_eq!(team.site.writes(&team.server), [1; 3]);

        let prepared = "lockd/cell/node-4";
        team.own.run("jobs", &format!("mkdir -p {prepared}/data"));
        team.assert_refuses(&team.command, "finish the change of members first");
        team.own.run("jobs", &format!("rm -r {prepared}"));

        team.rebuild(0);
        let with_old_copy = format!("cd old; .{}", team.command);
        team.assert_refuses(&with_old_copy, "That data must never be used");
    });
}

/// The machines and the database of a reader who is about to run the script.
struct Team {
    site: Site,
    server: Server,
    own: Host,
    hosts: Vec<Host>,
    /// The page's command for this test's database, with the flag that its first run asks for.
    command: String,
}

impl Team {
    fn new() -> Team {
        let site = Site::on_test_hosts(Database::Postgres);
        let server = start_database(&site);
        let own = Host::boot("own", "10.0.3.1", Init::Shell);
        own.receive(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy"),
            "/root",
        );
        own.receive(&site.home("own").join("ca.pem"), "/root");
        own.run("root", "mkdir programs");
        for program in ["lockd", "gateway"] {
            own.receive(&programs().join(program), "/root/programs");
        }
        own.run("root", &script("packages.sh"));
        let prepare = "rm -r programs
            install -Dt /home/jobs/target/dist/packages *.deb ca.pem
            install deploy/lockd-deploy.sh /home/jobs/target/dist/packages/lockd-deploy
            rm *.deb
            for n in 1 2 3; do echo 10.0.3.1$n web-$n; done >>/etc/hosts
            ip route add unreachable 10.0.0.0/24";
        own.run("root", prepare);
        let [build] = documented("## Build the packages", "sh");
        let keys = "ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
            printf '%s\n' 'User admin' 'StrictHostKeyChecking no' 'UserKnownHostsFile /dev/null' \
                'LogLevel ERROR' >.ssh/config";
        own.run(
            "jobs",
            &format!("mkdir .ssh\n{keys}\ncargo() {{ :; }}\n{build}"),
        );

        let hosts = Vec::from_iter((0..3).map(|index| start_host(&own, index)));
        let [command] = documented("## Set up the machines", "sh");
        let address = format!("10.0.1.1:{}", server.port());
        Team {
            command: command.trim_end().replace("db.example.com", &address) + " --backups-prepared",
            site,
            server,
            own,
            hosts,
        }
    }

    /// Replaces a host by an empty one with the same addresses.
    fn rebuild(&mut self, index: usize) {
        self.hosts[index].run("root", "ip link delete eth0");
        self.hosts[index] = start_host(&self.own, index);
        for host in self.hosts.iter().chain([&self.own]) {
            host.run("root", "ip neighbour flush all");
        }
        let mut flush = Command::new("ip");
        output(flush.args(["neighbour", "flush", "all"])).unwrap();
    }

    /// Runs a command on the operator's machine, and types both passwords.
    fn deploy(&self, command: &str) -> Result<String, String> {
        let passwords = format!("{ADMIN_PASSWORD}\n{JOB_PASSWORD}");
        let script = format!("cd lockd\n{{ {command}\n}} 2>&1 <<'END'\n{passwords}\nEND");
        self.own.try_run("jobs", &script)
    }

    fn inventory(&self) -> Vec<String> {
        let roles = "select rolname, rolpassword from pg_authid order by 1";
        let own = "find lockd -path '*cell*' -type f -printf '%p %C@\n'";
        let mut all = Vec::from_iter(self.hosts.iter().map(|it| it.run("root", INVENTORY)));
        all.push(self.site.psql(&self.server, "shop", roles));
        all.push(self.own.run("jobs", own));
        all
    }

    /// Asserts that a command fails with these words, and changes no machine.
    #[track_caller]
    fn assert_refuses(&self, command: &str, words: &str) {
        let before = self.inventory();
        let said = self.deploy(command).unwrap_err();
        assert!(said.contains(words), "{command}\n{said}");
        assert!(!said.contains("s3cret"), "{said}");
        assert_eq!(self.inventory(), before, "{command}");
    }

    fn assert_mistakes_change_nothing(&self) {
        for (right, wrong, words) in [
            ("master@", "master:s3cret@", "take the password out"),
            ("--fenced-user nightly", "", "needs both --admin and"),
            ("ca.pem", "other.pem", "other.pem is missing"),
            ("web-3=10.0.0.3", "web-3", "cannot resolve 'web-3'"),
            ("web-1=10.0.0.1", "web-1=10.0.0.9", "HOST=ADDRESS"),
            ("user jobs", "user 'a b;$(c)'", "no account \"a b;$(c)\""),
            ("--backups-prepared", "", "--exclude-schema=fence"),
        ] {
            assert!(self.command.contains(right), "{right}");
            self.assert_refuses(&self.command.replace(right, wrong), words);
        }
        let mistyped = format!("sed 's/^job-/jbo-/' | {}", self.command);
        self.assert_refuses(&mistyped, "\"nightly\" cannot log in");

        let last = &self.hosts[2];
        last.run("root", "ip address delete 10.0.3.13/16 dev eth0");
        self.assert_refuses(&self.command, "web-3: stopped in the step 'survey'");
        last.run("root", "ip address add 10.0.3.13/16 dev eth0");

        // A node that was started by hand has none of the standard files.
        let start = "(exec -a 'lockd serve' sleep infinity) >/dev/null 2>&1 & echo $!";
        let node = last.run("root", start);
        self.assert_refuses(&self.command, "has another installation of lockd");
        last.run("root", &format!("kill {node}"));
    }

    fn assert_secrets_are_gone(&self) {
        let key = self.own.run("jobs", "sed -n 2p lockd/cell/ca-key.pem");
        let search = format!(
            "grep -rlF -D skip -e s3cret -e {JOB_PASSWORD} -e '{}' \
             /etc/lockd* /home /root /run /tmp /var/{{cache,log,tmp}} /var/lib/lockd* || true",
            key.trim()
        );
        for host in &self.hosts {
            assert_eq!(host.run("root", &search), "");
        }
        // The search has covered the log of sudo, and every command line of the first host.
        let logs = "grep -q COMMAND= /var/log/sudo; grep -q '\"verify\"' /var/log/commands";
        self.hosts[0].run("root", logs);
        assert_eq!(self.own.run("jobs", "find lockd -name data"), "");
    }

    /// Freezes the job between two writes, until the second host has repeated the run.
    fn assert_paused_holder_is_refused(&self) {
        let [first, second, third] = &self.hosts[..] else {
            unreachable!()
        };
        let [monitor] = documented("## Monitor the job", "crontab");
        let monitor = monitor.splitn(6, ' ').last().unwrap();
        let monitor = format!("curl() {{ echo pinged; }}\n{monitor}");
        third.try_run("jobs", &monitor).unwrap_err();

        let update = |id| format!("echo 'update orders set shipped = true where id = {id};'");
        let pause = r"echo '\! echo $PPID >psql; kill -STOP $PPID'";
        let input = format!("{{ {}; {pause}; {}; }}", update(41), update(43));
        let job = cron_command().replace(" -- ", " --ttl 5s -- ");
        first.run("jobs", &format!("({}) >said 2>&1 &", tick(&input, &job)));
        let psql = retry(|| first.try_run("jobs", "grep . psql || { cat said; false; }"));
        first.run("root", "kill -STOP $(pgrep --uid jobs)");

        second.run("jobs", &tick(&update(42), &job));
        first.run("root", &format!("kill -CONT {psql}"));
        retry(|| first.try_run("jobs", "cat said; grep -qE 'ERROR|was lost' said"));
        assert_eq!(self.site.writes(&self.server), [1, 1, 0]);

        let unlocked = third.try_run("jobs", &tick(UPDATE, "./nightly"));
        assert!(unlocked.unwrap_err().contains("FN002"));
        assert_eq!(third.run("jobs", &monitor), "pinged\n");
        let [runs] = documented("## Monitor the job", "sh");
        let said = self.own.run("jobs", &runs);
        assert!(printed(&said, "nightly").contains("ok after 2 attempts"));
    }
}

/// Starts a server like a provider's, and runs the page's statements as its master user.
fn start_database(site: &Site) -> Server {
    let [tls] = site.database_blocks("ini", ".");
    let server = lockd_testbed::postgres::start(&lockd_testbed::postgres::Options {
        settings: vec![tls, "listen_addresses = '0.0.0.0'".into()],
        access: vec!["hostssl all all 10.0.0.0/24 scram-sha-256".into()],
        files: site.database_files(),
        initdb: vec!["--wal-segsize=1"],
    })
    .unwrap();
    let [job_user] = documented("## Prepare the database", "sql");
    let sql = format!(
        "create role master login createrole createdb password $p${ADMIN_PASSWORD}$p$;
        grant pg_monitor, pg_signal_backend to master with admin option;
        {ORDERS}
        alter database shop owner to master;
        alter table orders owner to master;
        set role master;
        {job_user}"
    );
    site.psql(&server, "postgres", &sql);
    server
}

/// Starts an empty host, which the operator reaches under another address than the nodes do.
fn start_host(own: &Host, index: usize) -> Host {
    let number = index + 1;
    let host = Host::boot(
        &format!("web-{number}"),
        &format!("10.0.0.{number}"),
        Init::Systemd,
    );
    let key = own.run("jobs", "cat .ssh/id_ed25519.pub");
    let variables = format!("KEY='{key}' ADDRESS=10.0.3.1{number}");
    host.run("root", &format!("{variables}\n{}", script("sshd.sh")));
    retry(|| host.try_run("root", "cat /var/log/sshd; ss -Hlnt 'sport = :22' | grep ."));
    host
}

/// Logs the command line of every program that starts through sshd. Returns the tracer's ID.
fn record_commands(host: &Host) -> String {
    let start = "strace -f -e trace=execve -s 9999 -o /var/log/commands -p $(pgrep -ox sshd) \
        >tracer 2>&1 & echo $!";
    let tracer = host.run("root", start);
    retry(|| host.try_run("root", "cat tracer; grep -q attached tracer"));
    tracer
}

/// Returns a script that runs `job` with the crontab's variables, and with the output of `input`.
fn tick(input: &str, job: &str) -> String {
    format!("set -a\n{}\n{input} | {job}", crontab_variables())
}

/// Returns all `N` blocks in this language under a heading, so that a new block fails the test.
fn documented<const N: usize>(heading: &str, language: &str) -> [String; N] {
    let page = read(PAGE);
    let found: [&str; N] = blocks(&page, heading, language).try_into().expect(heading);
    found.map(str::to_owned)
}
