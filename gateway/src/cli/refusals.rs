//! `gateway refusals`: lists refusals by client and resource, including those that the fence only
//! noted under `policy = "observe"`, and the latest holders that were fenced out.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime};

use gateway_core::config::{Config, Policy};
use gateway_core::limits::FENCES_LISTED_MAX;
use gateway_core::telemetry::{FencedOut, Listed};
use gateway_postgres::Postgres;
use serde_json::json;

use super::fences::{ask, at_primary, clients, own_connections};
use super::{Failure, UNREACHABLE, output};
use crate::kinds::KINDS;

/// Prints refusals, the most frequent first.
pub(super) fn run(file: &Path, as_json: bool) -> Result<(), Failure> {
    let mut config = Config::load(file, KINDS)?;
    if config.policy == Policy::Observe {
        config = at_primary(config)?;
    }
    let mut refusals = Vec::new();
    let mut noted_elsewhere = false;
    if let (Policy::Observe, Some(server)) = (config.policy, config.upstream.get()) {
        noted_elsewhere = true;
        let admin = own_connections::<Postgres>(&config, server)?;
        let most = i32::try_from(FENCES_LISTED_MAX).unwrap_or(i32::MAX);
        refusals.extend(ask(admin.refusals(most))?);
    }
    // Add the refusals that the gateway itself has made or observed. Most of them concern tickets.
    let report = clients(&config)?;
    let lack = report.is_none().then(|| not_known(file, &config));
    let (report, lack) = match lack {
        Some(lack) if !noted_elsewhere => return Err(lack),
        lack => (report.unwrap_or_default(), lack),
    };
    let own = report.refusals.into_iter();
    refusals.extend(own.map(|listed| (listed, String::new())));
    refusals.sort_by_key(|(listed, _)| std::cmp::Reverse(listed.count));
    output::print_with(|out| {
        if as_json {
            return print_json(out, config.policy, &refusals, &report.fenced_out);
        }
        let (observed, refused): (Vec<_>, Vec<_>) =
            refusals.iter().partition(|(it, _)| it.cause.observed);
        if config.policy == Policy::Observe {
            let title = "The guard rules only observe. They would have refused:";
            print_text(out, title, &observed)?;
        }
        match config.policy {
            Policy::Require => print_text(out, "Refused:", &refused)?,
            Policy::Observe if refused.is_empty() => {}
            Policy::Observe => print_text(out, "\nRefused:", &refused)?,
        }
        print_fenced_out(out, &report.fenced_out)
    })?;
    // The database records only writes to tables, so its list alone would hide logins and tickets.
    lack.map_or(Ok(()), |lack| {
        let message = format!("this list lacks logins and tickets: {}", lack.message);
        Err(Failure { message, ..lack })
    })
}

/// Builds the error for when the list of refusals cannot be obtained. Printing an empty list would
/// imply that there were no refusals.
fn not_known(file: &Path, config: &Config) -> Failure {
    let remedy = match config.metrics {
        Some(_) => {
            "only the running gateway has the list of refusals, and it does not answer; check that \
             it is running"
        }
        None => {
            "only the running gateway has the list of refusals: set `metrics`, the address at \
             which this command asks it"
        }
    };
    Failure {
        code: UNREACHABLE,
        message: format!("{}: {remedy}", file.display()),
    }
}

fn print_json(
    out: &mut impl Write,
    policy: Policy,
    refusals: &[(Listed, String)],
    fenced_out: &[FencedOut],
) -> std::io::Result<()> {
    let in_json = |(listed, client): &(Listed, String)| {
        let mut object = json!(listed);
        if !client.is_empty() {
            object["client"] = json!(client);
        }
        object
    };
    let refusals: Vec<_> = refusals.iter().map(in_json).collect();
    let enforced = policy == Policy::Require;
    let all = json!({
        "schema": 1,
        "enforced": enforced,
        "refusals": refusals,
        "fenced_out": fenced_out,
    });
    writeln!(out, "{all}")
}

fn print_text(
    out: &mut impl Write,
    title: &str,
    refusals: &[&(Listed, String)],
) -> std::io::Result<()> {
    writeln!(out, "{title}")?;
    writeln!(out, "{:>9}  {:<20}  CODE   WHO, WHAT", "COUNT", "LAST")?;
    for (
        Listed {
            cause, count, last, ..
        },
        client,
    ) in refusals
    {
        let last = timestamp(*last);
        let from = match client.as_str() {
            "" => String::new(),
            client => format!(" from {client}"),
        };
        let what = match cause.resource.as_str() {
            "" => "a login or ticket".to_owned(),
            resource => output::escaped(resource),
        };
        let lock = match cause.lock.as_str() {
            "" => String::new(),
            lock => format!(", lock {}", output::escaped(lock)),
        };
        writeln!(
            out,
            "{count:>9}  {last:<20}  {}  {}{from}: {what}{lock}",
            cause.code,
            super::fences::who(&cause.user, &cause.application),
        )?;
    }
    Ok(())
}

fn print_fenced_out(out: &mut impl Write, holders: &[FencedOut]) -> std::io::Result<()> {
    if !holders.is_empty() {
        writeln!(out, "\nFenced out, newest first:")?;
    }
    for holder in holders {
        let token = holder.token.as_deref().unwrap_or("unknown");
        let newer = match &holder.newer_token {
            Some(newer) => format!("overtaken by {newer}"),
            None => "no longer granted".to_owned(),
        };
        let (time, lock) = (timestamp(holder.time), output::escaped(&holder.lock));
        writeln!(out, "{time}  lock {lock}, token {token}, {newer}")?;
        let place = match (&holder.client, holder.connection) {
            (Some(client), _) => format!(" at {client}"),
            (None, Some(id)) if holder.newer_token.is_none() => {
                format!(" in database session {id}")
            }
            (None, Some(id)) => format!(" in database session {id} (its gateway has the address)"),
            (None, None) => String::new(),
        };
        let who = super::fences::who(&holder.user, &holder.application);
        writeln!(out, "{:22}{who}{place}: {}", "", holder.outcome.in_words())?;
    }
    Ok(())
}

fn timestamp(seconds_since_1970: u64) -> humantime::Rfc3339Timestamp {
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds_since_1970);
    humantime::format_rfc3339_seconds(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_takes_one_line_whatever_its_names_contain() {
        let line = |resource: &str| {
            let listed = json!({
                "code": "FN001", "resource": resource, "lock": "l\n", "user": "u\n",
                "application": "\u{1b}[31m", "count": 1, "last": 0,
            });
            let listed = (serde_json::from_value(listed).unwrap(), String::new());
            let mut text = Vec::new();
            print_text(&mut text, "", &[&listed]).unwrap();
            String::from_utf8(text)
                .unwrap()
                .lines()
                .nth(2)
                .unwrap()
                .to_owned()
        };
        assert!(line("r\n").ends_with(r"FN001  u\n (\u{1b}[31m): r\n, lock l\n"));
        assert!(line("").contains(": a login or ticket, lock"));
    }
}
