//! The last answer of a held PostgreSQL session agrees with the effect of its statements.

use gateway_fixtures::raw::{Raw, query};
use gateway_fixtures::{Bed, LiveCell, in_time, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::{Job, LAPSE, insert};

/// A holder that sends exactly the given messages.
struct Holder<'a> {
    job: Job<'a>,
    raw: Raw,
}

impl<'a> Holder<'a> {
    /// Opens a transaction that has inserted `row`. The server has not answered `forwarded` when it
    /// falls silent.
    async fn stalled(bed: &'a Bed, cell: &LiveCell, row: u32, forwarded: Option<&str>) -> Self {
        let (job, mut other) = Job::start(bed, cell, row, "").await;
        other.run("rollback").await;
        let mut raw = bed.raw(job.gateway.address).await;
        let present = bed.kind.present(&job.guard.as_ref().unwrap().tickets());
        let opening = format!("begin; {present}; {}", insert(row));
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

    /// Sends a statement, and waits until the gateway reports that it holds the session.
    async fn send_held(&mut self, sql: &str) {
        self.raw.send(&query(sql)).await;
        self.job
            .gateway
            .until_logged(&["a holder's session waits"])
            .await;
    }

    /// Sends a cancel request, whose connection the gateway closes after it has forwarded that.
    async fn cancel(&self) -> TcpStream {
        let mut stream = TcpStream::connect(self.job.gateway.address).await.unwrap();
        stream.write_all(&self.raw.cancel_request()).await.unwrap();
        stream
    }

    async fn expect_end(&mut self, error: &str) {
        let said = self.raw.until(1).await;
        assert!(
            said.len() == 2 && said[0].starts_with(error) && said[1] == "closed",
            "{said:?}"
        );
    }
}

async fn a_forwarded_commit_is_not_reported_as_refused(bed: &Bed, cell: &LiveCell) {
    let mut holder = Holder::stalled(bed, cell, 20, Some("commit")).await;
    holder.send_held(&insert(21)).await;
    holder.job.guard.take().unwrap().release().await.unwrap();
    holder.job.network.line.heal();
    holder.expect_end("error 08006").await;
    holder.job.network.line.hold_requests(None);
    assert!(holder.job.has_committed().await);
}

async fn a_cancelled_commit_never_runs(bed: &Bed, cell: &LiveCell) {
    let mut holder = Holder::stalled(bed, cell, 22, None).await;
    holder.send_held("commit").await;
    let _request = holder.cancel().await;
    holder.expect_end("error 57014").await;
    assert!(!holder.job.has_committed().await);
}

async fn a_cancel_also_stops_the_forwarded_statement(bed: &Bed, cell: &LiveCell) {
    let mut holder = Holder::stalled(bed, cell, 23, Some("select pg_sleep(600)")).await;
    let line = holder.job.network.line.clone();
    // The statement begins, while the server stays too slow for a term.
    line.set_delay(LAPSE);
    line.heal();
    line.hold_requests(None);
    let (admin, pid) = (bed.admin().await, holder.raw.pid);
    let sql = "select from pg_stat_activity where pid = $1 and wait_event = 'PgSleep'";
    until(async || !admin.query(sql, &[&pid]).await.unwrap().is_empty()).await;
    holder.send_held("commit").await;
    let _request = holder.cancel().await;
    holder.expect_end("error 08006").await;
    assert!(!holder.job.has_committed().await);
}

async fn a_cancel_after_the_hold_spares_the_session(bed: &Bed, cell: &LiveCell) {
    let mut holder = Holder::stalled(bed, cell, 24, None).await;
    holder.send_held("select 1").await;
    holder.job.network.line.heal();
    assert_eq!(holder.raw.outcome(b"", 1).await, ["done SELECT 1"]);
    in_time(holder.cancel().await.read_to_end(&mut Vec::new()))
        .await
        .unwrap();
    assert_eq!(
        holder.raw.outcome(&query("commit"), 1).await,
        ["done COMMIT"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_sessions_last_answer_is_true() {
    let (bed, cell) = (Bed::new().await, LiveCell::start().await);
    tokio::join!(
        Box::pin(a_forwarded_commit_is_not_reported_as_refused(&bed, &cell)),
        Box::pin(a_cancelled_commit_never_runs(&bed, &cell)),
        Box::pin(a_cancel_also_stops_the_forwarded_statement(&bed, &cell)),
        Box::pin(a_cancel_after_the_hold_spares_the_session(&bed, &cell)),
    );
}
