//! Gateways of 0.10.0 and current ones in front of one MariaDB or MySQL server: install with the
//! release, upgrade under load, and downgrade again. `old_fences` tests the migration of all fences
//! without the released programs.

use crate::common::mysql::MysqlBed;
use crate::common::released::Program;
use crate::common::{Connection, Database, Fixture, GatewayProcess};
use crate::scenarios::upgrading::{Form, Rollout, Way};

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

async fn revision(bed: &Fixture) -> i64 {
    bed.admin()
        .await
        .number("call fence.look_at_revision()")
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask test --long` builds it"]
async fn upgrade_and_downgrade_let_no_stale_write_pass() {
    let mut rollout = Rollout::new(Database::Mysql, "native:pencil").await;
    let plain = rollout.config("plain.toml", "fence_connections = false");
    let binding = rollout.config("binding.toml", "fence_connections = true");
    Program::released().install(&plain, &rollout.bed.admin_url());
    let bed = MysqlBed(rollout.bed);
    bed.begin_era().await;
    rollout.bed = bed.0;
    let bed = &rollout.bed;
    assert_eq!(revision(bed).await, 4);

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
    Box::pin(rollout.hand_on(&mixed)).await;

    Box::pin(rollout.install_under_load(Program::current(), &plain, &all, &mixed)).await;
    assert_eq!(revision(bed).await, 5);

    // The released gateway can still make all of its calls, and check the guards.
    let own = Connection::open(&bed.server.url("fence_gateway", "fence")).await;
    own.unwrap().run("call fence.clear_way(0, true)").await;
    Program::released().check(&plain);
    let unguarded = bed.settings().with_guard("free", &bed.lock("orders/%"));
    let (code, said) = Program::released().run(&["check"], &unguarded.write(&bed.dir));
    assert!(
        code != Some(0) && said.contains("free is not under guard"),
        "{said}"
    );

    Box::pin(rollout.install_under_load(Program::released(), &plain, &all, &all)).await;
    assert_eq!(revision(bed).await, 4);
}
