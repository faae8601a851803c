//! Runs the recipes of `docs/operate/grow.md` on the production page's hosts, with a real systemd
//! and the packages' units and scripts. `postgres/administration.rs` runs the copy from a dump,
//! and the fixtures' `production` the separate gateways.

use std::fs;

use gateway_fixtures::Database;
use gateway_fixtures::production::{Site, as_prepared, cron_command, printed, retry};
use lockd_testbed::Server;
use lockd_testbed::manual::blocks;

use super::{
    Host, Init, Installation, UPDATE, follow_page, for_server, in_namespaces, read, script,
};

#[test]
#[ignore = "needs root, for namespaces"]
fn recipes_grow_and_remove_an_installation_in_postgresql() {
    in_namespaces(Init::Systemd, || follow_recipes(Database::Postgres));
}

/// Runs on MySQL if `LOCKD_MYSQLD` is set.
#[test]
#[ignore = "needs root, for namespaces"]
fn recipes_grow_and_remove_an_installation_in_mariadb_or_mysql() {
    in_namespaces(Init::Systemd, || follow_recipes(Database::Mysql));
}

fn follow_recipes(kind: Database) {
    let site = Site::on_test_hosts(kind);
    let server = site.start_primary();
    let written = || site.writes(&server);
    let Installation { own, hosts, url } =
        follow_page(&site, Init::Systemd, &[&server], written, || {});
    let mut reader = Reader {
        kind,
        site,
        server,
        own,
        hosts,
        url,
    };
    reader.add_account();
    reader.add_machine();
    let old = reader.move_database(reader.site.start_primary());
    reader.use_as_staging(&old);
    reader.add_database();
    reader.run_in_container();
    reader.listen_on_late_bridge();
    reader.upgrade_packages();
    reader.remove_everything();
}

/// The installation of a reader who follows the page.
struct Reader {
    kind: Database,
    site: Site,
    /// The server that the jobs should reach.
    server: Server,
    own: Host,
    hosts: Vec<Host>,
    url: String,
}

impl Reader {
    fn add_account(&self) {
        let [share] = self.commands("## A second job account");
        let host = &self.hosts[0];
        host.run(
            "root",
            "useradd -mU reports; cp /home/jobs/nightly /home/reports",
        );
        host.try_run("reports", "lockd status").unwrap_err();
        host.run("root", &share);
        self.assert_job_writes(host, "reports", "report");
    }

    fn add_machine(&mut self) {
        let [add, install] = self.commands("## A job machine without a node");
        self.own.run("root", &add);
        let worker = self.start_host("worker", "10.0.0.6");
        for name in ["client-worker", "gateway-worker"] {
            worker.receive(
                self.own.path(&format!("/root/cell/{name}")).as_ref(),
                "/root",
            );
        }
        worker.run("root", &install);
        self.assert_job_writes(&worker, "jobs", "on-worker");
        self.hosts.push(worker);
    }

    /// Returns the old server, which stays writable so that a job could still reach it.
    fn move_database(&mut self, new: Server) -> Server {
        let before = verify(&self.hosts[0], &self.url);
        let old = std::mem::replace(&mut self.server, new);
        for step in self.commands::<2>("## A moved database") {
            self.on_each(&as_prepared(&step));
        }
        let after = verify(&self.hosts[0], &self.url);
        assert_ne!(after, before);
        for host in &self.hosts {
            assert_eq!(verify(host, &self.url), after);
            self.assert_job_writes(host, "jobs", &host.name);
        }
        old
    }

    /// Gives another cell a server that still has production's fence, as a snapshot does.
    fn use_as_staging(&self, copy: &Server) {
        let localise = |text: String| self.localise(&text, copy);
        let [config] = documented("### From a snapshot", "toml").map(localise);
        let steps = documented::<2>("### From a snapshot", "sh").map(localise);
        let host = self.start_host("staging", "10.0.0.7");
        host.run("root", "lockd init cell --address 10.0.0.7:7400");
        host.run("root", "lockd setup cell/node-1 --job-user jobs");
        retry(|| host.try_run("jobs", "lockd lock ready -- true"));
        fs::write(host.path("/root/staging.toml"), config).unwrap();
        // The second round is a refresh, at which the machine already has a gateway.
        for round in ["first", "second"] {
            host.run("root", "systemctl stop lockd-gateway");
            host.run("root", &as_prepared(&steps.concat()));
            verify(&host, &self.url);
            let job = cron_command().replacen("nightly", round, 1);
            self.assert_writes(copy, &host, "jobs", &job);
        }
    }

    fn add_database(&self) {
        let heading = "## A second database";
        self.query("create database billing");
        if self.kind == Database::Postgres {
            let ([line], [grant]) = (documented(heading, "text"), documented(heading, "sql"));
            let path = self.query("show hba_file");
            fs::write(
                path.trim(),
                line + &fs::read_to_string(path.trim()).unwrap(),
            )
            .unwrap();
            self.query(&grant);
        } else {
            self.query("grant select on billing.* to nightly@'10.0.0.%'");
        }
        let [setup, check] = self.commands(heading);
        let query = self.url.split_once("/shop").unwrap().1;
        for host in &self.hosts {
            let first = units(host, "lockd-gateway.service");
            host.run("root", &as_prepared(&setup));
            host.run("jobs", &check.replace("?sslmode=disable", query));
            assert_eq!(units(host, "lockd-gateway.service"), first);
        }
        self.assert_job_writes(&self.hosts[0], "jobs", "beside-billing");
    }

    fn run_in_container(&self) {
        let [run] = self.commands("## A job in a container");
        let host = &self.hosts[1];
        fs::write(host.path("/usr/local/bin/docker"), script("docker.sh")).unwrap();
        let prepare = "chmod +x /usr/local/bin/docker
            ln /usr/local/bin/lockd{,-static}
            install -D /home/jobs/nightly /images/shop/app/export";
        host.run("root", prepare);
        // The emulation has no daemon, and so needs root itself.
        self.assert_writes(
            &self.server,
            host,
            "root",
            &run.replace("id -u", "id -u jobs"),
        );
    }

    fn listen_on_late_bridge(&self) {
        let [setup, _] = self.commands("## A second database");
        let [edit] = self.commands("### On a bridge network");
        let setup = setup
            .replace("/billing", "/shop")
            .replace("billing", "containers");
        let host = &self.hosts[1];
        host.run("root", &setup.replace("544 --", "545 --"));
        host.try_run("root", &edit).unwrap_err();
        host.run("root", "ip address add 172.17.0.1/16 dev eth0");
        retry(|| host.try_run("root", "systemctl is-active lockd-gateway@containers"));
        verify(host, &self.url.replace("127.0.0.1:6543", "172.17.0.1:6545"));
    }

    fn upgrade_packages(&self) {
        let host = &self.hosts[1];
        let before = units(host, "lockd*");
        assert_eq!(
            before.matches("UnitFileState=enabled").count(),
            4,
            "{before}"
        );
        host.install_packages();
        assert_eq!(units(host, "lockd*"), before);
    }

    fn remove_everything(&self) {
        let [stop, uninstall, purge, delete] = self.commands("## Remove everything");

        // The packages of this host are removed while all kinds of their units are active.
        let with_socket = "systemctl stop lockd-gateway
            systemctl enable --now lockd-gateway.socket
            systemctl start lockd-gateway";
        self.hosts[1].run("root", with_socket);
        assert_purges(&self.hosts[1], &purge);

        self.on_each(&stop);
        let billing = uninstall.replace("gateway.toml", "gateway-billing.toml");
        self.hosts[0].run("root", &(uninstall + &billing));
        let roles = self.site.choose(
            "select rolname from pg_roles where rolname like 'fence%'",
            "select user from mysql.user where user like 'fence%'",
        );
        assert_eq!(self.query(roles), "fence_admin\n");
        for host in &self.hosts {
            assert_purges(host, &purge);
            host.run("root", &delete);
            let left = "find /etc /var/lib /usr/lib/systemd -name 'lockd*'";
            assert_eq!(host.run("root", left), "");
        }
    }

    /// Runs the production page's job under a new name, whose tick has not been served.
    #[track_caller]
    fn assert_job_writes(&self, host: &Host, account: &str, name: &str) {
        let job = cron_command().replacen("nightly", name, 1);
        self.assert_writes(&self.server, host, account, &job);
    }

    #[track_caller]
    fn assert_writes(&self, server: &Server, host: &Host, account: &str, job: &str) {
        let expected = self.site.writes(server).map(|count| count + 1);
        let said = host.run(
            account,
            &format!("{UPDATE} | DATABASE_URL='{}' {job}", self.url),
        );
        assert_eq!(self.site.writes(server), expected, "{said}");
    }

    fn start_host(&self, name: &str, address: &str) -> Host {
        let host = Host::start(name, address, Init::Systemd);
        host.receive(&self.site.home("own").join("ca.pem"), "/root");
        host
    }

    #[track_caller]
    fn on_each(&self, commands: &str) {
        for host in &self.hosts {
            host.run("root", commands);
        }
    }

    fn commands<const N: usize>(&self, heading: &str) -> [String; N] {
        documented(heading, "sh").map(|text| self.localise(&text, &self.server))
    }

    /// Replaces each of the page's database addresses by that of `server`.
    fn localise(&self, text: &str, server: &Server) -> String {
        let text = text
            .replace(":5432", "")
            .replace(",10.0.1.2", "")
            .replace("10.0.1.3", "10.0.1.1");
        let address = format!("10.0.1.1:{}", server.port());
        for_server(&self.site, &text.replace("10.0.1.1", &address))
    }

    fn query(&self, sql: &str) -> String {
        self.site.query(&self.server, sql)
    }
}

/// Asserts that `purge` leaves no unit active or enabled, and keeps all files.
#[track_caller]
fn assert_purges(host: &Host, purge: &str) {
    host.run(
        "root",
        "find /etc/lockd* /var/lib/lockd -type f ! -name '*.tmp' >files",
    );
    host.run("root", purge);
    let left = "systemctl list-units --no-legend --state=active,activating 'lockd*'
        find /etc/systemd -name 'lockd*'
        pgrep --list-full --uid lockd || true";
    assert_eq!(host.run("root", left), "");
    host.run("root", "xargs ls <files");
}

/// Returns the process and the state of each unit that matches `pattern`.
fn units(host: &Host, pattern: &str) -> String {
    let properties = "Id,MainPID,ActiveState,UnitFileState";
    host.run(
        "root",
        &format!("systemctl show -p {properties} '{pattern}' | sort"),
    )
}

/// Runs `gateway verify`, and returns the server that it has reached.
#[track_caller]
fn verify(host: &Host, url: &str) -> String {
    let said = host.run("jobs", &format!("URL='{url}' gateway verify --login URL"));
    printed(&said, "server:").to_owned()
}

/// Returns all `N` blocks in this language under a heading, so that a new block fails the test.
fn documented<const N: usize>(heading: &str, language: &str) -> [String; N] {
    let page = read("../docs/operate/grow.md");
    let found: [&str; N] = blocks(&page, heading, language).try_into().expect(heading);
    found.map(str::to_owned)
}
