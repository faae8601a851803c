//! Injects stalls: faults during which a direct client waits, and then succeeds.
//!
//! The clients of the other faults would all be blocked in a stall's first moment. So each stall
//! has clients of its own, which begin at different times and outwait it.
//!
//! - `work`: the clients.
//! - `verdict`: compares their outcomes. Pure.

mod verdict;
mod work;

use std::net::Ipv4Addr;
use std::time::Duration;

use clap::ValueEnum as _;
use lockd_harness::names::Named as _;
use lockd_testbed::mariadb::MYSQL_PROGRAM;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::clients::unreadiness;
use super::judge::Judgement;
use super::plan::{Plan, Stall};
use super::report::Run;
use super::stage::{Gateway, Stage};
use crate::chaos::failover::database::Database;
use crate::chaos::failover::keeper::Order;
use crate::chaos::name_server::Answer;
use crate::chaos::reason;
use crate::connection;
use verdict::{Comparison, Work};
use work::{Route, Site};

/// The shortest stall. It outlasts the default `admission_timeout` of a client that begins early.
pub(super) const LENGTH_MIN: Duration = Duration::from_secs(20);

/// A time in a stall at which a gateway with `failover` has stopped trusting a silent primary.
const EARLY: Duration = Duration::from_secs(3);

/// A time in a stall at which the gateway's probe of a silent primary has timed out.
const LATE: Duration = Duration::from_secs(13);

/// A pause of the server after which a gateway with `failover` must ask the cell.
const PAUSE: Duration = Duration::from_millis(1500);

/// Time for which a stuttering server runs between two pauses.
const STUTTERING_RUN: Duration = Duration::from_millis(500);

/// Interval between two checks whether PostgreSQL's commits wait for the lost standby.
const PROBE_EVERY: Duration = Duration::from_millis(10);

/// Timeout for PostgreSQL to make commits wait for the lost standby.
const IN_EFFECT_WITHIN: Duration = Duration::from_secs(60);

/// Starts a gateway, injects the plan's stalls, and records the results in `run`.
pub(super) async fn execute(stage: &mut Stage, plan: &Plan, run: &mut Run) -> Result<(), String> {
    // Bypass the forwarders, which would accept connections and data in a frozen server's place.
    let server = Answer::Address(Ipv4Addr::LOCALHOST);
    stage.resolver.answer(server, Duration::ZERO);
    let mut gateway = stage.start_gateway(plan).await?;
    for &(stall, length) in &plan.stalls {
        let checked = Box::pin(check(stage, &gateway, stall, length, &mut run.judgement)).await;
        run.stalls.push(stall);
        if let Err(ended) = gateway.process.check() {
            run.judgement.add_violation(ended.to_string());
        }
        checked.map_err(|error| format!("{}: {error}", stall.name()))?;
    }
    Ok(())
}

/// Lets clients work during one stall, and judges their outcomes.
async fn check(
    stage: &mut Stage,
    gateway: &Gateway,
    stall: Stall,
    length: Duration,
    judgement: &mut Judgement,
) -> Result<(), String> {
    let site = Site::new(stage, gateway, length).await?;
    site.wait_until_served().await?;
    let mut pairs = Vec::new();
    for (work, start) in schedule(stall, length) {
        let direct = Box::pin(site.prepare(work, Route::Direct)).await?;
        let through = Box::pin(site.prepare(work, Route::Gateway)).await?;
        pairs.push((work, start, [direct, through]));
    }

    set(stage, stall, true).await?;
    let (begun, mut tasks) = (Instant::now(), JoinSet::new());
    for (work, start, clients) in pairs {
        let [direct, gateway] = clients.map(|client| Box::pin(client.finish(begun)));
        tasks.spawn_local(async move {
            sleep_until(begun + start).await;
            let (direct, gateway) = tokio::join!(direct, gateway);
            Comparison {
                work,
                start,
                direct,
                gateway,
            }
        });
    }
    endure(stage, stall, begun + length).await?;
    if stall == Stall::ServerFrozen && unreadiness(gateway.metrics_port).await.is_none() {
        judgement.add_violation("/readyz did not report the frozen server".to_owned());
    }
    set(stage, stall, false).await?;

    let comparisons = tasks.join_all().await;
    if let Err(error) = site.wait_until_served().await {
        judgement.add_violation(format!("liveness: after {}, {error}", stall.name()));
    }
    site.close().await;
    verdict::judge(stall, length, &comparisons, judgement)
}

/// Returns each client's work, with the time in the stall at which it begins.
fn schedule(stall: Stall, length: Duration) -> Vec<(Work, Duration)> {
    let starts = |work| match (work, stall) {
        // A frozen cell ends no grant, and a stuttering server may delay an admitted login.
        (Work::EndedJob, Stall::CellFrozen | Stall::ServerStuttering) => vec![],
        (Work::EndedJob | Work::Import | Work::Batch, _) => vec![EARLY],
        _ => vec![Duration::ZERO, EARLY, LATE, length],
    };
    let timed = |&work: &Work| starts(work).into_iter().map(move |start| (work, start));
    Work::value_variants().iter().flat_map(timed).collect()
}

/// Begins or ends a stall.
async fn set(stage: &mut Stage, stall: Stall, is_on: bool) -> Result<(), String> {
    match stall {
        Stall::ServerFrozen if is_on => stage.keeper.order(Order::FreezePrimary).await?,
        Stall::ServerFrozen => stage.keeper.order(Order::Thaw).await?,
        Stall::ServerStuttering => {}
        Stall::CellFrozen => {
            for node in Vec::from_iter(stage.cell.running().map(|(node, _)| node)) {
                let node = stage.cell.process(node).ok_or("a node has exited")?;
                let signalled = if is_on { node.pause() } else { node.resume() };
                signalled.map_err(reason)?;
            }
        }
        Stall::BackupLock | Stall::TableLocked | Stall::StandbyLost => {
            let [begin, end] = statements(stage.database, stall);
            for statement in if is_on { begin } else { end }.split("; ") {
                stage.admin.try_run(statement).await?;
            }
        }
    }
    if is_on && (stage.database, stall) == (Database::Postgres, Stall::StandbyLost) {
        wait_until_commits_block(stage).await?;
    }
    Ok(())
}

/// Commits until a commit waits for the standby. `pg_reload_conf` returns before PostgreSQL applies
/// the new setting, so the first commits after it can still succeed.
async fn wait_until_commits_block(stage: &mut Stage) -> Result<(), String> {
    let commit = "select pg_logical_emit_message(true, 'loadtest', 'probe')";
    let waiters = "select pid from pg_stat_activity where wait_event = 'SyncRep'";
    let url = stage.database.administrator(stage.keeper.ports.primary);
    let mut probe = connection::open(&url).await?;
    let committing = async {
        loop {
            probe.try_run(commit).await?;
            sleep(PROBE_EVERY).await;
        }
    };
    let watching = async {
        while stage.admin.try_run(waiters).await?.is_empty() {
            sleep(PROBE_EVERY).await;
        }
        Ok(())
    };
    tokio::select! {
        failed = committing => failed,
        blocked = watching => blocked,
        () = sleep(IN_EFFECT_WITHIN) => {
            Err("PostgreSQL's commits do not wait for the standby; see servers.log".to_owned())
        }
    }
}

/// Returns the administrator's statements that begin and end a stall.
fn statements(database: Database, stall: Stall) -> [&'static str; 2] {
    let is_mysql = std::env::var_os(MYSQL_PROGRAM).is_some();
    match (database, stall) {
        (_, Stall::BackupLock) => ["flush tables with read lock", "unlock tables"],
        (Database::Mariadb, Stall::TableLocked) => ["lock tables imports read", "unlock tables"],
        (_, Stall::TableLocked) => ["begin; lock table imports in share mode", "commit"],
        // The pair's replica is asynchronous, and so acknowledges nothing.
        (Database::Mariadb, _) if is_mysql => [
            "set global rpl_semi_sync_source_timeout = 86400000; \
             set global rpl_semi_sync_source_enabled = on",
            "set global rpl_semi_sync_source_enabled = off",
        ],
        (Database::Mariadb, _) => [
            "set global rpl_semi_sync_master_timeout = 86400000; \
             set global rpl_semi_sync_master_enabled = on",
            "set global rpl_semi_sync_master_enabled = off",
        ],
        _ => [
            "alter system set synchronous_standby_names = lost; select pg_reload_conf()",
            "alter system reset synchronous_standby_names; select pg_reload_conf()",
        ],
    }
}

/// Waits for a stall's end, and pauses the server meanwhile if the stall includes that.
async fn endure(stage: &mut Stage, stall: Stall, end: Instant) -> Result<(), String> {
    if stall == Stall::CellFrozen {
        pause_server(stage).await?;
    }
    while stall == Stall::ServerStuttering && Instant::now() + PAUSE < end {
        pause_server(stage).await?;
        sleep(STUTTERING_RUN).await;
    }
    sleep_until(end).await;
    Ok(())
}

async fn pause_server(stage: &mut Stage) -> Result<(), String> {
    stage.keeper.order(Order::FreezePrimary).await?;
    sleep(PAUSE).await;
    stage.keeper.order(Order::Thaw).await
}
