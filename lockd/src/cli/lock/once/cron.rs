//! The calendar of `--cron`: a crontab's expression in a time zone.
//!
//! croner matches wall-clock times, and this module resolves clock changes as cron does. If the
//! minute or the hour begins with `*`, a repeated time counts twice and a skipped one not at all.
//! Otherwise a repeated time counts once, and a skipped one moves to the moment of the change.

#[cfg(test)]
mod tests;
#[cfg(test)]
mod year;

use std::str::FromStr;

use croner::parser::CronParser;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use lockd_client::core::once::Calendar;
use lockd_client::protocol::client::runs::Timestamp;

/// The error's advice for an expression that has the wrong form.
const FORM: &str = "write a crontab's five fields in quotes (minute, hour, day, month, weekday), \
                    as in '30 3 * * mon-fri', or @hourly, @daily, @weekly, @monthly or @yearly";

/// The name and the values of each field.
const FIELDS: [(&str, &str); 5] = [
    ("minute", "0 to 59"),
    ("hour", "0 to 23"),
    ("day", "1 to 31"),
    ("month", "1 to 12 or jan to dec"),
    ("weekday", "0 to 7 or sun to sat"),
];

/// An expression that cron and Kubernetes read alike.
#[derive(Clone, Debug)]
pub(super) struct Expression {
    times: Box<croner::Cron>,
    /// Whether neither the minute nor the hour begins with `*`.
    is_fixed: bool,
}

impl FromStr for Expression {
    type Err = String;

    fn from_str(text: &str) -> Result<Expression, String> {
        let fields = text.split_whitespace().map(|field| match field {
            "?" | "*/1" => "*",
            other => other,
        });
        let fields = Vec::from_iter(fields);
        let parser = CronParser::builder().sloppy_ranges(true).build();
        let times = match fields[..] {
            ["@reboot"] => Err("a boot is no scheduled time: use `lockd lock`".to_owned()),
            [first, ..] if first.contains("TZ=") => Err("name the zone with --timezone".to_owned()),
            [name] => parser.parse(name).map_err(|_| FORM.to_owned()),
            [_, _, _, _, _] => parser
                .parse(&fields.join(" "))
                .map_err(|_| blame_field(parser, &fields)),
            _ => Err(format!("it has {} fields; {FORM}", fields.len())),
        }?;
        // croner has replaced all names with numbers.
        let numeric = times.as_str();
        let [minute, hour, day, _, weekday] = Vec::from_iter(numeric.split(' '))[..] else {
            return Err(FORM.to_owned());
        };
        if let Some(sign) = numeric.chars().find(|it| !"0123456789*/,- ".contains(*it)) {
            return Err(format!(
                "`{sign}` is an extension that cron and Kubernetes do not know: use --every"
            ));
        }
        if day != "*" && weekday != "*" && (day.contains('*') || weekday.contains('*')) {
            return Err(
                "schedulers disagree on whether both the day and the weekday must match \
                        here, or only one: write a plain `*` for one of them, here and in the \
                        scheduler, or use --every"
                    .to_owned(),
            );
        }
        let any_time = DateTime::constant(2000, 1, 1, 0, 0, 0, 0);
        if times.find_next_occurrence(&any_time, true).is_err() {
            return Err("that date never comes: check the day and the month".to_owned());
        }
        Ok(Expression {
            is_fixed: !minute.starts_with('*') && !hour.starts_with('*'),
            times: Box::new(times),
        })
    }
}

/// Finds the wrong one of five fields by parsing each alone, because croner's errors name none.
fn blame_field(parser: CronParser, fields: &[&str]) -> String {
    for (at, (field, (name, values))) in fields.iter().zip(FIELDS).enumerate() {
        let mut alone = ["*"; 5];
        alone[at] = *field;
        if parser.parse(&alone.join(" ")).is_err() {
            return format!(
                "the {name} `{field}` is not valid: write {values}, a list such as 1,5, a rising \
                 range such as 1-5, or a step such as */2"
            );
        }
    }
    FORM.to_owned()
}

/// An expression with its time zone.
#[derive(Debug)]
pub(super) struct Cron {
    pub(super) expression: Expression,
    pub(super) zone: TimeZone,
}

impl Cron {
    /// Returns whether a matching time counts, which the repetition of a fixed time does not.
    fn counts(&self, wall: DateTime, at: jiff::Timestamp) -> bool {
        let first = || self.zone.to_ambiguous_timestamp(wall).earlier().ok();
        !self.expression.is_fixed || first() == Some(at)
    }
}

/// Both searches assume a constant offset. If a clock change comes before the match, they continue
/// on the other side of that change.
impl Calendar for Cron {
    fn at_or_before(&self, time: Timestamp) -> Option<Timestamp> {
        let Expression { times, is_fixed } = &self.expression;
        let mut from = instant(time)?;
        loop {
            let offset = self.zone.to_offset(from);
            let wall = times.find_previous_occurrence(&offset.to_datetime(from), true);
            let wall = wall.ok()?;
            let at = offset.to_timestamp(wall).ok()?;
            let change = self.zone.preceding(shifted(from, 1)?).next();
            match change.map(|it| it.timestamp()).filter(|it| at < *it) {
                None if self.counts(wall, at) => return timestamp(at),
                None => from = shifted(at, -1)?,
                Some(change) => {
                    from = shifted(change, -1)?;
                    if *is_fixed && wall > self.zone.to_datetime(from) {
                        return timestamp(change);
                    }
                }
            }
        }
    }

    fn after(&self, time: Timestamp) -> Option<Timestamp> {
        let Expression { times, is_fixed } = &self.expression;
        let (mut from, mut inclusive) = (instant(time)?, false);
        loop {
            let offset = self.zone.to_offset(from);
            let wall = times.find_next_occurrence(&offset.to_datetime(from), inclusive);
            let wall = wall.ok()?;
            let at = offset.to_timestamp(wall).ok()?;
            let change = self.zone.following(from).next();
            (from, inclusive) = match change.map(|it| it.timestamp()).filter(|it| *it <= at) {
                None if self.counts(wall, at) => return timestamp(at),
                None => (at, false),
                Some(change) if *is_fixed && wall < self.zone.to_datetime(change) => {
                    return timestamp(change);
                }
                Some(change) => (change, true),
            };
        }
    }

    fn is_due(&self, scheduled: Timestamp) -> bool {
        instant(scheduled).is_some_and(|at| {
            let wall = self.zone.to_datetime(at);
            let matches = self.expression.times.is_time_matching(&wall);
            matches.unwrap_or(false) && !self.zone.to_ambiguous_timestamp(wall).is_ambiguous()
        })
    }
}

/// Converts a time for jiff, and rounds it down to the second.
pub(super) fn instant(time: Timestamp) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_second((time.0 / 1000).try_into().ok()?).ok()
}

fn timestamp(at: jiff::Timestamp) -> Option<Timestamp> {
    at.as_millisecond().try_into().ok().map(Timestamp)
}

fn shifted(at: jiff::Timestamp, seconds: i64) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_second(at.as_second() + seconds).ok()
}
