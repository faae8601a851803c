//! Gateways of the previous release and current ones in front of one MariaDB or MySQL server:
//! install with the release, upgrade under load, and downgrade again. `old_fences` tests the
//! migration of all fences without the released programs.

use gateway_fixtures::mysql::MysqlBed;
use gateway_fixtures::released::Program;
use gateway_fixtures::scenarios::upgrading::{Form, Rollout, Way};
use gateway_fixtures::{Database, Fixture, GatewayProcess};

fn ways_at(gateway: &GatewayProcess) -> [Way; 3] {
    let gateway = gateway.address;
    [Form::Login, Form::StartUp, Form::Transaction].map(|form| Way { gateway, form })
}

async fn revision(bed: &Fixture) -> i64 {
    bed.admin()
        .await
        .number("call fence.look_at_revision()")
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask long upgrades` builds it"]
async fn upgrade_and_downgrade_let_no_stale_write_pass() {
    let mut rollout = Rollout::new(Database::Mysql, "native:pencil").await;
    let config = rollout.config("gateway.toml", "");
    Program::released().install(&config, &rollout.bed.admin_url());
    let bed = MysqlBed(rollout.bed);
    bed.begin_era().await;
    rollout.bed = bed.0;
    let bed = &rollout.bed;
    assert_eq!(revision(bed).await, 5);

    let released = Program::released().serve(&config);
    let current = Program::current().serve(&config);
    let (old, new) = (ways_at(&released), ways_at(&current));
    // Each way at the old gateway precedes and follows each way at the new one.
    let pairs = new
        .iter()
        .flat_map(|new| old.iter().map(|old| [*old, *new]));
    let mixed = Vec::from_iter(pairs.flatten());
    let all = [old, new].concat();
    Box::pin(rollout.hand_on(&mixed)).await;

    Box::pin(rollout.install_under_load(Program::current(), &config, &all, &mixed)).await;
    assert_eq!(revision(bed).await, 6);

    // The released gateway can still check the guards.
    Program::released().check(&config);
    let unguarded = bed.settings().with_guard("free", &bed.lock("orders/%"));
    let (code, said) = Program::released().run(&["check"], &unguarded.write(&bed.dir));
    assert!(
        code != Some(0) && said.contains("free is not under guard"),
        "{said}"
    );

    Box::pin(rollout.install_under_load(Program::released(), &config, &all, &all)).await;
    assert_eq!(revision(bed).await, 5);
}
