//! A machine that works today and would fail later: the warnings of `verify` and `check`,
//! and the manual's cron line. Each kind of server goes through one story.

use std::fs;

use gateway_fixtures::production::retry;
use gateway_fixtures::{Database, GatewayProcess, start_gateway};
use lockd::dev::DevCell;
use lockd_testbed::{Server, cell, manual, mariadb, postgres};
use tempfile::TempDir;

use super::{PASSED, shell};
use crate::server_tls::reload_tls;

const PAGE: &str = include_str!("../../../../docs/operate/monitoring.md");
const CONFIG: &str = "etc/lockd/gateway.toml";
const BUNDLE: &str = "etc/lockd/database-ca.pem";

/// Makes the server's certificate and its authority, each for ten years and for two days with one
/// key, and a bundle with an unused member that expires.
const CERTIFICATES: &str = "
    for it in ca db unused; do openssl ecparam -genkey -name prime256v1 -noout -out $it.key; done
    for days in 3650 2; do
      new=\"openssl req -x509 -days $days\"
      $new -key ca.key -subj /CN=authority -out ca-$days.pem
      $new -key db.key -subj /CN=database -out db-$days.pem -CA ca-3650.pem -CAkey ca.key \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1
    done
    $new -key unused.key -subj /CN=unused | cat - ca-3650.pem >bundle.pem";

#[test]
fn later_failures_are_announced_in_postgresql() {
    let mut machine = Machine::new(Database::Postgres);
    let gateway = machine.a_healthy_machine_is_silent();
    machine.a_missing_node_is_named_and_stops_no_run(&gateway);
    machine.certificates_in_use_are_announced(&gateway);
    machine.limited_identities_are_announced(&gateway);
    drop(gateway);
    machine.a_refused_role_names_setup();
}

#[test]
fn later_failures_are_announced_in_mariadb_and_in_mysql() {
    let machine = Machine::new(Database::Mysql);
    let gateway = machine.a_healthy_machine_is_silent();
    // A server blocks a host that abandons too many logins.
    let aborted = || machine.sql("show global status like 'Aborted_connects'");
    let before = aborted();
    machine.certificates_in_use_are_announced(&gateway);
    assert_eq!(aborted(), before);
    drop(gateway);
    machine.a_refused_role_names_setup();
}

/// A cell, a server that demands TLS, and a machine whose root is `home`.
struct Machine {
    kind: Database,
    server: Server,
    cell: DevCell,
    home: TempDir,
}

impl Machine {
    fn new(kind: Database) -> Machine {
        let home = TempDir::new().unwrap();
        shell(home.path(), CERTIFICATES);
        let files = [
            ("server.crt", "db-3650.pem"),
            ("server.key", "db.key"),
            ("ca.crt", "ca-3650.pem"),
        ];
        let files = files.map(|(name, it)| (name, fs::read(home.path().join(it)).unwrap()));
        let server = match kind {
            Database::Postgres => postgres::start(&postgres::Options {
                settings: vec!["ssl = on".into()],
                files: files.into(),
                access: vec![
                    "host all postgres all trust".into(),
                    "hostssl shop app,+fence_gateways_shop all scram-sha-256".into(),
                    "host all all all reject".into(),
                ],
                ..postgres::Options::default()
            }),
            _ => {
                let flags = [
                    "--ssl-cert={dir}/server.crt",
                    "--ssl-key={dir}/server.key",
                    "--ssl-ca={dir}/ca.crt",
                ];
                mariadb::start(&flags, &files)
            }
        };
        let machine = Machine {
            kind,
            server: server.unwrap(),
            cell: cell::in_process(Some(home.path().join("cell"))).unwrap(),
            home,
        };
        machine.sql("create database shop");
        machine.sql(kind.choose(
            "create user app password 'pw'",
            "create user app@localhost identified by 'pw' require ssl;
             grant select on shop.* to app@localhost; set global require_secure_transport = on",
        ));
        machine.run(
            "mkdir -p etc/lockd; cp -r cell/gateway etc/lockd; cp -r cell/client etc/lockd-client",
        );
        machine.setup();
        machine
    }

    fn a_healthy_machine_is_silent(&self) -> GatewayProcess {
        let gateway = start_gateway(&self.home.path().join(CONFIG));
        // An overloaded node may be slow to answer for a moment.
        retry(|| accept(self.verify(&gateway, ""), |it| !it.contains("warning")));
        retry(|| accept(self.cron(), str::is_empty));
        let advice = "required = true";
        assert!(!self.check_edited("").contains(advice));
        let exposed = self.check_edited("/^listen/s/127.0.0.1/0.0.0.0/; 1i tls.required = false");
        assert_says(&exposed, advice);
        assert_says(&exposed, "exit 0");
        gateway
    }

    fn a_missing_node_is_named_and_stops_no_run(&mut self, gateway: &GatewayProcess) {
        let lockd = "LOCKD_CONFIG=cell/client/client.toml lockd";
        assert_eq!(self.run(&format!("{lockd} runs --json")).trim(), "[]");
        self.cell.stop_node(2);
        let said = self.verify(gateway, "");
        assert_says(&said, "warning: node 3 does not answer");
        self.run(&format!("{lockd} once job --every 1d -- true"));
        self.cell.start_node(2).unwrap();
    }

    fn limited_identities_are_announced(&self, gateway: &GatewayProcess) {
        self.run(
            "lockd client add cell job --lock 'reports/%'
             lockd client add cell narrow --read 'reports/%' --read 'lockd/gateway/%'
             cp cell/job/*.pem etc/lockd-client; cp cell/narrow/*.pem etc/lockd/gateway",
        );
        let of_job = r#"warning: the job's identity may take only the locks ["reports/%"]"#;
        assert_says(&self.verify(gateway, ""), of_job);
        assert_says(
            &self.setup(),
            "warning: the gateway's identity may see only",
        );
        self.run("cp db-3650.pem etc/lockd/gateway/cert.pem; cp db.key etc/lockd/gateway/key.pem");
        assert_says(&self.cron(), "cannot compare");
        self.run("cp cell/gateway/*.pem etc/lockd/gateway");
    }

    fn certificates_in_use_are_announced(&self, gateway: &GatewayProcess) {
        let of_server = format!("of the server at {} expires in", self.server.address());
        self.run(&format!("cp ca-2.pem {BUNDLE}"));
        self.await_cron(&format!("\"CN=authority\" {of_server}"));

        let file = self.kind.choose("data/server.crt", "server.crt");
        let file = self.server.directory().join(file);
        self.run(&format!(
            "cp bundle.pem {BUNDLE}; cp db-2.pem {}",
            file.display()
        ));
        self.sql(reload_tls(self.kind));
        self.await_cron(&format!("\"CN=database\" {of_server}"));
        assert_says(&self.check_edited(""), "exit 0");
        let unverified = self.check_edited("s/verify-full/require/");
        assert!(!unverified.contains("expires"), "{unverified}");

        self.run("lockd cert renew cell etc/lockd-client/cert.pem --valid-for 2d");
        assert_says(&self.verify(gateway, ""), "the job's identity expires in");
        assert_says(&self.cron(), "this client expires in");
        self.run("lockd cert renew cell cell/node-1/cert.pem --valid-for 2d");
        retry(|| {
            accept(self.verify(gateway, ""), |it| {
                it.contains("node 1 expires in")
            })
        });

        let tls = "[tls]\ncertificate = '../../db-3650.pem'\nkey = '../../db.key'";
        self.run(&format!(
            "echo \"{tls}\" | cat {CONFIG} - >etc/lockd/tls.toml"
        ));
        let encrypting = start_gateway(&self.home.path().join("etc/lockd/tls.toml"));
        let query = self.kind.choose(
            "?sslmode=verify-full&sslrootcert=ca-2.pem&channel_binding=disable",
            "?ssl-mode=VERIFY_IDENTITY&ssl-ca=ca-2.pem",
        );
        let said = self.verify(&encrypting, query);
        assert_says(&said, "\"CN=authority\" of the gateway at");
    }

    fn a_refused_role_names_setup(&self) {
        // A socket that does not listen stands for a replica that is down.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let replica = socket.local_addr().unwrap();
        let hosts = format!("{},{replica}", self.server.address());
        let with_replica = format!("s/^host = .*/host = \"{hosts}\"/");
        let uninstall = format!(
            "gateway uninstall --config {CONFIG} --admin {}",
            self.admin()
        );
        for accident in ["echo Other-1 >etc/lockd/gateway-password", &uninstall] {
            self.run(accident);
            for said in [
                self.check_edited(""),
                self.check_edited(&with_replica),
                self.cron(),
            ] {
                assert_says(&said, "repeat `gateway setup`");
                assert!(!said.contains("no primary"), "{said}");
            }
            self.setup();
        }
        let said = self.check_edited(&with_replica);
        assert_says(
            &said,
            &format!("when the certificate of the server at {replica}"),
        );
    }

    fn setup(&self) -> String {
        let flags = "--ca bundle.pem --listen 0 --metrics 0 --backups-prepared";
        let admin = self.admin();
        self.run(&format!(
            "LOCKD_ROOT=$PWD gateway setup {flags} --admin {admin}"
        ))
    }

    /// Returns the output of a verification that passes. An election can disturb an attempt.
    fn verify(&self, gateway: &GatewayProcess, query: &str) -> String {
        let (scheme, address) = (self.kind.scheme(), gateway.address);
        let script = format!(
            "URL='{scheme}://app:pw@{address}/shop{query}' \
             gateway verify --login URL --config etc/lockd-client/client.toml; echo exit $?"
        );
        let end = format!("{PASSED}\nexit 0\n");
        retry(|| accept(self.run(&script), |it| it.ends_with(&end)))
    }

    /// Runs `gateway check` on a copy of the configuration that `sed` has edited.
    fn check_edited(&self, edit: &str) -> String {
        self.run(&format!(
            "sed '{edit}' {CONFIG} >etc/lockd/edited.toml
             gateway check --config etc/lockd/edited.toml; echo exit $?"
        ))
    }

    fn cron(&self) -> String {
        let script = manual::blocks(PAGE, "## Certificates", "sh")[0].replace("/etc/", "etc/");
        fs::write(self.home.path().join("etc/lockd-check.sh"), script).unwrap();
        let crontab = manual::blocks(PAGE, "## Certificates", "crontab")[0];
        let (_, command) = crontab.split_once("* * * ").unwrap();
        self.run(&command.replace("/etc/", "etc/"))
    }

    /// Waits until the cron line prints a single line, which has these words.
    fn await_cron(&self, words: &str) {
        retry(|| {
            accept(self.cron(), |it| {
                it.lines().count() == 1 && it.contains(words)
            })
        });
    }

    fn admin(&self) -> String {
        self.server
            .url(self.kind.choose("postgres", "root:"), "shop")
    }

    fn sql(&self, sql: &str) -> String {
        let client = super::sql_client(self.kind, &self.server);
        self.run(&format!("{client} \"{sql}\""))
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        shell(self.home.path(), script)
    }
}

fn accept(said: String, is_right: impl Fn(&str) -> bool) -> Result<String, String> {
    if is_right(&said) { Ok(said) } else { Err(said) }
}

#[track_caller]
fn assert_says(said: &str, words: &str) {
    assert!(said.contains(words), "no {words:?} in {said}");
}
