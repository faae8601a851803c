//! One interface to both SQL servers, with gateways whose logins may outwait a stall.

use std::future::pending;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gateway::backend;
use gateway::config::{Config, Upstream};
use gateway::fence::refusal::Refusal;
use gateway::fence::set::VerifiedTicket;
use gateway::lock_service::{Answer, Cell, Hold, StaticCell};
use gateway::net::tasks::Boxed;
use lockd_protocol::types::{LockName, Token};
use lockd_testbed::Server;
use tokio::net::TcpListener;

use crate::common::mysql::{self, MysqlBed};
use crate::common::{self, Bed, Running, login, verifier};

/// The admission's timeout in [`Site::gateway`]. The handshake's is [`HANDSHAKE`].
const ADMISSION: Duration = Duration::from_secs(6);
pub(super) const HANDSHAKE: Duration = Duration::from_secs(10);

/// A user without a lock.
pub(super) const READER: &str = "reader";

pub(super) enum Site {
    Postgres(Bed),
    Mysql(MysqlBed),
}

impl Site {
    pub(super) async fn postgres() -> Site {
        let bed = Bed::on(common::start_server().into()).await;
        bed.admin()
            .await
            .batch_execute("create role reader login")
            .await
            .unwrap();
        Site::Postgres(bed)
    }

    pub(super) async fn mysql(bed: MysqlBed) -> Site {
        let grant = format!("grant select on {}.* to reader", bed.database);
        mysql::run_all(&mut bed.admin().await, &["create user reader", &grant]).await;
        Site::Mysql(bed)
    }

    pub(super) fn server(&self) -> &Server {
        match self {
            Site::Postgres(bed) => &bed.server,
            Site::Mysql(bed) => &bed.server,
        }
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.server().address().parse().unwrap()
    }

    /// Returns a configuration with the default timeouts, for a server at this address.
    pub(super) fn config_text(&self, server: SocketAddr) -> String {
        let text = match self {
            Site::Postgres(bed) => bed.config_text(),
            Site::Mysql(bed) => bed.config_text(),
        };
        format!("sweep_interval = \"off\"\n{text}")
            .replace(
                "\nurl =",
                "\nfenced_users = [\"app\"]\nadmin_connections = 1\nurl =",
            )
            .replace(&self.server().address(), &server.to_string())
    }

    /// Starts a gateway in this process, with short timeouts that a stall extends.
    pub(super) async fn gateway(&self, server: SocketAddr, change: fn(&mut Config)) -> Running {
        let mut config =
            Config::parse(Path::new("gateway.toml"), &self.config_text(server)).unwrap();
        (config.admission_timeout, config.handshake_timeout) = (ADMISSION, HANDSHAKE);
        change(&mut config);
        let cell = Arc::new(ScriptedCell::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let task = tokio::spawn(match &config.upstream {
            Upstream::Postgres(section) => {
                let gateway = backend::postgres::Gateway::new(&config, section, verifier(), cell);
                Arc::new(gateway.unwrap()).serve(listener)
            }
            Upstream::Mysql(section) => {
                let gateway = backend::mysql::Gateway::new(&config, section, verifier(), cell);
                Arc::new(gateway.unwrap()).serve(listener)
            }
            _ => panic!("not an SQL server"),
        });
        Running { address, task }
    }

    /// Logs in, and runs a query.
    pub(super) async fn log_in(&self, user: &str, gateway: SocketAddr) -> Result<(), String> {
        match self {
            Site::Postgres(bed) => {
                let url = bed.url(user, gateway);
                let work = async {
                    common::try_connect(&url)
                        .await?
                        .batch_execute("select 1")
                        .await
                };
                Box::pin(work).await.map_err(|error| format!("{error:?}"))
            }
            Site::Mysql(bed) => {
                let url = bed.url(user, gateway);
                let work = async { mysql::run(&mut mysql::try_connect(&url).await?, "do 1").await };
                Box::pin(work).await.map_err(|error| error.to_string())
            }
        }
    }

    /// Opens a connection without a lock, and returns the future that presents a ticket on it.
    pub(super) async fn borrow(
        &self,
        gateway: SocketAddr,
        ticket: &str,
    ) -> Boxed<'static, Result<(), String>> {
        match self {
            Site::Postgres(bed) => {
                let client = common::connect(&bed.url(READER, gateway)).await;
                let sql = format!("select set_config('fence.ticket', '{ticket}', true)");
                Box::pin(async move {
                    client
                        .batch_execute(&sql)
                        .await
                        .map_err(|it| format!("{it:?}"))
                })
            }
            Site::Mysql(bed) => {
                let mut conn = mysql::connect(&bed.url(READER, gateway)).await;
                let sql = format!("set @fence_transaction_ticket = '{ticket}'");
                Box::pin(async move {
                    mysql::run(&mut conn, &sql)
                        .await
                        .map_err(|it| it.to_string())
                })
            }
        }
    }

    pub(super) async fn job(&self, lock: &str, gateway: &Running) -> Result<(), String> {
        self.log_in(&login(&[(lock, 5)], "app"), gateway.address)
            .await
    }

    /// Counts the jobs' connections in the server.
    pub(super) async fn connections(&self) -> i64 {
        match self {
            Site::Postgres(bed) => {
                let sql = "select count(*) from pg_stat_activity where usename = 'app'";
                bed.admin().await.query_one(sql, &[]).await.unwrap().get(0)
            }
            Site::Mysql(bed) => {
                let sql = "select count(*) from information_schema.processlist where user = 'app'";
                mysql::number(&mut bed.admin().await, sql).await
            }
        }
    }
}

/// Confirms all claims, except that it never answers for `job-silent`. After one confirmation,
/// `job-ending` is no longer granted, and `job-fading` gets no answer.
#[derive(Default)]
struct ScriptedCell {
    asked: Mutex<Vec<LockName>>,
    empty: StaticCell,
}

impl Cell for ScriptedCell {
    fn confirm_claim<'a>(&'a self, claim: &'a VerifiedTicket) -> Answer<'a, (), Refusal> {
        let mut asked = self.asked.lock().unwrap();
        let is_repeated = asked.contains(&claim.lock);
        asked.push(claim.lock.clone());
        match (claim.lock.as_str(), is_repeated) {
            ("job-silent", _) | ("job-fading", true) => Box::pin(pending()),
            ("job-ending", true) => self.empty.confirm_claim(claim),
            _ => Box::pin(async { Ok(()) }),
        }
    }

    fn grants<'a>(&'a self, lock: &'a LockName, token: Token) -> Answer<'a, bool> {
        self.empty.grants(lock, token)
    }

    fn draw(&self) -> Answer<'_, Token> {
        self.empty.draw()
    }

    fn hold<'a>(&'a self, lock: &'a LockName) -> Answer<'a, Box<dyn Hold>> {
        self.empty.hold(lock)
    }
}
