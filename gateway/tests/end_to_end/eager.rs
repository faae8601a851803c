//! Eager fencing with a real lock service: the grant itself shuts out older tokens, before the new
//! holder has presented a ticket.

use std::time::Instant;

use gateway::kinds::KINDS;
use gateway_core::config::{Config, LockService, StoreConfig};
use gateway_core::process;
use gateway_fixtures::http::{Act, HttpBed, Origin, call, call_until_ready};
use gateway_fixtures::presenting::Presenter;
use gateway_fixtures::{
    Connection, Database, Fixture, LiveCell, Running, in_time, refused, store_settings, until,
};
use gateway_http::config::HttpConfig;
use gateway_mysql::config::MysqlConfig;
use gateway_postgres::config::PostgresConfig;
use gateway_redis::config::RedisConfig;
use lockd_client::LockGuard;
use lockd_testbed::fenced::connect_postgres;

const WRITE: &str = "update orders set v = 'x' where id = 1";

/// The number of grants whose fencing latency is measured for each kind of server.
const GRANTS: u32 = 20;

/// Returns the configuration with eager fencing, which shuts out older tokens as soon as their lock
/// is granted again.
fn eager(mut config: Config, cell: &LiveCell) -> Config {
    config.locks = LockService::Lockd(cell.nodes.gateway_config());
    let upstream = &mut config.upstream;
    if let Some(postgres) = upstream.get_mut::<PostgresConfig>() {
        postgres.eager = true;
    } else if let Some(mysql) = upstream.get_mut::<MysqlConfig>() {
        mysql.eager = true;
    } else if let Some(redis) = upstream.get_mut::<RedisConfig>() {
        redis.eager = true;
    } else if let Some(http) = upstream.get_mut::<HttpConfig>() {
        http.eager = true;
    } else {
        upstream.get_mut::<StoreConfig>().unwrap().eager = true;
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

/// The latest holder of `orders/1`, as a client of one gateway.
enum Holder {
    Database {
        app: Box<Presenter>,
        admin: Connection,
        /// The command whose answer begins with the lowest token that can still write.
        mark: String,
    },
    Http {
        gateway: Running,
        path: &'static str,
        ticket: String,
    },
}

impl Holder {
    async fn in_database(fixture: &Fixture, gateway: &Running) -> Holder {
        let (sql, lock) = (
            "select drained from fence.hw where",
            fixture.lock("orders/1"),
        );
        Holder::Database {
            app: Box::new(Presenter::connect(fixture.url("app", gateway.address)).await),
            admin: fixture.admin().await,
            mark: match fixture.kind {
                Database::Postgres => format!("{sql} lock = '{lock}'"),
                Database::Mysql => format!("{sql} lck = '{lock}'"),
                Database::Redis => format!("HGET lockd:fence m:{lock}"),
            },
        }
    }

    /// Presents the guard's ticket, and writes under it.
    async fn hold(&mut self, guard: &LockGuard) {
        match self {
            Holder::Database { app, .. } => {
                app.show(guard.tickets()).await.unwrap();
                app.write().await.unwrap();
            }
            Holder::Http {
                gateway,
                path,
                ticket,
            } => {
                *ticket = guard.tickets();
                let reply = call_until_ready(gateway.address, "PUT", path, ticket, "v").await;
                assert!((200..300).contains(&reply.status), "{reply:?}");
            }
        }
    }

    /// Writes again, and returns the code of the refusal, if any.
    async fn refusal(&mut self) -> Option<String> {
        match self {
            Holder::Database { app, .. } => app.write().await.err(),
            Holder::Http {
                gateway,
                path,
                ticket,
            } => {
                let reply = call(gateway.address, "PUT", path, Some(ticket), "late").await;
                let code = reply.body.split("\"code\":\"").nth(1);
                code.map(|code| code.chars().take(5).collect())
            }
        }
    }

    /// Waits until tokens below the guard's are shut out, without asserting how fast that happens.
    async fn until_closed(&mut self, guard: &LockGuard) {
        let token = guard.token().to_string();
        let mut is_closed = async || match self {
            Holder::Database { admin, mark, .. } => {
                admin.run(mark).await.concat().split(' ').next() == Some(&token)
            }
            Holder::Http { .. } => self.refusal().await.is_some_and(|it| it == "FN001"),
        };
        in_time(async { while !is_closed().await {} }).await;
    }

    /// Hands the lock over repeatedly, and presents each new ticket only after the old one is
    /// refused. Prints the time from the grant until the old token is shut out.
    async fn change_hands(&mut self, what: &str, cell: &LiveCell, lock: &str) {
        let mut took = Vec::new();
        let mut held = cell.acquire(lock).await;
        for _ in 0..GRANTS {
            self.hold(&held).await;
            held.release().await.unwrap();
            held = cell.acquire(lock).await;
            let granted = Instant::now();
            self.until_closed(&held).await;
            took.push(granted.elapsed());
            assert_eq!(self.refusal().await.as_deref(), Some("FN001"), "{what}");
        }
        // The current holder is still admitted.
        self.hold(&held).await;
        held.release().await.unwrap();
        took.sort_unstable();
        let (median, slowest) = (took[took.len() / 2], took[took.len() - 1]);
        eprintln!("{what}: from the grant to closed: median {median:?}, slowest {slowest:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_shuts_out_older_tokens_in_postgresql() {
    let cell = LiveCell::start().await;
    for mode in ["row", "transaction"] {
        let fixture = Fixture::new(Database::Postgres).await;
        let settings = fixture.settings().set("postgres.mode", mode);
        let gateway = serve(&eager(fixture.parse(&settings), &cell)).await;
        let mut holder = Holder::in_database(&fixture, &gateway).await;
        // Eager fencing ends a stale holder's open transaction, as an admission would. With a
        // start-up ticket, it also ends an idle connection, or in transaction mode refuses it.
        let row_lock = "select 1 from orders where id = 1 for update";
        for (is_at_startup, statements) in [
            (true, &[][..]),
            (true, &["begin", WRITE]),
            (false, &[WRITE]),
            (false, &[row_lock]),
        ] {
            let first = cell.acquire("orders/1").await;
            let (url, ticket) = (fixture.url("app", gateway.address), first.tickets());
            let open = connect_postgres(&url, is_at_startup.then_some(&ticket))
                .await
                .unwrap();
            let present = fixture.kind.present(&ticket);
            let opening = ["begin", &present].into_iter().filter(|_| !is_at_startup);
            for sql in opening.chain(statements.iter().copied()) {
                open.batch_execute(sql).await.unwrap();
            }
            first.release().await.unwrap();
            let second = cell.acquire("orders/1").await;
            holder.until_closed(&second).await;
            match (mode, statements) {
                ("transaction", []) => {
                    assert_eq!(refused(open.batch_execute(WRITE).await).0, "FN001");
                }
                _ => until(async || open.is_closed()).await,
            }
            assert_eq!(fixture.value("orders").await, "start");
            second.release().await.unwrap();
        }

        let what = format!("PostgreSQL, by {mode}");
        holder.change_hands(&what, &cell, "orders/1").await;
        // A lock whose ticket was never presented to this database leaves no mark in the fence.
        for lock in ["orders/2", "orders/2", "orders/1/never"] {
            cell.acquire(lock).await.release().await.unwrap();
        }
        assert_eq!(fixture.sql("select count(*) from fence.hw").await, ["1"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_shuts_out_older_tokens_in_mariadb() {
    let (cell, fixture) = (LiveCell::start().await, Fixture::new(Database::Mysql).await);
    let gateway = serve(&eager(fixture.config(), &cell)).await;
    let mut holder = Holder::in_database(&fixture, &gateway).await;
    // Eager fencing terminates a stale holder's open transaction, as an admission would.
    let (lock, url) = (
        fixture.lock("orders/1"),
        fixture.url("app", gateway.address),
    );
    let first = cell.acquire(&lock).await;
    let mut open = Connection::open_under(&url, &first.tickets())
        .await
        .unwrap();
    open.run_all(&["begin", WRITE]).await;
    first.release().await.unwrap();
    let second = cell.acquire(&lock).await;
    holder.until_closed(&second).await;
    open.refusal("commit").await;
    assert_eq!(fixture.value("orders").await, "start");
    second.release().await.unwrap();
    holder.change_hands("MariaDB", &cell, &lock).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_shuts_out_older_tokens_in_redis() {
    let (cell, fixture) = (LiveCell::start().await, Fixture::new(Database::Redis).await);
    let gateway = serve(&eager(fixture.config(), &cell)).await;
    let mut holder = Holder::in_database(&fixture, &gateway).await;
    holder.change_hands("Redis", &cell, "orders/1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_shuts_out_older_tokens_in_http_and_the_store() {
    let cell = LiveCell::start().await;
    let origin = Origin::start(|_| Act::Answer(200)).await;
    let bed = HttpBed::before(origin.address);
    let http = Config::load(&bed.config_file(), KINDS).unwrap();
    let store = Config::load(&store_settings().write(&bed.dir), KINDS).unwrap();
    for (what, config, path) in [
        ("HTTP", http, "/orders/1"),
        ("the embedded store", store, "/kv/orders/1"),
    ] {
        let mut holder = Holder::Http {
            gateway: serve(&eager(config, &cell)).await,
            path,
            ticket: String::new(),
        };
        holder.change_hands(what, &cell, "orders/1").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_starting_gateway_catches_up_on_missed_grants() {
    let cell = LiveCell::start().await;
    let fixture = Fixture::new(Database::Postgres).await;
    let gateway = serve(&fixture.parse(&cell.behind(fixture.settings()))).await;
    let mut holder = Holder::in_database(&fixture, &gateway).await;
    let first = cell.acquire("orders/1").await;
    holder.hold(&first).await;
    first.release().await.unwrap();
    let second = cell.acquire("orders/1").await;
    // The old holder can still write: without eager fencing, only the next admission shuts it out.
    assert_eq!(holder.refusal().await, None);
    let _following = serve(&eager(fixture.config(), &cell)).await;
    holder.until_closed(&second).await;
    assert_eq!(holder.refusal().await.unwrap(), "FN001");
}
