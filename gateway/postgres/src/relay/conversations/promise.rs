//! Checks the promise after a handover: no row that was written under the old ticket is committed
//! after the successor's admission, and no acknowledged row is lost.
//!
//! Knows only the client's messages, the answers that it got, and the number of rows in the table.
//! It replays the messages on the `model` without a relay, which tells the tickets of each row.

use super::model::{Model, Refusal, take_message};
use super::script::{Dice, Flight, in_words};
use super::statements::Dialect;

/// The errors with which the server, the gateway or PgBouncer end a session.
const FATAL: [&str; 3] = ["E57P01", "E08006", "E08P01"];

/// The most steps of the model that can pass between two answers.
const SILENT_STEPS_MAX: usize = 4;

/// The moment at which a ticket's successor is admitted.
#[derive(Debug)]
pub(crate) struct Handover {
    /// The number of flights that the client has sent by then.
    pub(crate) flights: usize,
    /// Whether the last of these flights is still on its way.
    pub(crate) is_racing: bool,
    pub(crate) ticket: String,
}

/// The observations of one conversation with a handover.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    pub(crate) answers: Vec<String>,
    pub(crate) is_closed: bool,
    pub(crate) rows_at_admission: usize,
    pub(crate) rows_at_end: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ending {
    Undisturbed,
    Refused,
    Closed,
    /// A refusal has led the client into a step that the model marks as answered differently.
    NotComparable,
}

impl Handover {
    /// Chooses a random moment, mostly one at which the ticket counts.
    pub(crate) fn choose(seed: u64, flights: &[Flight], otherwise: &str) -> Handover {
        let mut dice = Dice(seed.rotate_left(32) ^ 0x5eed);
        let mut moments = vec![(dice.below(flights.len() + 1), otherwise)];
        for (index, flight) in flights.iter().enumerate() {
            moments.extend(flight.tickets.iter().map(|it| (index + 1, it.as_str())));
        }
        let (flights, ticket) = dice.pick(&moments);
        Handover {
            flights,
            is_racing: dice.below(4) == 0,
            ticket: ticket.into(),
        }
    }

    /// Returns the broken part of the promise as an error. `model` is the one of the script.
    pub(crate) fn check(
        &self,
        model: &Model,
        flights: &[Flight],
        observed: &Observed,
    ) -> Result<Ending, String> {
        let mut answers = &observed.answers[..];
        while let [rest @ .., last] = answers
            && observed.is_closed
            && FATAL.contains(&last.as_str())
        {
            answers = rest;
        }
        let bytes = Vec::from_iter(flights.iter().flat_map(|it| it.bytes.iter().copied()));
        let replay = Replay::explain(model, &bytes, answers);
        let is_complete = observed.is_closed || replay.answers.len() == answers.len();
        let (rows, new) = (
            &replay.model.rows,
            observed.rows_at_admission..observed.rows_at_end,
        );
        let acknowledged = rows.partition_point(|row| row.position < replay.agreed);
        for row in rows.iter().take(acknowledged.min(new.end)).skip(new.start) {
            if row.tickets.contains(&self.ticket) {
                return Err(format!(
                    "a stale write was committed before answer {}",
                    row.position
                ));
            }
        }
        if new.end < acknowledged {
            return Err(format!(
                "{acknowledged} rows were acknowledged, and some are lost"
            ));
        }
        if replay.agreed < answers.len() || !is_complete {
            return match replay.model.gateway_differs || replay.model.versions_differ {
                true => Ok(Ending::NotComparable),
                false => Err(format!(
                    "answer {} differs from {:?}",
                    replay.agreed, replay.answers
                )),
            };
        }
        // A closed session may have committed without an answer, but only before the admission.
        if new.end > acknowledged && !(observed.is_closed && new.is_empty()) {
            return Err(format!("only {acknowledged} rows were acknowledged"));
        }
        Ok(match answers.iter().any(|it| it == "EFN001") {
            _ if observed.is_closed => Ending::Closed,
            true => Ending::Refused,
            false => Ending::Undisturbed,
        })
    }
}

/// Checks that the conversations of a run have met each consequence of a handover.
pub(crate) fn assert_variety(endings: &[Ending]) {
    let count = |ending| endings.iter().filter(|it| **it == ending).count();
    let usual = [Ending::Undisturbed, Ending::Refused, Ending::Closed].map(count);
    let report = format!(
        "undisturbed, refused, closed: {usual:?}; not comparable: {}",
        count(Ending::NotComparable)
    );
    println!("{report}");
    let is_varied = !usual.contains(&0) && count(Ending::NotComparable) * 10 < endings.len();
    assert!(is_varied || endings.len() < 50, "{report}");
}

/// A direct run of a client's messages.
struct Replay {
    model: Model,
    answers: Vec<String>,
    /// The number of leading answers that equal the observed ones.
    agreed: usize,
}

impl Replay {
    /// Finds the run that agrees longest with the observed answers. It may fail wherever the client
    /// has seen a refusal of the fence.
    fn explain(start: &Model, bytes: &[u8], observed: &[String]) -> Replay {
        let mut best = Replay::run(start.clone(), bytes, observed);
        let position = best.agreed;
        let code = match observed.get(position).map(String::as_str) {
            _ if start.refusals.iter().any(|it| it.position >= position) => return best,
            Some("EFN001") => "FN001",
            Some("EFN005") if start.dialect != Dialect::Standard => "FN005",
            // In a failed transaction, the server refuses the statement that would raise FN005.
            Some("E25P02") if start.dialect != Dialect::Standard => "25P02",
            _ => return best,
        };
        for delay in 0..SILENT_STEPS_MAX {
            let (mut model, code) = (start.clone(), code.into());
            model.refusals.push(Refusal {
                position,
                delay,
                code,
            });
            let replay = Replay::explain(&model, bytes, observed);
            if replay.agreed == observed.len() && replay.answers.len() == observed.len() {
                return replay;
            }
            if replay.agreed > best.agreed {
                best = replay;
            }
        }
        best
    }

    fn run(mut model: Model, bytes: &[u8], observed: &[String]) -> Replay {
        model.receive(bytes);
        let messages = std::iter::from_fn(|| take_message(&mut model.output));
        let answers = Vec::from_iter(messages.filter_map(|(kind, body)| in_words(kind, &body)));
        let agreed = answers
            .iter()
            .zip(observed)
            .take_while(|(a, b)| a == b)
            .count();
        Replay {
            model,
            answers,
            agreed,
        }
    }
}
