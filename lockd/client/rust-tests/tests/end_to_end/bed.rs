//! A cell, a database with the table `orders`, and a gateway in front of it.

use std::process::{Command, Stdio};
use std::time::Duration;

use lockd::dev::DevCell;
use lockd_client::Client;
use lockd_testbed::process::Process;
use lockd_testbed::{Server, mariadb, postgres};
use sqlx::Executor as _;
use tempfile::TempDir;

const PATIENCE: Duration = Duration::from_secs(60);

const ORDERS: &str = "CREATE TABLE orders (id int PRIMARY KEY, shipped boolean DEFAULT false)";

pub(crate) struct Bed {
    _gateway: Process,
    _directory: TempDir,
    _server: Server,
    pub(crate) cell: DevCell,
    /// The URL of the user `app` at the gateway.
    pub(crate) fenced: String,
    /// The URL of the user `app` at the database's own port.
    pub(crate) direct: String,
}

impl Bed {
    pub(crate) async fn postgres() -> Bed {
        let server = postgres::start(&Default::default()).expect("PostgreSQL");
        let admin = server.url("postgres", "postgres");
        let pool = sqlx::PgPool::connect(&admin).await.expect("a login");
        for statement in [ORDERS, "CREATE USER app", "GRANT ALL ON orders TO app"] {
            pool.execute(statement).await.expect(statement);
        }
        Bed::in_front_of(server, "postgres", &admin, "postgres")
    }

    pub(crate) async fn mariadb() -> Bed {
        let server = mariadb::start(&[], &[]).expect("MariaDB");
        let admin = server.url("root", "mysql");
        let pool = sqlx::MySqlPool::connect(&admin).await.expect("a login");
        let statements = format!(
            "CREATE DATABASE shop; USE shop; {ORDERS}; CREATE USER app; GRANT ALL ON shop.* TO app"
        );
        pool.execute(&*statements).await.expect("a schema");
        Bed::in_front_of(server, "mysql", &admin, "shop")
    }

    fn in_front_of(server: Server, section: &str, admin: &str, database: &str) -> Bed {
        let cell = DevCell::start(None).expect("a cell");
        let directory = tempfile::tempdir().expect("a directory");
        let config = directory.path().join("gateway.toml");
        let text = format!(
            "listen = '127.0.0.1:0'\n[{section}]\nurl = '{}'\n[cell]\nclient_config = '{}'\n",
            server.url("fence_gateway:secret", database),
            cell.gateway_config().display(),
        );
        std::fs::write(&config, text).expect("writable");
        let gateway = |arguments: &[&str]| {
            let program = std::path::Path::new(env!("CARGO_BIN_EXE_begin-example"));
            let mut command = Command::new(program.with_file_name("gateway"));
            command.args(arguments).arg("--config").arg(&config);
            command.env("RUST_LOG", "error").stdout(Stdio::piped());
            let started = Process::spawn_without_log("the gateway", &mut command);
            started.expect("`cargo build -p gateway` builds the gateway")
        };
        let installed =
            gateway(&["install", "--backups-prepared", "--admin", admin]).output(PATIENCE);
        assert!(installed.expect("it ends").status.success());
        let mut serving = gateway(&["serve"]);
        let line = serving.read_line(PATIENCE).expect("it listens");
        let address = line.strip_prefix("listening on ").expect("an address");
        let direct = server.url("app", database);
        Bed {
            fenced: direct.replace(&server.address(), address),
            direct,
            cell,
            _gateway: serving,
            _directory: directory,
            _server: server,
        }
    }

    /// Connects a client that may break locks.
    pub(crate) async fn client(&self) -> Client {
        let builder = Client::builder().config_file(self.cell.operator_config());
        let builder = builder.expect("readable").ttl(PATIENCE);
        let builder = builder.connect_timeout(PATIENCE).request_timeout(PATIENCE);
        builder.connect().await.expect("the cell runs")
    }
}
