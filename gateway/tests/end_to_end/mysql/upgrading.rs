//! Gateways of 0.10.0 and current ones in front of one MariaDB or MySQL server: install with the
//! release, upgrade under load, and downgrade again. `old_fences` tests the migration of all fences
//! without the released programs.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use gateway::backend::mysql::uninstall::uninstall;
use lockd::dev::DevCell;
use lockd_client::Client;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error};

use crate::common::mysql::{MysqlBed, connect, number, run, run_all, try_connect_with_tickets};
use crate::common::released::Program;
use crate::common::{GatewayProcess, in_time, login};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Login,
    StartUp,
    Transaction,
    /// `SET @fence_ticket`, which only the released gateway accepts.
    Session,
}

/// A way to work under the lock.
#[derive(Clone, Copy, Debug)]
struct Way {
    gateway: SocketAddr,
    form: Form,
    /// Whether the ticket also fences tables without a guard.
    binds: bool,
}

fn ways_at_released(gateway: &GatewayProcess, fences_connections: bool) -> Vec<Way> {
    let way = |form| Way {
        gateway: gateway.address,
        form,
        binds: fences_connections || matches!(form, Form::Login | Form::Transaction),
    };
    Vec::from([Form::Login, Form::StartUp, Form::Transaction, Form::Session].map(way))
}

fn ways_at_current(gateway: &GatewayProcess) -> Vec<Way> {
    let mut ways = ways_at_released(gateway, true);
    ways.retain(|way| way.form != Form::Session);
    ways
}

struct Holder {
    conn: Conn,
    way: Way,
    /// The statements of one round of work. Each write counts itself as `bad` if it is stale.
    work: Vec<String>,
}

impl Holder {
    async fn work(&mut self) -> Result<(), Error> {
        for sql in &self.work {
            run(&mut self.conn, sql).await?;
        }
        Ok(())
    }
}

struct Site {
    bed: MysqlBed,
    cell: DevCell,
    locks: Client,
}

impl Site {
    /// Writes a gateway's configuration.
    fn config(&self, fences_connections: bool) -> PathBuf {
        let keys = format!("fenced_users = ['native']\nfence_connections = {fences_connections}");
        let text = (self.bed.config_text())
            .replace("client.toml", self.cell.gateway_config().to_str().unwrap())
            .replace("[mysql]", &format!("[mysql]\n{keys}"));
        let name = format!("gateway-{fences_connections}.toml");
        let file = self.bed.dir.path().join(name);
        std::fs::write(&file, text).unwrap();
        file
    }

    /// Takes the lock, works once under it, and releases it. The holder then continues as if it
    /// still had the lock.
    async fn next_holder(&self, way: Way) -> Holder {
        let lock = self.bed.lock("orders/1");
        let held = self.locks.lock(&lock).acquire().await.unwrap();
        let (ticket, token) = (held.ticket().unwrap().to_string(), held.token().0);
        let url = |user: &str| self.bed.url(user, way.gateway);
        let mut conn = match way.form {
            Form::Login => connect(&url(&login(&[(&lock, token)], "native:pencil"))).await,
            Form::StartUp => (try_connect_with_tickets(&url("app"), &ticket).await).unwrap(),
            Form::Transaction | Form::Session => connect(&url("app")).await,
        };
        let write = |table| {
            format!("update {table} set bad = bad + (hi > {token}), hi = greatest(hi, {token})")
        };
        let mut work = Vec::from_iter(way.binds.then(|| write("free")));
        work.push(write("orders"));
        if way.form == Form::Session {
            run_all(&mut conn, &[&format!("set @fence_ticket = '{ticket}'")]).await;
        } else if way.form == Form::Transaction {
            let present = format!("set @fence_transaction_ticket = '{ticket}'");
            work = [vec!["begin".into(), present], work, vec!["commit".into()]].concat();
        }
        let mut holder = Holder { conn, way, work };
        let worked = holder.work().await;
        worked.unwrap_or_else(|error| panic!("{way:?}: {error}"));
        held.release().await.unwrap();
        holder
    }

    /// Passes the lock on through these ways, and back to the first. Each holder writes
    /// continuously until the next one shuts it out.
    async fn hand_on(&self, ways: &[Way]) {
        let mut holder = self.next_holder(ways[0]).await;
        for way in ways.iter().cycle().skip(1).take(ways.len()) {
            let late = in_time(async { while holder.work().await.is_ok() {} });
            let next = tokio::join!(late, self.next_holder(*way)).1;
            let is_shut_out = holder.work().await.is_err();
            assert!(is_shut_out, "{:?}, then {way:?}", holder.way);
            holder = next;
        }
        let bad = "select (select sum(bad) from orders) + (select sum(bad) from free)";
        assert_eq!(number(&mut self.bed.admin().await, bad).await, 0);
    }

    /// Runs a program's `install` while the lock changes hands.
    async fn install_under_load(&self, program: Program, ways: &[Way]) {
        let (file, url) = (self.config(false), self.bed.server.url("root", "mysql"));
        let installing = tokio::task::spawn_blocking(move || program.install(&file, &url));
        while !installing.is_finished() {
            self.hand_on(ways).await;
        }
        installing.await.unwrap();
    }

    async fn revision(&self) -> i64 {
        let mut admin = self.bed.admin().await;
        let sql = "call fence.look_at_revision()";
        let row = admin.query_first(sql).await;
        let (revision, _, _): (i64, bool, bool) = row.unwrap().unwrap();
        revision
    }
}

/// Returns the output of the released `gateway check`, if that finds a problem.
fn released_problems(config: &Path) -> Option<String> {
    let program = Path::new(&std::env::var_os("LOCKD_RELEASED").unwrap()).join("gateway");
    let mut check = Command::new(program);
    let output = check.args(["check", "--config"]).arg(config).output();
    let output = output.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (!output.status.success()).then_some(text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask test --long` builds it"]
async fn upgrade_and_downgrade_let_no_stale_write_pass() {
    let (bed, cell) = (MysqlBed::alone().await, DevCell::start(None).unwrap());
    let locks = Client::builder().config_file(cell.client_config());
    let locks = locks.unwrap().connect().await.unwrap();
    let site = Site { bed, cell, locks };
    let admin_url = site.bed.server.url("root", "mysql");
    let removed = uninstall(&site.bed.mysql(), Some(&admin_url)).await;
    assert_eq!(removed.unwrap(), []);
    let (plain, binding) = (site.config(false), site.config(true));
    Program::released().install(&plain, &admin_url);
    site.bed.begin_era().await;
    assert_eq!(site.revision().await, 4);

    let released = [&plain, &binding].map(|file| Program::released().serve(file));
    let current = Program::current().serve(&plain);
    let old = [(&released[0], false), (&released[1], true)];
    let old = old.map(|(it, binds)| ways_at_released(it, binds)).concat();
    let new = ways_at_current(&current);
    // Each way at an old gateway precedes and follows each way at the new one.
    let pairs = new
        .iter()
        .flat_map(|new| old.iter().map(|old| [*old, *new]));
    let mixed = Vec::from_iter(pairs.flatten());
    let all = [old, new].concat();
    Box::pin(site.hand_on(&mixed)).await;

    Box::pin(site.install_under_load(Program::current(), &all)).await;
    assert_eq!(site.revision().await, 5);
    Box::pin(site.hand_on(&mixed)).await;

    // The released gateway can still make all of its calls, and check the guards.
    let mut own = connect(&site.bed.server.url("fence_gateway", "fence")).await;
    run_all(&mut own, &["call fence.clear_way(0, true)"]).await;
    assert_eq!(released_problems(&plain), None);
    let unguarded = site.bed.dir.path().join("unguarded.toml");
    let text = std::fs::read_to_string(&plain).unwrap();
    std::fs::write(&unguarded, text.replace("\"orders\"", "\"free\"")).unwrap();
    let problems = released_problems(&unguarded).unwrap();
    assert!(problems.contains("free is not under guard"), "{problems}");

    Box::pin(site.install_under_load(Program::released(), &all)).await;
    assert_eq!(site.revision().await, 4);
    Box::pin(site.hand_on(&all)).await;
}
