//! The demo's timeline: each event with its participant, time and token. It is printed as it
//! happens, with colour on a terminal, or kept for JSON.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use serde::Serialize;

use lockd_harness::terminal::print_line;

#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// Time since the start of the demo, milliseconds.
    pub at_ms: f64,
    /// The participant that the event is about.
    pub who: Who,
    pub what: String,
    /// The token involved, if any. A string, because not every JSON parser has 64-bit integers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub tone: Tone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Who {
    Cell,
    /// The gateway in front of the data.
    Gateway,
    /// The client that is paused past its lease in the demo.
    A,
    /// The client that takes over the lock while the first one is paused.
    B,
    /// The demo's final check of the stored value.
    Data,
}

/// The kind of an event in the demo's timeline, which selects its symbol and colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Tone {
    /// An ordinary step in the demo's timeline, which is not highlighted.
    Plain,
    /// An operation was accepted.
    Accepted,
    /// An operation was refused.
    Refused,
    /// A fault was injected.
    Fault,
}

/// How the timeline is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Print one line per event, as it happens.
    Lines { colour: bool },
    /// Print nothing; the caller prints all events at the end.
    Quiet,
}

impl Style {
    /// Returns the line style, with colour if standard output is a terminal and `NO_COLOR` is
    /// unset.
    #[must_use]
    pub fn for_people() -> Style {
        let wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Style::Lines {
            colour: wanted && std::io::stdout().is_terminal(),
        }
    }
}

/// The events of the demo that have happened so far.
pub struct Timeline {
    start: Instant,
    style: Style,
    events: Vec<Event>,
}

impl Timeline {
    #[must_use]
    pub fn begin(style: Style) -> Timeline {
        Timeline {
            start: Instant::now(),
            style,
            events: Vec::new(),
        }
    }

    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Records an event, and prints it unless the style is quiet.
    pub fn tell(&mut self, who: Who, tone: Tone, token: Option<u64>, what: impl Into<String>) {
        let event = Event {
            at_ms: (self.start.elapsed().as_secs_f64() * 1e6).round() / 1e3,
            who,
            what: what.into(),
            token: token.map(|token| token.to_string()),
            tone,
        };
        if let Style::Lines { colour } = self.style {
            print_line(&event.line(colour));
        }
        self.events.push(event);
    }

    /// Prints a heading that is not recorded as an event.
    pub fn say(&self, text: &str) {
        if let Style::Lines { colour } = self.style {
            let bold = if colour { ("\x1b[1m", RESET) } else { ("", "") };
            print_line(&format!("{}{text}{}", bold.0, bold.1));
        }
    }

    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }
}

const RESET: &str = "\x1b[0m";

impl Who {
    fn name(self) -> &'static str {
        match self {
            Who::Cell => "cell",
            Who::Gateway => "gateway",
            Who::A => "A",
            Who::B => "B",
            Who::Data => "data",
        }
    }

    fn colour(self) -> &'static str {
        match self {
            Who::Cell => "\x1b[2m",
            Who::Gateway => "\x1b[35m",
            Who::A => "\x1b[33m",
            Who::B => "\x1b[36m",
            Who::Data => "\x1b[1m",
        }
    }
}

impl Tone {
    fn mark(self) -> &'static str {
        match self {
            Tone::Plain => " ",
            Tone::Accepted => "✓",
            Tone::Refused => "✗",
            Tone::Fault => "!",
        }
    }

    fn colour(self) -> &'static str {
        match self {
            Tone::Plain => "",
            Tone::Accepted => "\x1b[32m",
            Tone::Refused => "\x1b[31m",
            Tone::Fault => "\x1b[33m",
        }
    }
}

impl Event {
    fn line(&self, colour: bool) -> String {
        let time = format!("{:>8.3} s", self.at_ms / 1000.0);
        let token = self
            .token
            .as_ref()
            .map_or(String::new(), |token| format!("token {token}"));
        let (who, mark, what) = (self.who.name(), self.tone.mark(), &self.what);
        let line = if colour {
            let (who_colour, tone) = (self.who.colour(), self.tone.colour());
            format!("{time}  {who_colour}{who:<7}{RESET}  {token:<8}  {tone}{mark} {what}{RESET}")
        } else {
            format!("{time}  {who:<7}  {token:<8}  {mark} {what}")
        };
        line.trim_end().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event() -> Event {
        let mut timeline = Timeline::begin(Style::Quiet);
        timeline.tell(Who::A, Tone::Accepted, Some(7), "writes");
        let mut event = timeline.events()[0].clone();
        event.at_ms = 1234.5;
        event
    }

    #[test]
    fn line_has_time_actor_token_and_text() {
        assert_eq!(
            event().line(false),
            "   1.234 s  A        token 7   ✓ writes"
        );
    }

    #[test]
    fn colour_changes_nothing_but_colour() {
        let mut coloured = event().line(true);
        assert!(coloured.contains("\x1b["));
        while let Some(at) = coloured.find('\x1b') {
            let end = at + coloured[at..].find('m').unwrap();
            coloured.replace_range(at..=end, "");
        }
        assert_eq!(coloured, event().line(false));
    }

    #[test]
    fn in_json_a_token_is_a_string() {
        let json = serde_json::to_value(event()).unwrap();
        assert_eq!(json["token"], "7");
        assert_eq!(json["who"], "a");
        assert_eq!(json["tone"], "accepted");
    }
}
