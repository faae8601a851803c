//! Fetches the jobs' metrics from the leader's loop, one page in each turn, and names them.
//!
//! A scrape has all jobs or none, because the alerts take a missing job for a forgotten one. The
//! label with a job's name is `lock`, because Prometheus uses `job` for its targets.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockd_core::node::metrics::{JobMetrics, JobPage};
use lockd_protocol::LockName;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use crate::limits::{JOB_METRICS_PAUSE, JOB_METRICS_TIME_MAX};

/// Carries requests for pages to the node's loop.
#[derive(Debug)]
pub(super) struct JobReader {
    request: Mutex<Option<Request>>,
    wake: Arc<Notify>,
    /// Admits one scrape at a time, which limits the loop's work however many arrive.
    reading: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Request {
    after: Option<LockName>,
    reply: oneshot::Sender<Option<JobPage>>,
}

impl JobReader {
    pub(super) fn new(wake: Arc<Notify>) -> JobReader {
        JobReader {
            request: Mutex::default(),
            wake,
            reading: tokio::sync::Mutex::default(),
        }
    }

    /// Answers a pending request. The node's loop calls this on every iteration.
    pub(super) fn turned(&self, page: impl FnOnce(Option<&LockName>) -> Option<JobPage>) {
        let request = self.request().take();
        if let Some(Request { after, reply }) = request {
            // The scrape may have been abandoned.
            let _ = reply.send(page(after.as_ref()));
        }
    }

    /// Returns all jobs, or `None` if the node does not lead throughout or is too slow.
    pub(super) async fn read(&self) -> Option<Vec<JobMetrics>> {
        timeout(JOB_METRICS_TIME_MAX, self.pages()).await.ok()?
    }

    async fn pages(&self) -> Option<Vec<JobMetrics>> {
        let _reading = self.reading.lock().await;
        let mut all: Vec<JobMetrics> = Vec::new();
        loop {
            sleep(JOB_METRICS_PAUSE).await;
            let (reply, page) = oneshot::channel();
            let after = all.last().map(|job| job.name.clone());
            *self.request() = Some(Request { after, reply });
            self.wake.notify_one();
            let page = page.await.ok()??;
            all.extend(page.jobs);
            if !page.more {
                return Some(all);
            }
        }
    }

    fn request(&self) -> MutexGuard<'_, Option<Request>> {
        self.request.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The metrics that name locks. They are encoded directly, without a registered gauge for each.
#[derive(Debug)]
pub(super) struct ByLock {
    pub(super) jobs: Vec<JobMetrics>,
    pub(super) expired: Vec<LockName>,
}

impl ByLock {
    /// Returns a time of each job that has it, converted from milliseconds to seconds.
    fn seconds(
        &self,
        millis: fn(&JobMetrics) -> Option<u64>,
    ) -> impl Iterator<Item = ([(&str, &str); 1], u64)> {
        let jobs = self.jobs.iter();
        jobs.filter_map(move |job| Some(([("lock", job.name.as_str())], millis(job)? / 1000)))
    }
}

impl Collector for ByLock {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Unix time at which a job's latest run started";
        let starts = self.seconds(|job| Some(job.start?.0));
        gauges(&mut out, "job_start_timestamp_seconds", help, starts)?;
        let help = "Unix time at which a job's latest successful run ended";
        let successes = self.seconds(|job| Some(job.success?.0));
        gauges(&mut out, "job_success_timestamp_seconds", help, successes)?;
        let help = "Time after the start of a run by which the next one should start";
        let limits = self.seconds(|job| Some(job.overdue_after.0));
        gauges(&mut out, "job_overdue_after_seconds", help, limits)?;
        let help = "Jobs whose latest ended run had a fault";
        let troubles = self.jobs.iter().filter_map(|job| {
            let labels = [("lock", job.name.as_str()), ("reason", job.trouble?)];
            Some((labels, 1))
        });
        gauges(&mut out, "job_trouble", help, troubles)?;
        let help = "Attempts that a job's latest tick has had, if more than one";
        let repeated = self.jobs.iter().filter(|job| job.attempt > 1);
        let attempts = repeated.map(|job| ([("lock", job.name.as_str())], job.attempt as u64));
        gauges(&mut out, "job_attempts", help, attempts)?;
        let help = "Unix time of the start that followed a job's latest run with this fault";
        let bad_runs = self.jobs.iter().flat_map(|job| {
            job.bad_runs.iter().map(|bad| {
                let tick = match bad.is_of_latest_tick {
                    true => "latest",
                    false => "past",
                };
                let labels = [
                    ("lock", job.name.as_str()),
                    ("reason", bad.fault),
                    ("host", bad.run.host.as_str()),
                    ("tick", tick),
                ];
                (labels, bad.run.at.0 / 1000)
            })
        });
        gauges(&mut out, "job_bad_run_timestamp_seconds", help, bad_runs)?;
        let help = "Unix time at which a job's run in progress outlasts its interval and a margin";
        let running = self.jobs.iter().filter_map(|job| {
            let run = job.overlong.as_ref()?;
            let labels = [("lock", job.name.as_str()), ("host", run.host.as_str())];
            Some((labels, run.at.0 / 1000))
        });
        gauges(&mut out, "job_overlong_timestamp_seconds", help, running)?;
        let help = "Locks that have just expired, unless their holder was a recorded run";
        let expired = self.expired.iter().map(|it| ([("lock", it.as_str())], 1));
        gauges(&mut out, "recently_expired", help, expired)
    }
}

fn gauges<'a, const N: usize>(
    out: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    series: impl Iterator<Item = ([(&'a str, &'a str); N], u64)>,
) -> fmt::Result {
    let mut family = out.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in series {
        family.encode_family(&labels)?.encode_gauge(&value)?;
    }
    Ok(())
}
