//! The tables of `lockd runs`, each with an explanation of its terms.

use humantime::format_rfc3339_seconds;
use lockd_protocol::Millis;
use lockd_protocol::client::runs::{Job, Run, Timestamp};

use super::health::{self, Health, Spacing};
use crate::cli::ls::text;
use crate::cli::output::Table;
use crate::cli::reading::span_to_text;

/// Renders one row for each job. `total` also counts the healthy jobs that are left out.
pub(super) fn overview(jobs: &[Health], total: usize) -> String {
    let mut table = Table::new([
        "JOB",
        "STATE",
        "EVERY",
        "STARTED",
        "TOOK",
        "HOST",
        "LOGIN",
        "LAST SUCCESS",
        "OVERDUE",
    ]);
    for one in jobs {
        let latest = one.job.runs.first();
        let started = |run: &Run| ago(run.start, one.now);
        let success = one.job.last_success.as_ref().map(started);
        table.row([
            one.job.name.to_string(),
            one.state(),
            span_to_text(one.job.schedule.every),
            text(latest.map(started)),
            text(latest.map(|run| took(run, one.now))),
            text(latest.map(|run| &run.host)),
            text(latest.map(health::login)),
            success.unwrap_or_else(|| "never".to_owned()),
            text(one.overdue_at().map(|at| ago(at, one.now))),
        ]);
    }
    let troubled = jobs.iter().filter(|it| it.is_in_trouble()).count();
    format!(
        "{}\nJobs in trouble: {troubled} of {total}. `lockd runs NAME` shows a job's history.\n{}",
        table.render(),
        legend(health::legend(jobs))
    )
}

/// Renders a job's state, and one row for each of its runs.
pub(super) fn history(one: &Health) -> String {
    let Health { job, now, .. } = one;
    let mut table = Table::new([
        "TICK (UTC)",
        "STARTED",
        "TOOK",
        "RESULT",
        "LOGIN",
        "HOST",
        "IDENTITY",
        "TOKEN",
        "NOTE",
    ]);
    for (run, spacing) in job.runs.iter().zip(one.spacings()) {
        table.row([
            minute(run.tick),
            ago(run.start, *now),
            took(run, *now),
            health::outcome(run),
            health::login(run).to_owned(),
            run.host.clone(),
            run.identity.clone(),
            run.token.to_string(),
            note(job, run, spacing),
        ]);
    }
    let success = match &job.last_success {
        Some(run) => format!("{} UTC on {}", minute(run.start), run.host),
        None => "never".to_owned(),
    };
    format!(
        "{}: {}\nevery {}, overdue after {} UTC; last success: {success}\n{}\n{}",
        job.name,
        one.state(),
        span_to_text(job.schedule.every),
        text(one.overdue_at().map(minute)),
        legend(health::legend_of_runs(std::slice::from_ref(one))),
        table.render(),
    )
}

/// Describes a run's place among its tick's attempts, and among the other ticks.
fn note(job: &Job, run: &Run, spacing: Option<Spacing>) -> String {
    let attempt = job.attempt(run);
    let notes = [
        (attempt > 1).then(|| format!("attempt {attempt}")),
        (job.is_finished_later(run)).then(|| "finished by a later attempt".to_owned()),
        spacing.map(|spacing| match spacing {
            Spacing::Gap(gap) => format!("no run for {} before it", span_to_text(gap)),
            Spacing::Close => "close to the previous run".to_owned(),
        }),
    ];
    Vec::from_iter(notes.into_iter().flatten()).join("; ")
}

fn legend(terms: Vec<(&str, &str)>) -> String {
    let line = |(term, meaning)| format!("  {term:<9}  {meaning}\n");
    let lines: Vec<String> = terms.into_iter().map(line).collect();
    lines.concat()
}

fn took(run: &Run, now: Timestamp) -> String {
    text(health::duration(run, now).map(span_to_text))
}

/// Formats a time relative to `now`.
fn ago(time: Timestamp, now: Timestamp) -> String {
    let whole = Millis(now.0.abs_diff(time.0) / 1000 * 1000);
    match time > now && whole.0 > 0 {
        true => format!("in {}", span_to_text(whole)),
        false => format!("{} ago", span_to_text(whole)),
    }
}

fn minute(time: Timestamp) -> String {
    let full = format_rfc3339_seconds(time.into()).to_string();
    format!("{:.16}", full.replace('T', " "))
}
