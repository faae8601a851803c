//! Eager fencing with a real lock service: the grant itself shuts out older tokens, before the new
//! holder has presented a ticket.

use std::path::Path;
use std::time::{Duration, Instant};

use gateway::config::{Config, FenceMode, LockService, Upstream};
use gateway::process;
use lockd::dev::DevCell;
use lockd_client::{Client, LockGuard, Wait};
use mysql_async::prelude::Queryable;

use crate::common::http::{Act, HttpBed, Origin, call, call_until_ready};
use crate::common::mysql::{self, MysqlBed, run};
use crate::common::presenting::{connect_to_postgres, transact_in_mysql, transact_in_postgres};
use crate::common::redis::{self, RedisBed};
use crate::common::{Bed, Running, refused, until};

const WRITE: &str = "update orders set v = 'x' where id = 1";

/// The number of grants whose fencing latency is measured for each kind of server.
const GRANTS: u32 = 20;

async fn client(config: &Path) -> Client {
    Client::builder()
        .config_file(config)
        .unwrap()
        .connect()
        .await
        .unwrap()
}

async fn acquire(client: &Client, lock: &str) -> LockGuard {
    let lock = client.lock(lock);
    lock.wait(Wait::For(Duration::from_secs(20)))
        .acquire()
        .await
        .unwrap()
}

/// Returns the configuration with eager fencing, which shuts out older tokens as soon as their lock
/// is granted again.
fn eager(mut config: Config, cell: &DevCell) -> Config {
    config.locks = LockService::Lockd(cell.gateway_config());
    match &mut config.upstream {
        Upstream::Postgres(postgres) => postgres.eager = true,
        Upstream::Mysql(mysql) => mysql.eager = true,
        Upstream::Redis(redis) => redis.eager = true,
        Upstream::Http(http) => http.eager = true,
        Upstream::Store(store) => store.eager = true,
    }
    config
}

/// Starts a gateway and its task for eager fencing. The gateway serves until the result is dropped.
async fn serve(config: &Config) -> Running {
    let (address, serving) = process::bind(config).await.unwrap();
    let address = address.to_string().parse().unwrap();
    let task = tokio::spawn(serving);
    Running { address, task }
}

/// A test's interface to one kind of server: writing as a holder, and checking that older tokens
/// are shut out.
trait Server {
    /// Presents the lock guard's ticket to the server, and writes under it.
    async fn hold(&mut self, guard: &LockGuard);
    /// Whether no holder of a lower token can write any more.
    async fn is_closed(&mut self, token: u64) -> bool;
    /// The code of the refusal that the last holder's next write gets.
    async fn refusal(&mut self) -> String;
}

/// Waits until tokens below this one are shut out, without asserting how fast that happens.
async fn closed(server: &mut impl Server, token: u64) {
    let work = async { while !server.is_closed(token).await {} };
    let patience = Duration::from_secs(60);
    let done = tokio::time::timeout(patience, work).await;
    done.expect("lower tokens can still write");
}

/// Hands the lock over repeatedly, and presents each new ticket only after the old one is refused.
/// Prints the time from the grant until the old token is shut out.
async fn change_hands(what: &str, server: &mut impl Server, client: &Client, lock: &str) {
    let mut took = Vec::new();
    let mut held = acquire(client, lock).await;
    for _ in 0..GRANTS {
        server.hold(&held).await;
        held.release().await.unwrap();
        held = acquire(client, lock).await;
        let granted = Instant::now();
        closed(server, held.token().0).await;
        took.push(granted.elapsed());
        assert_eq!(server.refusal().await, "FN001", "{what}");
    }
    // The current holder is still admitted.
    server.hold(&held).await;
    held.release().await.unwrap();
    took.sort_unstable();
    eprintln!(
        "{what}: {GRANTS} grants; from the grant to closed: median {:?}, slowest {:?}",
        took[took.len() / 2],
        took[took.len() - 1]
    );
}

struct Postgres {
    app: tokio_postgres::Client,
    admin: tokio_postgres::Client,
    /// The last holder's ticket.
    ticket: String,
}

impl Postgres {
    async fn new(bed: &Bed, gateway: &Running) -> Postgres {
        Postgres {
            app: bed.app(gateway).await,
            admin: bed.admin().await,
            ticket: String::new(),
        }
    }

    async fn write(&self) -> Result<(), tokio_postgres::Error> {
        transact_in_postgres(&self.app, &self.ticket, &[WRITE]).await
    }
}

impl Server for Postgres {
    async fn hold(&mut self, guard: &LockGuard) {
        self.ticket = guard.tickets();
        self.write().await.unwrap();
    }

    async fn is_closed(&mut self, token: u64) -> bool {
        let sql = "select drained from fence.hw where lock = 'orders/1'";
        let drained: i64 = self.admin.query_one(sql, &[]).await.unwrap().get(0);
        drained == i64::try_from(token).unwrap()
    }

    async fn refusal(&mut self) -> String {
        refused(self.write().await).0
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_shuts_out_older_tokens_in_postgresql() {
    let cell = DevCell::start(None).unwrap();
    let client = client(&cell.client_config()).await;
    for mode in [FenceMode::Row, FenceMode::Transaction] {
        let bed = Bed::new().await;
        let mut config = eager(bed.config(), &cell);
        if let Upstream::Postgres(postgres) = &mut config.upstream {
            postgres.mode = mode;
        }
        let gateway = serve(&config).await;
        let mut server = Postgres::new(&bed, &gateway).await;
        // Eager fencing ends a stale holder's open transaction, as an admission would. With a
        // start-up ticket, it also ends an idle connection, or in transaction mode refuses it.
        let row_lock = "select 1 from orders where id = 1 for update";
        for (is_at_startup, statements) in [
            (true, &[][..]),
            (true, &["begin", WRITE]),
            (false, &[WRITE]),
            (false, &[row_lock]),
        ] {
            let first = acquire(&client, "orders/1").await;
            let (url, ticket) = (bed.url("app", gateway.address), first.tickets());
            let open = match is_at_startup {
                true => connect_to_postgres(&url, &ticket).await.unwrap(),
                false => bed.app(&gateway).await,
            };
            let present = format!("set local fence.ticket = '{ticket}'");
            let opening = ["begin", &present].into_iter().filter(|_| !is_at_startup);
            for sql in opening.chain(statements.iter().copied()) {
                open.batch_execute(sql).await.unwrap();
            }
            first.release().await.unwrap();
            let second = acquire(&client, "orders/1").await;
            closed(&mut server, second.token().0).await;
            match (mode, statements) {
                (FenceMode::Transaction, []) => {
                    assert_eq!(refused(open.batch_execute(WRITE).await).0, "FN001");
                }
                _ => until(async || open.is_closed()).await,
            }
            assert_eq!(bed.value("orders").await, "start");
            second.release().await.unwrap();
        }

        let what = format!("PostgreSQL, by {mode:?}");
        change_hands(&what, &mut server, &client, "orders/1").await;
        // A lock whose ticket was never presented to this database leaves no mark in the fence.
        for lock in ["orders/2", "orders/2", "orders/1/never"] {
            acquire(&client, lock).await.release().await.unwrap();
        }
        let marks = "select count(*) from fence.hw";
        let marks: i64 = server.admin.query_one(marks, &[]).await.unwrap().get(0);
        assert_eq!(marks, 1);
    }
}

struct Mariadb {
    app: mysql_async::Conn,
    admin: mysql_async::Conn,
    lock: String,
    /// The last holder's ticket.
    ticket: String,
}

impl Server for Mariadb {
    async fn hold(&mut self, guard: &LockGuard) {
        self.ticket = guard.tickets();
        transact_in_mysql(&mut self.app, &self.ticket, &[WRITE])
            .await
            .unwrap();
    }

    async fn is_closed(&mut self, token: u64) -> bool {
        let sql = format!("select drained from fence.hw where lck = '{}'", self.lock);
        self.admin.query_first(sql).await.unwrap() == Some(token)
    }

    async fn refusal(&mut self) -> String {
        mysql::refused(transact_in_mysql(&mut self.app, &self.ticket, &[WRITE]).await).0
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_shuts_out_older_tokens_in_mariadb() {
    let cell = DevCell::start(None).unwrap();
    let client = client(&cell.client_config()).await;
    let bed = MysqlBed::new().await;
    let gateway = serve(&eager(bed.config(), &cell)).await;
    let lock = format!("{}/orders/1", bed.database);
    let mut server = Mariadb {
        app: mysql::connect(&bed.url("app", gateway.address)).await,
        admin: bed.admin().await,
        lock: lock.clone(),
        ticket: String::new(),
    };
    // Eager fencing terminates a stale holder's open transaction, as an admission would.
    let first = acquire(&client, &lock).await;
    let url = bed.url("app", gateway.address);
    let mut open = mysql::try_connect_with_tickets(&url, &first.tickets())
        .await
        .unwrap();
    for sql in ["begin", WRITE] {
        run(&mut open, sql).await.unwrap();
    }
    first.release().await.unwrap();
    let second = acquire(&client, &lock).await;
    closed(&mut server, second.token().0).await;
    assert!(run(&mut open, "commit").await.is_err());
    assert_eq!(bed.value("orders").await, "start");
    second.release().await.unwrap();
    change_hands("MariaDB", &mut server, &client, &lock).await;
}

struct Redis {
    app: redis::Client,
    root: redis::Client,
}

impl Server for Redis {
    async fn hold(&mut self, guard: &LockGuard) {
        let ticket = guard.ticket().unwrap().to_string();
        assert_eq!(self.app.ask(&["FENCE", "TICKET", &ticket]).await, "+OK");
        assert_eq!(self.app.ask(&["SET", "orders:1", "v"]).await, "+OK");
    }

    async fn is_closed(&mut self, token: u64) -> bool {
        let mark = self.root.ask(&["HGET", "lockd:fence", "m:orders/1"]).await;
        mark.starts_with(&format!("${token} "))
    }

    async fn refusal(&mut self) -> String {
        let said = self.app.ask(&["SET", "orders:1", "late"]).await;
        said.split(' ').nth(1).unwrap_or(&said).to_owned()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_shuts_out_older_tokens_in_redis() {
    let cell = DevCell::start(None).unwrap();
    let client = client(&cell.client_config()).await;
    let bed = RedisBed::new().await;
    let config = Config::load(&bed.config_file()).unwrap();
    let gateway = serve(&eager(config, &cell)).await;
    let mut server = Redis {
        app: bed.app(gateway.address).await,
        root: bed.root().await,
    };
    change_hands("Redis", &mut server, &client, "orders/1").await;
}

struct Http {
    gateway: Running,
    path: &'static str,
    ticket: String,
}

impl Server for Http {
    async fn hold(&mut self, guard: &LockGuard) {
        self.ticket = guard.ticket().unwrap().to_string();
        let address = self.gateway.address;
        let reply = call_until_ready(address, "PUT", self.path, &self.ticket, "v").await;
        assert!((200..300).contains(&reply.status), "{reply:?}");
    }

    async fn is_closed(&mut self, _: u64) -> bool {
        self.refusal().await == "FN001"
    }

    async fn refusal(&mut self) -> String {
        let address = self.gateway.address;
        let reply = call(address, "PUT", self.path, Some(&self.ticket), "late").await;
        let code = reply.body.split("\"code\":\"").nth(1);
        code.map_or_else(String::new, |code| code.chars().take(5).collect())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_shuts_out_older_tokens_in_http_and_the_store() {
    let cell = DevCell::start(None).unwrap();
    let client = client(&cell.client_config()).await;
    let origin = Origin::start(|_| Act::Answer(200)).await;
    let bed = HttpBed::before(origin.address);
    let http = Config::load(&bed.config_file()).unwrap();
    let text = "listen = \"127.0.0.1:0\"\n[store]\ndata = \"store\"\n\
                [cell]\nclient_config = \"client.toml\"\n";
    let store = Config::parse(&bed.dir.path().join("store.toml"), text).unwrap();
    for (what, config, path) in [
        ("HTTP", http, "/orders/1"),
        ("the embedded store", store, "/kv/orders/1"),
    ] {
        let mut server = Http {
            gateway: serve(&eager(config, &cell)).await,
            path,
            ticket: String::new(),
        };
        change_hands(what, &mut server, &client, "orders/1").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_starting_gateway_catches_up_on_missed_grants() {
    let cell = DevCell::start(None).unwrap();
    let client = client(&cell.client_config()).await;
    let bed = Bed::new().await;
    let mut plain = bed.config();
    plain.locks = LockService::Lockd(cell.gateway_config());
    let gateway = serve(&plain).await;
    let mut server = Postgres::new(&bed, &gateway).await;
    let first = acquire(&client, "orders/1").await;
    server.hold(&first).await;
    first.release().await.unwrap();
    let second = acquire(&client, "orders/1").await;
    // The old holder can still write: without eager fencing, only the next admission shuts it out.
    server.write().await.unwrap();
    let _following = serve(&eager(bed.config(), &cell)).await;
    closed(&mut server, second.token().0).await;
    assert_eq!(server.refusal().await, "FN001");
}
