//! Gateways of 0.10.0 and current ones in front of one database: install with the release, upgrade
//! under load, and downgrade again.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use lockd::dev::DevCell;
use lockd_protocol::login;
use tokio_postgres::Client;

use super::installing::bare_bed;
use crate::common::released::Program;
use crate::common::{Bed, GatewayProcess, attempt, connect, in_time, with_startup_tickets};
use crate::postgres::schema::run;

const LOCK: &str = "orders/1";

/// The keys of `[postgres]` in each gateway of a release.
const SETTINGS: [&str; 3] = ["", "fence_connections = true", "mode = \"transaction\""];

/// The ways in which a holder presents its ticket.
#[derive(Clone, Copy, Debug)]
enum Way {
    Login,
    Startup,
    SetConfig,
    /// After `SET LOCAL`, the pin of 0.10.0 names `fence_api.announce`.
    SetLocal,
    Session,
}

const CURRENT_WAYS: &[Way] = &[Way::Login, Way::Startup, Way::SetConfig, Way::SetLocal];
const RELEASED_WAYS: &[Way] = &[
    Way::Login,
    Way::Startup,
    Way::SetConfig,
    Way::SetLocal,
    Way::Session,
];

/// The running gateways of one release.
struct Fleet {
    gateways: Vec<GatewayProcess>,
    ways: &'static [Way],
}

impl Fleet {
    /// Lists each way at each gateway.
    fn routes(&self) -> Vec<(SocketAddr, Way)> {
        let at = |address| self.ways.iter().map(move |way| (address, *way));
        self.gateways.iter().flat_map(|it| at(it.address)).collect()
    }
}

struct Holder {
    client: Client,
    way: Way,
    token: u64,
    /// The statements of one write, which also counts writes that follow a higher token's.
    statements: Vec<String>,
}

impl Holder {
    /// Writes once, and returns the result as [`attempt`] does.
    async fn write(&self) -> String {
        for statement in &self.statements {
            let result = attempt(&self.client, statement).await;
            if result != "ok" {
                attempt(&self.client, "rollback").await;
                return result;
            }
        }
        "ok".into()
    }
}

struct Stage {
    bed: Bed,
    cell: DevCell,
    locks: lockd_client::Client,
}

impl Stage {
    async fn new() -> Stage {
        let (bed, cell) = (bare_bed().await, DevCell::start(None).unwrap());
        run(&bed.admin().await, "create role job login").await;
        let locks = lockd_client::Client::builder().ttl(Duration::from_secs(60));
        let locks = locks.config_file(cell.client_config()).unwrap();
        let locks = locks.connect().await.unwrap();
        Stage { bed, cell, locks }
    }

    /// Writes the configuration of the gateway with this index in [`SETTINGS`].
    fn config(&self, index: usize) -> PathBuf {
        let section = format!("[postgres]\nfenced_users = [\"job\"]\n{}", SETTINGS[index]);
        let text = self.bed.config_text().replace("[postgres]", &section);
        let text = text.replace("client.toml", self.cell.gateway_config().to_str().unwrap());
        let file = self.bed.dir.path().join(format!("gateway{index}.toml"));
        std::fs::write(&file, text).unwrap();
        file
    }

    fn install(&self, program: Program) -> tokio::task::JoinHandle<()> {
        let (file, url) = (
            self.config(0),
            self.bed.server.url("postgres", &self.bed.database),
        );
        tokio::task::spawn_blocking(move || program.install(&file, &url))
    }

    fn serve(&self, program: &Program, ways: &'static [Way]) -> Fleet {
        let gateways = (0..SETTINGS.len()).map(|index| program.serve(&self.config(index)));
        Fleet {
            gateways: gateways.collect(),
            ways,
        }
    }

    /// Acquires the lock, writes once, and releases the lock without giving up the connection.
    async fn next_holder(&self, (address, way): (SocketAddr, Way)) -> Holder {
        let guard = self.locks.lock(LOCK).acquire().await.unwrap();
        let (ticket, token) = (guard.ticket().unwrap().to_string(), guard.token());
        let plain = self.bed.url("app", address);
        let url = match way {
            Way::Login => self
                .bed
                .url(&(login::prefix(guard.name(), token) + "job"), address),
            Way::Startup => with_startup_tickets(&plain, &ticket),
            _ => plain,
        };
        let (client, token) = (connect(&url).await, token.0);
        let write = format!(
            "update orders set bad = bad + (hi > {token})::int, hi = greatest(hi, {token})"
        );
        let in_transaction = |presentation: String| {
            let setting = "set local work_mem = '5MB'";
            ["begin", &presentation, setting, &write, "commit"]
                .map(String::from)
                .to_vec()
        };
        let statements = match way {
            Way::SetConfig => in_transaction(format!(
                "select set_config('fence.ticket', '{ticket}', true)"
            )),
            Way::SetLocal => in_transaction(format!("set local fence.ticket = '{ticket}'")),
            Way::Session => {
                run(&client, &format!("set fence.ticket = '{ticket}'")).await;
                vec![write]
            }
            Way::Login | Way::Startup => vec![write],
        };
        let holder = Holder {
            client,
            way,
            token,
            statements,
        };
        assert_eq!(holder.write().await, "ok", "{way:?} at {address}");
        guard.release().await.unwrap();
        holder
    }

    /// Passes the lock along these routes. Each holder writes until its successor shuts it out.
    async fn hand_on(&self, mut routes: impl Iterator<Item = (SocketAddr, Way)>) {
        let admin = self.bed.admin().await;
        let mut old = self.next_holder(routes.next().unwrap()).await;
        for route in routes {
            let load = in_time(async { while old.write().await == "ok" {} });
            let ((), new) = tokio::join!(load, self.next_holder(route));
            let (late, ways) = (old.write().await, (old.way, new.way));
            assert!(late == "ended" || late == "FN001", "{ways:?}: {late}");
            let row = admin
                .query_one("select max(hi), max(bad) from orders", &[])
                .await
                .unwrap();
            assert_eq!(
                (row.get::<_, i64>(0) as u64, row.get::<_, i32>(1)),
                (new.token, 0),
                "{ways:?}"
            );
            old = new;
        }
    }

    /// Installs a release's fence while the lock changes hands, and then tries each route again.
    async fn install_under_load(&self, program: Program, fleet: &Fleet) {
        let (routes, is_installed) = (fleet.routes(), Cell::new(false));
        let installing = async {
            self.install(program).await.unwrap();
            is_installed.set(true);
        };
        let meanwhile = routes.iter().cycle().take_while(|_| !is_installed.get());
        tokio::join!(self.hand_on(meanwhile.chain(&routes).copied()), installing);
    }

    /// Passes the lock back and forth between two releases, along each route of both.
    async fn hand_between(&self, one: &Fleet, other: &Fleet) {
        let (one, other) = (one.routes(), other.routes());
        let pairs = one.iter().cycle().zip(other.iter().cycle());
        let pairs = pairs.take(one.len().max(other.len()));
        self.hand_on(pairs.flat_map(|(a, b)| [*a, *b])).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask test --long` builds it"]
async fn upgrade_and_downgrade_let_no_stale_write_pass() {
    let stage = Stage::new().await;
    stage.install(Program::released()).await.unwrap();
    let released = stage.serve(&Program::released(), RELEASED_WAYS);

    stage
        .install_under_load(Program::current(), &released)
        .await;
    Program::released().check(&stage.config(0));
    let current = stage.serve(&Program::current(), CURRENT_WAYS);
    stage.hand_between(&released, &current).await;
    drop(released);
    Program::current().check(&stage.config(0));

    // A gateway of the release also starts on the current fence.
    let released = stage.serve(&Program::released(), RELEASED_WAYS);
    stage
        .install_under_load(Program::released(), &current)
        .await;
    Program::released().check(&stage.config(0));
    stage.hand_between(&current, &released).await;
}
