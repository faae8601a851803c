//! Gateways of 0.10.0 and current ones in front of one database: install with the release, upgrade
//! under load, and downgrade again.

use std::path::PathBuf;

use crate::common::released::Program;
use crate::common::{Database, GatewayProcess};
use crate::scenarios::upgrading::Form::{Login, Session, SetConfig, StartUp, Transaction};
use crate::scenarios::upgrading::{Form, Rollout, Way};

/// The keys of `[postgres]` in each gateway of a release.
const SETTINGS: [&str; 3] = ["", "fence_connections = true", "mode = 'transaction'"];

const CURRENT_FORMS: &[Form] = &[Login, StartUp, SetConfig, Transaction];
const RELEASED_FORMS: &[Form] = &[Login, StartUp, SetConfig, Transaction, Session];

/// Starts a program's gateways, and lists each form at each of them.
fn serve(program: &Program, files: &[PathBuf], forms: &[Form]) -> (Vec<GatewayProcess>, Vec<Way>) {
    let gateways = Vec::from_iter(files.iter().map(|file| program.serve(file)));
    let at = |gateway| {
        forms.iter().map(move |&form| Way {
            gateway,
            form,
            binds: false,
        })
    };
    let ways = gateways.iter().flat_map(|it| at(it.address)).collect();
    (gateways, ways)
}

/// Alternates between the ways of two releases, until each way has had its turn.
fn alternating<'a>(one: &'a [Way], other: &'a [Way]) -> impl Iterator<Item = &'a Way> {
    let pairs = one.iter().cycle().zip(other.iter().cycle());
    pairs
        .take(one.len().max(other.len()))
        .flat_map(<[_; 2]>::from)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask test --long` builds it"]
async fn upgrade_and_downgrade_let_no_stale_write_pass() {
    let rollout = Rollout::new(Database::Postgres, "job").await;
    rollout.bed.sql("create role job login").await;
    let files = [0, 1, 2].map(|index| rollout.config(&format!("{index}.toml"), SETTINGS[index]));
    Program::released().install(&files[0], &rollout.bed.admin_url());
    let (released, old) = serve(&Program::released(), &files, RELEASED_FORMS);

    Box::pin(rollout.install_under_load(Program::current(), &files[0], &old, &old)).await;
    Program::released().check(&files[0]);
    let (_current, new) = serve(&Program::current(), &files, CURRENT_FORMS);
    Box::pin(rollout.hand_on(alternating(&old, &new))).await;
    drop(released);
    Program::current().check(&files[0]);

    // A gateway of the release also starts on the current fence.
    let (_released, old) = serve(&Program::released(), &files, RELEASED_FORMS);
    Box::pin(rollout.install_under_load(Program::released(), &files[0], &new, &new)).await;
    Program::released().check(&files[0]);
    Box::pin(rollout.hand_on(alternating(&new, &old))).await;
}
