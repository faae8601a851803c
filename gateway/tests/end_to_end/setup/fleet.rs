//! A cell, a database with TLS, and machines in directories of their own.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use gateway_fixtures::mysql::is_mysql;
use gateway_fixtures::{self as common, Connection, Database, GatewayProcess, LiveCell};
use lockd_client::LockGuard;
use lockd_testbed::Server;
use tempfile::TempDir;
use tokio::runtime::Runtime;

pub(super) const PREPARED: &str = "--backups-prepared";
pub(super) const ADMIN_PASSWORD: &str = "Secret-of-boss-1";

pub(super) struct Fleet {
    pub(super) kind: Database,
    pub(super) server: Server,
    pub(super) cell: LiveCell,
    runtime: Runtime,
    certificates: TempDir,
}

impl Fleet {
    /// Starts the servers. The administrator `boss` lacks some rights, and PostgreSQL admits no
    /// gateway.
    pub(super) fn new(kind: Database) -> Fleet {
        let (certificates, runtime) = (TempDir::new().unwrap(), Runtime::new().unwrap());
        let fleet = Fleet {
            kind,
            server: start_server(kind, &certificates),
            cell: runtime.block_on(LiveCell::start()),
            runtime,
            certificates,
        };
        fleet.fill();
        fleet
    }

    fn fill(&self) {
        let kind = self.kind;
        self.sql_in(kind.choose("postgres", "mysql"), "create database shop");
        self.sql("create table orders (id int)");
        let users = kind.choose(
            "create user boss createrole password '{}'; alter table orders owner to boss;
             grant pg_signal_backend, pg_read_all_stats to boss with admin option;
             create user job password 'job'",
            "create user boss identified by '{}';
             grant select, insert, update, delete, create, alter, drop, index, references, trigger,
               execute, create routine, alter routine, create user on *.* to boss with grant option;
             create user job identified by 'job'",
        );
        for statement in users.replace("{}", ADMIN_PASSWORD).split(';') {
            self.sql(statement);
        }
        self.sql("grant insert on orders to job");
    }

    /// Returns a machine as `lockd setup` leaves it.
    pub(super) fn machine(&self, node: u16) -> Machine {
        let machine = Machine {
            root: TempDir::new().unwrap(),
            admin_url: self.admin_url(),
        };
        fs::create_dir_all(machine.file(&format!("node-{node}"))).unwrap();
        let identity = self.cell.nodes.gateway_config().with_file_name("");
        symlink(identity, machine.file("gateway")).unwrap();
        fs::copy(self.authority(), machine.root.path().join("ca.pem")).unwrap();
        machine
    }

    pub(super) fn admin_url(&self) -> String {
        self.server.url(&format!("boss:{ADMIN_PASSWORD}"), "shop")
    }

    /// Returns the line that `setup` should print for the job.
    pub(super) fn job_url(&self) -> String {
        let of_mysql = if is_mysql() { "?ssl-mode=REQUIRED" } else { "" };
        let (scheme, tls) = self
            .kind
            .choose(("postgres", "?sslmode=disable"), ("mysql", of_mysql));
        format!("\nDATABASE_URL={scheme}://USER:PASSWORD@127.0.0.1:0/shop{tls}\n")
    }

    /// Logs in to a database under a lock, and returns the port of the server that answers.
    pub(super) fn port_behind(&self, gateway: &GatewayProcess, database: &str) -> String {
        let (guard, mut job) = self.start_job_in(gateway, database, database);
        let sql = self.kind.choose("show port", "select @@port");
        let port = self.runtime.block_on(job.run(sql)).concat();
        self.release(guard);
        port
    }

    /// Starts a further server with the same users and database, and returns the previous one.
    pub(super) fn move_database(&mut self) -> Server {
        let next = start_server(self.kind, &self.certificates);
        let previous = std::mem::replace(&mut self.server, next);
        self.fill();
        previous
    }

    pub(super) fn authority(&self) -> PathBuf {
        self.certificates.path().join("cert.pem")
    }

    /// Puts a line at the top of `pg_hba.conf`.
    pub(super) fn admit(&self, line: &str) {
        let file = self.server.directory().join("data/pg_hba.conf");
        fs::write(
            &file,
            format!("{line}\n{}", fs::read_to_string(&file).unwrap()),
        )
        .unwrap();
        self.sql("select pg_reload_conf()");
    }

    pub(super) fn roles(&self) -> Vec<String> {
        self.sql(self.kind.choose(
            "select rolname from pg_roles where rolname like 'fence%' order by 1",
            "select user from mysql.user where user like 'fence%' order by 1",
        ))
    }

    /// Runs a statement as the superuser, and returns the first column.
    pub(super) fn sql(&self, sql: &str) -> Vec<String> {
        self.sql_in("shop", sql)
    }

    /// Acquires the job's lock, and logs in under it.
    pub(super) fn start_job(&self, gateway: &GatewayProcess) -> (LockGuard, Connection) {
        self.start_job_in(gateway, "shop", "nightly")
    }

    fn start_job_in(
        &self,
        gateway: &GatewayProcess,
        database: &str,
        name: &str,
    ) -> (LockGuard, Connection) {
        let (guard, user) = self.runtime.block_on(self.cell.acquire_as(name, "job"));
        let url = self.url_through(gateway, &format!("{user}:job"), database);
        (guard, self.connect(&url))
    }

    /// Returns the error of a login without a lock.
    pub(super) fn refused_login(&self, gateway: &GatewayProcess, account: &str) -> String {
        let url = self.url_through(gateway, account, "shop");
        let login = self.runtime.block_on(Connection::open(&url));
        login.err().expect("the login has succeeded").to_string()
    }

    fn url_through(&self, gateway: &GatewayProcess, account: &str, database: &str) -> String {
        let place = format!("{account}@{}/{database}", gateway.address);
        let unverified = "require_ssl=true&verify_ca=false&verify_identity=false";
        match self.kind {
            Database::Mysql if is_mysql() => format!("mysql://{place}?{unverified}"),
            kind => format!("{}://{place}", kind.scheme()),
        }
    }

    pub(super) fn release(&self, guard: LockGuard) {
        self.runtime.block_on(guard.release()).unwrap();
    }

    /// Returns whether a job's write succeeds.
    pub(super) fn write(&self, job: &mut Connection) -> bool {
        let write = job.try_run("insert into orders values (1)");
        self.runtime.block_on(write).is_ok()
    }

    fn sql_in(&self, database: &str, sql: &str) -> Vec<String> {
        let mut admin = self.connect(&self.server.url(self.kind.superuser(), database));
        self.runtime.block_on(admin.run(sql))
    }

    fn connect(&self, url: &str) -> Connection {
        self.runtime.block_on(Connection::open(url)).unwrap()
    }
}

fn start_server(kind: Database, directory: &TempDir) -> Server {
    let access = [
        "host all postgres all trust",
        "hostssl shop boss,job all scram-sha-256",
        "host all all all reject",
    ];
    common::start_tls_server(kind, &common::certificate(directory.path()), &[], &access)
}

pub(super) struct Machine {
    root: TempDir,
    admin_url: String,
}

impl Machine {
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.root.path().join("etc/lockd").join(name)
    }

    pub(super) fn config(&self) -> String {
        fs::read_to_string(self.file("gateway.toml")).unwrap()
    }

    /// Returns the contents of the files in `/etc/lockd`.
    pub(super) fn files(&self) -> Vec<String> {
        let entries = self.file("").read_dir().unwrap();
        let texts = entries.filter_map(|entry| fs::read_to_string(entry.unwrap().path()).ok());
        let mut texts: Vec<_> = texts.collect();
        texts.sort();
        texts
    }

    /// Adds a `systemctl` that writes its arguments to the returned file.
    pub(super) fn add_systemd(&self) -> PathBuf {
        let root = self.root.path();
        fs::create_dir_all(root.join("run/systemd/system")).unwrap();
        // The shell runs the script `enable`. Executing a new file could fail with ETXTBSY.
        symlink("/bin/sh", root.join("systemctl")).unwrap();
        fs::write(root.join("enable"), "echo enable \"$@\" >>calls").unwrap();
        root.join("calls")
    }

    /// Makes that `systemctl` report an active unit, and reload this gateway.
    pub(super) fn activate(&self, gateway: &GatewayProcess) {
        let (root, pid) = (self.root.path(), gateway.pid().as_raw_nonzero());
        fs::write(root.join("is-active"), "echo active").unwrap();
        let reload = format!("echo reload \"$@\" >>calls; kill -HUP {pid}");
        fs::write(root.join("reload"), reload).unwrap();
    }

    pub(super) fn serve(&self) -> GatewayProcess {
        common::start_gateway(&self.file("gateway.toml"))
    }

    #[track_caller]
    pub(super) fn setup(&self, code: i32, flags: &[&str]) -> String {
        self.setup_at(
            code,
            &self.admin_url,
            &[&["--ca", "ca.pem"], flags].concat(),
        )
    }

    #[track_caller]
    pub(super) fn setup_at(&self, code: i32, url: &str, flags: &[&str]) -> String {
        let command = ["setup", "--admin", url, "--listen=0", "--metrics=0"];
        self.run(code, &[&command[..], &[PREPARED], flags].concat())
    }

    /// Runs `install` or `uninstall`.
    #[track_caller]
    pub(super) fn administer(&self, command: &str) -> String {
        let config = "--config=etc/lockd/gateway.toml";
        let mut arguments = vec![command, config, "--admin", &self.admin_url];
        arguments.extend((command == "install").then_some(PREPARED));
        self.run(0, &arguments)
    }

    /// Runs `gateway`, asserts its exit code, and returns its output.
    #[track_caller]
    pub(super) fn run(&self, code: i32, arguments: &[&str]) -> String {
        self.run_with(code, arguments, &[])
    }

    /// Like [`Machine::run`], with further environment variables.
    #[track_caller]
    pub(super) fn run_with(
        &self,
        code: i32,
        arguments: &[&str],
        variables: &[(&str, &str)],
    ) -> String {
        let root = self.root.path();
        let mut command = Command::new(env!("CARGO_BIN_EXE_gateway"));
        command.args(arguments).current_dir(root).env_clear();
        command.envs(["LOCKD_ROOT", "PATH", "HOME"].map(|name| (name, root)));
        command.envs(variables.iter().copied());
        // The environment must not weaken the verification.
        let output = command.env("PGSSLMODE", "prefer").output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        println!("gateway {}\n{said}", arguments.join(" "));
        assert_eq!(output.status.code(), Some(code));
        assert!(!said.contains(ADMIN_PASSWORD) && !said.contains("Gw-1"));
        said
    }
}
