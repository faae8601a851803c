//! One interface to both SQL servers, and gateway processes whose records a test can read.

use std::fs::File;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;

use gateway::backend::mysql::Gateway as MysqlGateway;
use gateway::backend::postgres::Gateway as PostgresGateway;
use gateway::config::Upstream;
use gateway::telemetry::{FencedOut, Report};
use mysql_async::prelude::Queryable;
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::common::mysql::{self, MysqlBed};
use crate::common::presenting::connect_to_postgres;
use crate::common::{self, Bed, GatewayProcess, Running, granting, ticket, until, verifier};
use crate::monitoring::{get, metric};

pub(super) enum Site {
    Postgres(Bed),
    Mysql(MysqlBed),
}

pub(super) enum Connection {
    Postgres(tokio_postgres::Client),
    Mysql(mysql_async::Conn),
}

/// A gateway process with its configuration, log and monitoring socket.
pub(super) struct Witness {
    pub(super) process: GatewayProcess,
    dir: TempDir,
}

impl Site {
    /// Returns a lock whose tickets may write the table `orders`.
    pub(super) fn lock(&self, name: &str) -> String {
        match self {
            Site::Postgres(_) => format!("orders/{name}"),
            Site::Mysql(bed) => bed.lock(&format!("orders/{name}")),
        }
    }

    pub(super) fn for_transaction(&self, lock: &str, token: u64) -> String {
        let ticket = ticket(lock, token);
        match self {
            Site::Postgres(_) => format!("select set_config('fence.ticket', '{ticket}', true)"),
            Site::Mysql(_) => format!("set @fence_transaction_ticket = '{ticket}'"),
        }
    }

    /// Connects with a start-up ticket of the token 5.
    pub(super) async fn try_old_holder(
        &self,
        gateway: &Witness,
        lock: &str,
    ) -> Result<Connection, String> {
        let (address, ticket) = (gateway.process.address, ticket(lock, 5));
        match self {
            Site::Postgres(bed) => {
                let url = bed.url("app", address) + "?application_name=worker";
                let connected = connect_to_postgres(&url, &ticket).await;
                connected
                    .map(Connection::Postgres)
                    .map_err(|it| format!("{it:?}"))
            }
            Site::Mysql(bed) => {
                let url = bed.url("app", address);
                let connected = mysql::try_connect_with_tickets(&url, &ticket).await;
                connected
                    .map(Connection::Mysql)
                    .map_err(|it| it.to_string())
            }
        }
    }

    pub(super) async fn old_holder(&self, gateway: &Witness, lock: &str) -> Connection {
        self.try_old_holder(gateway, lock).await.unwrap()
    }

    pub(super) async fn connect(&self, user: &str, address: SocketAddr) -> Connection {
        match self {
            Site::Postgres(bed) => {
                let url = bed.url(user, address) + "?application_name=worker";
                Connection::Postgres(common::connect(&url).await)
            }
            Site::Mysql(bed) => Connection::Mysql(mysql::connect(&bed.url(user, address)).await),
        }
    }

    pub(super) async fn is_refused(&self, user: &str, address: SocketAddr) -> bool {
        match self {
            Site::Postgres(bed) => common::try_connect(&bed.url(user, address)).await.is_err(),
            Site::Mysql(bed) => mysql::try_connect(&bed.url(user, address)).await.is_err(),
        }
    }

    pub(super) async fn app(&self, gateway: &Witness) -> Connection {
        self.connect("app", gateway.process.address).await
    }

    pub(super) async fn admin(&self) -> Connection {
        match self {
            Site::Postgres(bed) => Connection::Postgres(bed.admin().await),
            Site::Mysql(bed) => Connection::Mysql(bed.admin().await),
        }
    }

    /// Starts a gateway process, with these lines added to its server's section.
    pub(super) fn witness(&self, settings: &str) -> Witness {
        let text = match self {
            Site::Postgres(bed) => bed.config_text(),
            Site::Mysql(bed) => bed.config_text(),
        };
        let text = text.replacen("[[guard]]", &format!("{settings}\n[[guard]]"), 1);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("gateway.toml");
        std::fs::write(&file, format!("metrics = \"unix:metrics\"\n{text}")).unwrap();
        common::write_client_config(&dir.path().join("client.toml"));
        let mut command = Command::new(env!("CARGO_BIN_EXE_gateway"));
        command.args(["serve", "--config"]).arg(file);
        let log = File::create(dir.path().join("log")).unwrap();
        command.stdin(Stdio::null()).stderr(log);
        let process = common::start_with(command);
        Witness { process, dir }
    }

    /// Starts a gateway whose lock service confirms the logins of `app` under this lock. Also
    /// returns a function that reads its report.
    pub(super) async fn for_logins(&self, lock: &str) -> (Running, Box<dyn Fn() -> Report>) {
        let mut config = match self {
            Site::Postgres(bed) => bed.config(),
            Site::Mysql(bed) => bed.config(),
        };
        config.sweep_interval = None;
        let cell = Arc::new(granting(&[lock], 100));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (serving, report): (_, Box<dyn Fn() -> Report>) = match config.upstream.clone() {
            Upstream::Postgres(mut server) => {
                server.fenced_users = vec!["app".into()];
                let gateway = PostgresGateway::new(&config, &server, verifier(), cell);
                let gateway = Arc::new(gateway.unwrap());
                (
                    Arc::clone(&gateway).serve(listener),
                    Box::new(move || gateway.report()),
                )
            }
            Upstream::Mysql(mut server) => {
                server.fenced_users = vec!["app".into()];
                let gateway = MysqlGateway::new(&config, &server, verifier(), cell);
                let gateway = Arc::new(gateway.unwrap());
                (
                    Arc::clone(&gateway).serve(listener),
                    Box::new(move || gateway.report()),
                )
            }
            _ => panic!("not an SQL server"),
        };
        let task = tokio::spawn(serving);
        (Running { address, task }, report)
    }
}

impl Connection {
    pub(super) async fn try_run(&mut self, sql: &str) -> Result<(), String> {
        match self {
            Connection::Postgres(client) => client
                .batch_execute(sql)
                .await
                .map_err(|it| format!("{it:?}")),
            Connection::Mysql(conn) => conn.query_drop(sql).await.map_err(|it| it.to_string()),
        }
    }

    pub(super) async fn run(&mut self, statements: &[&str]) {
        for sql in statements {
            let done = self.try_run(sql).await;
            done.unwrap_or_else(|error| panic!("{sql}: {error}"));
        }
    }
}

impl Witness {
    pub(super) async fn page(&self, path: &str) -> String {
        get(self.dir.path(), path).await
    }

    pub(super) async fn json(&self, path: &str) -> Value {
        let answer = self.page(path).await;
        serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).expect(&answer)
    }

    pub(super) async fn records(&self) -> Vec<FencedOut> {
        serde_json::from_value(self.json("/clients").await["fenced_out"].take()).unwrap()
    }

    /// Waits for a record of this lock that satisfies the condition, and checks that the lock has
    /// no other.
    pub(super) async fn record(&self, lock: &str, is: impl Fn(&FencedOut) -> bool) -> FencedOut {
        let of_lock = async || {
            let records = self.records().await.into_iter();
            Vec::from_iter(records.filter(|it| it.lock == lock))
        };
        until(async || of_lock().await.iter().any(&is)).await;
        let [record] = of_lock().await.try_into().unwrap();
        record
    }

    pub(super) async fn ended_holders(&self, side: &str) -> u64 {
        self.sum("ended_holders", &format!("side=\"{side}\"")).await
    }

    /// Adds up the series of a metric that have this label.
    pub(super) async fn sum(&self, name: &str, label: &str) -> u64 {
        let (name, metrics) = (format!("lockd_gateway_{name}"), self.page("/metrics").await);
        let lines = metrics.lines().filter(|line| line.starts_with(&name));
        let lines = lines.filter(|line| line.contains(label));
        lines.map(|line| metric(line, &name, "") as u64).sum()
    }

    /// Waits for a line of the log that contains all these parts.
    pub(super) async fn until_logged(&self, parts: &[&str]) {
        until(async || {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap();
            let mut lines = log.lines();
            lines.any(|line| parts.iter().all(|part| line.contains(part)))
        })
        .await;
    }

    pub(super) fn command(&self, arguments: &[&str]) -> String {
        let (code, text) = common::run_gateway(arguments, &self.dir.path().join("gateway.toml"));
        assert_eq!(code, Some(0), "{text}");
        text
    }
}
