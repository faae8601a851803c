//! The last answer of a held PostgreSQL session agrees with the effect of its statements.

use tokio::time::sleep;

use super::{Job, LAPSE, Site, insert};
use crate::common::raw::{Raw, query};
use crate::common::{Bed, until};

/// A holder that sends exactly the given messages.
struct Holder {
    job: Job,
    raw: Raw,
}

impl Holder {
    /// Opens a transaction that has inserted `row`. The server has not answered `forwarded` when it
    /// falls silent.
    async fn stalled(bed: &Bed, site: &Site, row: u32, forwarded: Option<&str>) -> Holder {
        let (job, mut other) = site.job(row, "").await;
        other.run("rollback").await.unwrap();
        let mut raw = bed.raw(job.gateway.address).await;
        let ticket = job.guard.as_ref().unwrap().ticket().unwrap();
        let opening = format!("begin; {} = '{ticket}'; {}", site.present, insert(row));
        assert_eq!(raw.ask(&opening).await.last().unwrap(), "ready T");
        if let Some(sql) = forwarded {
            job.network.line.hold_requests(Some("forwarded"));
            raw.send(&query(&format!("{sql} -- forwarded"))).await;
            until(async || job.network.line.held_requests() > 0).await;
        }
        job.network.line.cut();
        sleep(LAPSE).await;
        Holder { job, raw }
    }

    /// Sends a statement, and waits until the gateway holds it.
    async fn send_held(&mut self, sql: &str) {
        self.raw.send(&query(sql)).await;
        sleep(LAPSE).await;
    }

    async fn expect_end(&mut self, error: &str) {
        let said = self.raw.until(1).await;
        assert!(
            said.len() == 2 && said[0].starts_with(error) && said[1] == "closed",
            "{said:?}"
        );
    }
}

async fn a_forwarded_commit_is_not_reported_as_refused(bed: &Bed, site: &Site) {
    let mut holder = Holder::stalled(bed, site, 20, Some("commit")).await;
    holder.send_held(&insert(21)).await;
    holder.job.guard.take().unwrap().release().await.unwrap();
    holder.job.network.line.heal();
    holder.expect_end("error 08006").await;
    holder.job.network.line.hold_requests(None);
    assert!(site.has_committed(&holder.job).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_sessions_last_answer_is_true() {
    let bed = Bed::new().await;
    let site = Site::postgres(&bed);
    Box::pin(a_forwarded_commit_is_not_reported_as_refused(&bed, &site)).await;
}
