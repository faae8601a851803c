//! The JSON of `lockd runs`, which the console's page reads too.

use humantime::format_rfc3339_seconds;
use lockd_protocol::client::runs::{Run, RunResult, Timestamp};
use serde_json::{Value, json};

use super::health::{self, Health, Spacing};

pub(in crate::cli) fn job(health: &Health) -> Value {
    let Health { job, now, troubles } = health;
    let runs = job.runs.iter().zip(health.spacings()).map(|(it, spacing)| {
        let mut run = run(it, *now);
        run["attempt"] = json!(job.attempt(it));
        run["finished_later"] = json!(job.is_finished_later(it));
        run["close"] = json!(spacing == Some(Spacing::Close));
        run["gap_before_ms"] = match spacing {
            Some(Spacing::Gap(gap)) => json!(gap.0),
            _ => Value::Null,
        };
        run
    });
    json!({
        "job": job.name.as_str(),
        "state": health.state(),
        "troubles": troubles,
        "every_ms": job.schedule.every.0,
        "overdue_after_ms": job.schedule.overdue_after.0,
        "overdue_at": health.overdue_at().map(time),
        "runs": Value::from_iter(runs),
        "last_success": job.last_success.as_ref().map(|it| run(it, *now)),
    })
}

fn run(run: &Run, now: Timestamp) -> Value {
    let (exit_code, signal) = match run.result {
        RunResult::Succeeded => (Some(0), None),
        RunResult::Failed(code) => (Some(code), None),
        RunResult::Signalled(signal) => (None, Some(signal)),
        RunResult::Running | RunResult::TimedOut | RunResult::Lost => (None, None),
    };
    json!({
        "tick": time(run.tick),
        "host": run.host,
        "identity": run.identity,
        "token": run.token.to_string(),
        "start": time(run.start),
        "end": run.end.map(time),
        "duration_ms": health::duration(run, now).map(|it| it.0),
        "result": run.result.name(),
        "exit_code": exit_code,
        "signal": signal,
        "login": health::login(run),
    })
}

fn time(at: Timestamp) -> String {
    format_rfc3339_seconds(at.into()).to_string()
}
