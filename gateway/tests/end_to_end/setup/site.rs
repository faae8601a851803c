//! A cell, a database with TLS, and machines in directories of their own.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use lockd_client::{Cells, Client, LockGuard};
use lockd_server::dev::DevCell;
use lockd_testbed::Server;
use mysql_async::prelude::Queryable as _;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio_postgres::SimpleQueryMessage;

use crate::common::mysql::{self, is_mysql};
use crate::common::{self, GatewayProcess, PATIENCE};

pub(super) const PREPARED: &str = "--backups-prepared";
pub(super) const ADMIN_PASSWORD: &str = "Secret-of-boss-1";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Postgres,
    Mysql,
}

impl Kind {
    pub(super) fn choose<T>(self, postgres: T, mysql: T) -> T {
        match self {
            Kind::Postgres => postgres,
            Kind::Mysql => mysql,
        }
    }
}

pub(super) struct Site {
    pub(super) kind: Kind,
    pub(super) server: Server,
    client: Client,
    runtime: Runtime,
    pub(super) cell: DevCell,
    certificates: TempDir,
}

pub(super) enum Connection {
    Postgres(tokio_postgres::Client),
    Mysql(mysql_async::Conn),
}

impl Site {
    /// Starts the servers. The administrator `boss` lacks some rights, and PostgreSQL admits no
    /// gateway.
    pub(super) fn new(kind: Kind) -> Site {
        let (certificates, runtime) = (TempDir::new().unwrap(), Runtime::new().unwrap());
        let cell = lockd_testbed::cell::in_process(None).unwrap();
        let client = Client::builder().cells(Cells::load(cell.client_config()).unwrap());
        let client = client.ttl(PATIENCE).connect_timeout(PATIENCE);
        let site = Site {
            kind,
            server: start_server(kind, &certificates),
            client: runtime.block_on(client.connect()).unwrap(),
            runtime,
            cell,
            certificates,
        };
        site.fill();
        site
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
        let identity = self.cell.gateway_config().with_file_name("");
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
        let port = self.query(
            &mut job,
            self.kind.choose("show port", "select concat(@@port)"),
        );
        self.release(guard);
        port.unwrap().concat()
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
        let guard = self.runtime.block_on(async {
            let lock = self.client.lock(name);
            lock.acquire().await.unwrap()
        });
        let user = common::login(&[(name, guard.token().0)], "job");
        let url = self.url_through(gateway, &format!("{user}:job"), database);
        (guard, self.connect(&url))
    }

    /// Returns the error of a login without a lock.
    pub(super) fn refused_login(&self, gateway: &GatewayProcess, account: &str) -> String {
        let url = self.url_through(gateway, account, "shop");
        let error = self.runtime.block_on(async {
            match self.kind {
                Kind::Postgres => {
                    let connected = tokio_postgres::connect(&url, tokio_postgres::NoTls).await;
                    connected.err().map(|error| format!("{error:?}"))
                }
                Kind::Mysql => {
                    let connected = mysql_async::Conn::from_url(url).await;
                    connected.err().map(|error| error.to_string())
                }
            }
        });
        error.expect("the login has succeeded")
    }

    fn url_through(&self, gateway: &GatewayProcess, account: &str, database: &str) -> String {
        let place = format!("{account}@{}/{database}", gateway.address);
        let unverified = "require_ssl=true&verify_ca=false&verify_identity=false";
        match self.kind {
            Kind::Postgres => format!("postgres://{place}"),
            Kind::Mysql if is_mysql() => format!("mysql://{place}?{unverified}"),
            Kind::Mysql => format!("mysql://{place}"),
        }
    }

    pub(super) fn release(&self, guard: LockGuard) {
        self.runtime.block_on(guard.release()).unwrap();
    }

    /// Returns whether a job's write succeeds.
    pub(super) fn write(&self, job: &mut Connection) -> bool {
        self.query(job, "insert into orders values (1)").is_ok()
    }

    fn sql_in(&self, database: &str, sql: &str) -> Vec<String> {
        let url = self
            .server
            .url(self.kind.choose("postgres", "root"), database);
        self.query(&mut self.connect(&url), sql).expect(sql)
    }

    fn connect(&self, url: &str) -> Connection {
        match self.kind {
            Kind::Postgres => Connection::Postgres(self.runtime.block_on(common::connect(url))),
            Kind::Mysql => Connection::Mysql(self.runtime.block_on(mysql::connect(url))),
        }
    }

    fn query(&self, connection: &mut Connection, sql: &str) -> Result<Vec<String>, String> {
        let first = |message: &SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        };
        match connection {
            Connection::Postgres(client) => {
                let answer = self.runtime.block_on(client.simple_query(sql));
                let answer = answer.map_err(|error| format!("{error:?}"))?;
                Ok(answer.iter().filter_map(first).collect())
            }
            Connection::Mysql(conn) => {
                let answer = self.runtime.block_on(conn.query(sql));
                answer.map_err(|error| error.to_string())
            }
        }
    }
}

fn start_server(kind: Kind, directory: &TempDir) -> Server {
    let made = common::certificate(directory.path());
    let files = [("server.crt", made.certificate), ("server.key", made.key)];
    let files = files.map(|(name, file)| (name, fs::read(file).unwrap()));
    match kind {
        Kind::Postgres => common::start_server_with(|options| {
            options.settings.push("ssl = on".into());
            options.files = files.into();
            options.access = vec![
                "host all postgres all trust".into(),
                "hostssl shop boss,job all scram-sha-256".into(),
                "host all all all reject".into(),
            ];
        }),
        Kind::Mysql => {
            let flags = ["--ssl-cert={dir}/server.crt", "--ssl-key={dir}/server.key"];
            mysql::start_server_with(&flags, &files)
        }
    }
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
