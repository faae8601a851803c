//! `gateway verify` against real cells, gateways and servers: each broken set-up must fail with its
//! remedy. The tests of the production page cover TLS and `fenced_users`.

mod warnings;

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use gateway_fixtures::mysql::is_mysql;
use gateway_fixtures::production::{programs, search_path};
use gateway_fixtures::{
    Database, GatewayConfig, GatewayProcess, PATIENCE, run_gateway, start_gateway,
};
use lockd_testbed::process::Process;
use lockd_testbed::{Server, mariadb, postgres};
use tempfile::TempDir;

const PASSED: &str = "verified: a login with this URL is fenced";

#[test]
fn only_a_working_fence_passes_in_postgresql() {
    let server = postgres::start(&postgres::Options {
        access: vec!["host all app all scram-sha-256".into()],
        ..postgres::Options::default()
    });
    let verifier = Verifier::new(Database::Postgres, server.unwrap());
    verifier.sql("create database shop");
    verifier.sql("create role app login password 's3cret'");
    let gateway = verifier.check_common_set_ups();
    let (url, port) = (verifier.url(gateway.address), gateway.address.port());

    let jdbc = format!("jdbc:postgresql://localhost:{port}/shop?user=app&password=s3cret&a=b");
    verifier.expect(&jdbc, 0, PASSED);
    verifier.expect(&format!("{url}?sslmode=require"), 2, "sslmode=disable");
    let keywords = format!("host=127.0.0.1 port={port} dbname=shop user=app");
    verifier.shell("umask 077; echo '*:*:*:app:s3cret' >.pgpass");
    verifier.expect(&keywords, 2, "with `*` for the user");
    verifier.shell("echo '*:*:*:*:s3cret' >.pgpass");
    verifier.expect(&keywords, 0, PASSED);
    verifier.expect(&url.replace("/shop", "/postgres"), 1, "the check failed");
    verifier.expect("Host=db;Username=app;Password=s3cret", 2, "postgres://USER");
    verifier.expect(&url.replace("app", "lk~1~a~app"), 2, "without `lockd lock`");

    verifier.shell("lockd client add own team --lock nightly --lock 'team/%' --read 'team/%'");
    let team = "--config own/team/client.toml";
    let said = verifier.expect_with(team, &url, 0, PASSED);
    assert!(said.contains("the lock team/verify-"), "{said}");
    verifier.shell("lockd client add own single --lock nightly");
    let single = "--config own/single/client.toml";
    verifier.expect_with(single, &url, 2, "`--lock nightly`");
    verifier.expect_with(&format!("{single} --lock nightly"), &url, 0, PASSED);

    let pooled = start_gateway(&verifier.config("mode = 'transaction'"));
    verifier.expect(&verifier.url(pooled.address), 0, "refused (FN001)");

    // Each of these gateways fences, but neither one stops the other's holder.
    let elsewhere = postgres::start(&postgres::Options::default()).unwrap();
    let verifier = Verifier {
        server: elsewhere,
        ..verifier
    };
    verifier.sql("create database shop");
    verifier.sql("create role app login");
    verifier.install(&verifier.config(""));
    let second = start_gateway(&verifier.config(""));
    let both = verifier.url(format!("{},{}", gateway.address, second.address));
    verifier.expect(&both, 1, "must lead to the same database");
    assert_ne!(
        verifier.server_behind(&gateway),
        verifier.server_behind(&second)
    );

    let observing = verifier.write(&verifier.settings().with("policy = 'observe'"));
    verifier.install(&observing);
    let observer = start_gateway(&observing);
    verifier.expect(&verifier.url(observer.address), 0, "ended");
}

#[test]
fn only_a_working_fence_passes_in_mariadb_and_in_mysql() {
    let verifier = Verifier::new(Database::Mysql, mariadb::start(&[], &[]).unwrap());
    verifier.sql(
        "create database shop; create user app@localhost identified by 's3cret';
         grant select on shop.* to app@localhost",
    );
    let gateway = verifier.check_common_set_ups();
    let url = verifier.url(gateway.address);
    let dsn = format!("app:s3cret@tcp({})/shop?tls=skip-verify", gateway.address);
    verifier.expect(&dsn, 0, PASSED);

    if is_mysql() {
        let encrypting = start_gateway(&verifier.config("tls = 'require'"));
        let without_tls = "?ssl-mode=DISABLED";
        for (at, query, code, advice) in [
            (&encrypting, without_tls, 2, "Write ssl-mode=REQUIRED"),
            (&encrypting, "", 0, "TLS, which this URL does not demand"),
            (&encrypting, "?ssl-mode=REQUIRED", 0, "must use TLS, as"),
            (&gateway, without_tls, 0, "allowPublicKeyRetrieval"),
        ] {
            // This empties the authentication cache.
            verifier.sql("flush privileges");
            verifier.expect(&(verifier.url(at.address) + query), code, advice);
        }
        let cached = verifier.url(encrypting.address) + without_tls;
        verifier.expect(&cached, 0, "Write ssl-mode=REQUIRED");

        // Before `install`, the server sometimes answers the gateway as it does for this account.
        verifier.sql("create user odd identified with sha256_password by 'pw'");
        let early = start_gateway(&verifier.config("user = 'odd'"));
        verifier.expect(&verifier.url(early.address), 1, "if the fence is missing");
    }

    verifier.sql("alter user app@localhost with max_user_connections 2");
    verifier.expect(&url, 0, PASSED);
    verifier.sql(
        "create user ''@localhost identified by 's3cret'; grant select on *.* to ''@localhost",
    );
    verifier.expect(
        &verifier.url(verifier.server.address()),
        1,
        "the server's own port",
    );
}

/// A server, and the cells `own` and `other`.
struct Verifier {
    kind: Database,
    server: Server,
    _cells: [Process; 2],
    directory: TempDir,
}

impl Verifier {
    fn new(kind: Database, server: Server) -> Verifier {
        let directory = TempDir::new().unwrap();
        let cells = ["own", "other"].map(|name| {
            let (home, lockd) = (directory.path().join(name), programs().join("lockd"));
            let arguments = ["dev", "--dir", home.to_str().unwrap()];
            let log = home.with_extension("log");
            let mut cell = Process::start(name, &lockd, &arguments, &log).unwrap();
            cell.read_line(PATIENCE).unwrap();
            cell
        });
        Verifier {
            kind,
            server,
            _cells: cells,
            directory,
        }
    }

    /// Checks the set-ups that exist for all servers, and returns a working gateway.
    fn check_common_set_ups(&self) -> GatewayProcess {
        let config = self.config("");
        let early = start_gateway(&config);
        self.expect(&self.url(early.address), 1, "if the fence is missing");
        drop(early);
        self.install(&config);
        let gateway = start_gateway(&config);
        let url = self.url(gateway.address);
        let said = self.expect(&url, 0, PASSED);
        for words in ["alert", "app can also log in without a lock", "drill"] {
            assert!(said.contains(words), "{said}");
        }
        let own = self.directory.path().join("own/client/client.toml");
        let cell = lockd_client::Cells::load_own(own).unwrap().cell;
        assert!(said.contains(&format!("\ncell: {cell}\n")), "{said}");
        let direct = self.server.address();
        self.expect(&self.url(&direct), 1, "the server's own port");
        let with_fallback = self.url(format!("{},{direct}", gateway.address));
        self.expect(&with_fallback, 1, "the server's own port");
        self.expect(&url.replace("s3cret", "s3cret2"), 3, "cannot log in");
        let other = "--config other/client/client.toml";
        self.expect_with(other, &url, 1, "belongs to another cell");
        let eager = start_gateway(&self.config("eager = true"));
        assert!(said.contains(&self.server_behind(&eager)), "{said}");
        gateway
    }

    /// Verifies a gateway, and returns the line that describes its server.
    fn server_behind(&self, gateway: &GatewayProcess) -> String {
        let said = self.expect(&self.url(gateway.address), 0, PASSED);
        let line = said.lines().find(|line| line.starts_with("server: "));
        let line = line.filter(|line| line.contains("database shop, started 2"));
        line.expect(&said).to_owned()
    }

    #[track_caller]
    fn expect(&self, url: &str, code: i32, words: &str) -> String {
        self.expect_with("", url, code, words)
    }

    /// Runs `gateway verify`, and asserts its exit code and a part of its output.
    #[track_caller]
    fn expect_with(&self, flags: &str, url: &str, code: i32, words: &str) -> String {
        let said = self.shell(&format!(
            "LOCKD_CONFIG=own/client/client.toml URL='{url}' gateway verify --login URL {flags}
             echo exit $?"
        ));
        assert!(said.ends_with(&format!("exit {code}\n")), "{said}");
        assert!(said.contains(words) && !said.contains("s3cret"), "{said}");
        assert_eq!(said.contains("verified"), code == 0, "{said}");
        said
    }

    fn url(&self, hosts: impl Display) -> String {
        format!("{}://app:s3cret@{hosts}/shop", self.kind.scheme())
    }

    fn settings(&self) -> GatewayConfig {
        let settings = GatewayConfig::new(&self.server.url("fence_gateway:pw", "shop"));
        settings.with_cell("own/gateway/client.toml".as_ref())
    }

    /// Writes a gateway's configuration, with further lines for its server.
    fn config(&self, lines: &str) -> PathBuf {
        self.write(&self.settings().with_server(lines))
    }

    /// Writes a new file for each gateway.
    fn write(&self, settings: &GatewayConfig) -> PathBuf {
        let name = format!("{}.toml", rand::random::<u32>());
        let file = self.directory.path().join(name);
        fs::write(&file, settings.to_string()).unwrap();
        file
    }

    fn install(&self, config: &Path) {
        let admin = self
            .server
            .url(self.kind.choose("postgres", "root:"), "shop");
        let (code, said) = run_gateway(
            &["install", "--backups-prepared", "--admin", &admin],
            config,
        );
        assert_eq!(code, Some(0), "{said}");
    }

    fn sql(&self, sql: &str) {
        let client = sql_client(self.kind, &self.server);
        self.shell(&format!("{client} \"{sql}\""));
    }

    #[track_caller]
    fn shell(&self, script: &str) -> String {
        shell(self.directory.path(), script)
    }
}

/// Returns a command that runs its next argument as the superuser.
fn sql_client(kind: Database, server: &Server) -> String {
    let home = server.directory().display();
    match kind {
        Database::Postgres => format!("psql {} -c", server.url("postgres", "postgres")),
        _ => format!("mariadb --no-defaults --skip-ssl -u root -S {home}/socket -e"),
    }
}

/// Runs a script that must succeed, and returns its output.
#[track_caller]
fn shell(home: &Path, script: &str) -> String {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec 2>&1\n{script}")]);
    shell.env_clear().env("PATH", search_path());
    let output = shell.env("HOME", home).current_dir(home).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{script}\n{said}");
    said
}
