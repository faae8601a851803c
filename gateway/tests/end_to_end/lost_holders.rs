//! A gateway ends the long work of a holder whose grant is over, and nobody else's.

use std::time::Instant;

use gateway_core::limits::{HOLDERS_PAUSE, LASTING_WORK_TIME, LOST_WORK_TIME};
use gateway_core::telemetry::Consequence;
use gateway_fixtures::presenting::present_in_query;
use gateway_fixtures::{Connection, Database, Fixture, LiveCell, Watched, tests};
use lockd_client::LockGuard;
use rustix::process::Signal;
use tokio::time::sleep;

const WRITE: &str = "update orders set n = n + 1 where id = 1";
const READ: &str = "select count(*) from stock";

tests!(Postgres, Mysql as in_mysql: only_the_long_work_of_lost_holders_is_ended);

/// A gateway that reaches a real lock service.
struct Site {
    fixture: Fixture,
    cell: LiveCell,
    gateway: Watched,
}

impl Site {
    async fn lock(&self, name: &str) -> LockGuard {
        let lock = self.fixture.lock(&format!("orders/{name}"));
        self.cell.acquire(&lock).await
    }

    /// Opens a transaction under a lock, and runs a statement in it.
    async fn begin(&self, at: &Watched, guard: &LockGuard, sql: &str) -> Connection {
        let mut app = self.fixture.app(at.address).await;
        let present = present_in_query(self.fixture.kind, &guard.tickets());
        app.run_all(&["begin", &present, sql]).await;
        app
    }

    /// Logs in with a start-up ticket.
    async fn log_in(&self, guard: &LockGuard) -> Connection {
        let url = self.fixture.url("app", self.gateway.address);
        let login = Connection::open_under(&url, &guard.tickets()).await;
        login.unwrap()
    }
}

async fn only_the_long_work_of_lost_holders_is_ended(kind: Database) {
    let (fixture, cell) = (Fixture::new(kind).await, LiveCell::start().await);
    let frozen = Watched::start(cell.behind(fixture.settings())).await;
    let gateway = Watched::start(cell.behind(fixture.settings())).await;
    let site = Site {
        fixture,
        cell,
        gateway,
    };
    let (fixture, gateway) = (&site.fixture, &site.gateway);
    let (job, slow) = (site.lock("job é").await, site.lock("slow").await);
    let (idle, pooled) = (site.lock("idle").await, site.lock("pooled").await);
    let (valid, unseen) = (site.lock("valid").await, site.lock("unseen").await);

    let mut of_job = site.begin(&frozen, &job, WRITE).await;
    frozen.signal(Signal::STOP);
    let (mut of_slow, mut of_idle) = (site.log_in(&slow).await, site.log_in(&idle).await);
    let mut of_pooled = site.begin(gateway, &pooled, READ).await;
    let mut of_valid = site.begin(gateway, &valid, READ).await;
    // Like another cell's grant, this one is never confirmed.
    let present_unseen = present_in_query(kind, &unseen.tickets());
    let mut of_unseen = site.begin(gateway, &unseen, "commit").await;
    unseen.release().await.unwrap();
    of_unseen.run_all(&["begin", &present_unseen, READ]).await;
    let locks = [&job, &slow].map(|it| it.name().to_string());
    let (job_ticket, present_pooled) = (job.tickets(), present_in_query(kind, &pooled.tickets()));

    let lose = async {
        sleep(LASTING_WORK_TIME * 2 + HOLDERS_PAUSE * 3).await;
        // The connection's next borrower has no lock, and the pool goes on with short transactions.
        of_pooled.run_all(&["commit", "begin", READ]).await;
        let lost_at = Instant::now();
        for guard in [job, slow, idle, pooled] {
            guard.release().await.unwrap();
        }
        let mut brief = fixture.app(gateway.address).await;
        while gateway.records().await.len() < locks.len() {
            brief.run_all(&["begin", &present_pooled, READ]).await;
            sleep(HOLDERS_PAUSE).await;
            brief.run("commit").await;
            assert!(lost_at.elapsed() < gateway_fixtures::PATIENCE);
        }
        assert!(lost_at.elapsed() >= LOST_WORK_TIME);
    };
    let long = kind.choose("select pg_sleep(100)", "select sleep(100)");
    let (slept, ()) = tokio::join!(of_slow.try_run(long), Box::pin(lose));
    assert!(slept.is_err(), "{slept:?}");
    let row_lock = "select n from orders where id = 1 for update";
    assert_eq!(fixture.admin().await.number(row_lock).await, 0);

    let listed = gateway.command(&["refusals"]);
    for lock in &locks {
        let record = gateway.record(lock, |_| true).await;
        let expected = (Consequence::Ended, "app", None);
        assert_eq!(
            (record.outcome, &*record.user, record.newer_token),
            expected
        );
        assert!(listed.contains(lock), "{listed}");
    }
    sleep(HOLDERS_PAUSE * 2).await;
    of_idle.run(READ).await;
    for spared in [&mut of_pooled, &mut of_valid, &mut of_unseen] {
        spared.run_all(&[READ, "commit"]).await;
    }
    frozen.signal(Signal::CONT);
    of_job.refusal("commit").await;
    // No mark has changed, so the lost ticket passes until a successor presents its own.
    let (mut again, present) = (
        fixture.app(gateway.address).await,
        present_in_query(kind, &job_ticket),
    );
    again.run_all(&["begin", &present, WRITE, "commit"]).await;
    assert_eq!(gateway.records().await.len(), locks.len());
}
