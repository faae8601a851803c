//! Gateways of the previous release and current ones in front of one database: install with the
//! release, upgrade under load, and downgrade again.

use std::path::PathBuf;

use gateway_fixtures::released::Program;
use gateway_fixtures::scenarios::upgrading::Form::{self, Login, SetConfig, StartUp, Transaction};
use gateway_fixtures::scenarios::upgrading::{Rollout, Way};
use gateway_fixtures::{Database, GatewayProcess};

/// The keys of `[postgres]` in each gateway of a release.
const SETTINGS: [&str; 2] = ["", "mode = 'transaction'"];

const FORMS: [Form; 4] = [Login, StartUp, SetConfig, Transaction];

/// Starts a program's gateways, and lists each form at each of them.
fn serve(program: &Program, files: &[PathBuf]) -> (Vec<GatewayProcess>, Vec<Way>) {
    let gateways = Vec::from_iter(files.iter().map(|file| program.serve(file)));
    let at = |gateway| FORMS.map(|form| Way { gateway, form });
    let ways = gateways.iter().flat_map(|it| at(it.address)).collect();
    (gateways, ways)
}

/// Alternates between the ways of two releases.
fn alternating(one: &[Way], other: &[Way]) -> Vec<Way> {
    let pairs = one.iter().zip(other);
    pairs.flat_map(|(one, other)| [*one, *other]).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask long upgrades` builds it"]
async fn upgrade_and_downgrade_let_no_stale_write_pass() {
    let rollout = Rollout::new(Database::Postgres, "job").await;
    rollout.bed.sql("create role job login").await;
    let files = [0, 1].map(|index| rollout.config(&format!("{index}.toml"), SETTINGS[index]));
    Program::released().install(&files[0], &rollout.bed.admin_url());
    let (released, old) = serve(&Program::released(), &files);
    let (_current, new) = serve(&Program::current(), &files);
    let mixed = alternating(&old, &new);
    Box::pin(rollout.hand_on(&mixed)).await;

    Box::pin(rollout.install_under_load(Program::current(), &files[0], &mixed, &mixed)).await;
    Program::released().check(&files[0]);
    Program::current().check(&files[0]);
    drop(released);

    // A gateway of the release also starts on the current fence.
    let (_released, old) = serve(&Program::released(), &files);
    let mixed = alternating(&new, &old);
    Box::pin(rollout.hand_on(&mixed)).await;
    Box::pin(rollout.install_under_load(Program::released(), &files[0], &mixed, &mixed)).await;
    Program::released().check(&files[0]);
}
