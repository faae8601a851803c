//! One admission as a state machine: the sequence of requests to the database and the cell, until a
//! session's tickets are admitted or refused.
//!
//! Each step is one transaction of the database and may be repeated; another gateway may do any
//! of them in between. The order that matters:
//!
//! - the whole set is checked before anything is closed (the database does that within `Admit`);
//! - a server that may have forgotten marks (`Admitted::Unseeded`) first gets a new *era*, and the
//!   cell is asked only afterwards: an answer from before could be overtaken by a grant that the
//!   old era admitted and lost;
//! - tokens above the era's *horizon*, a token drawn from the cell after the era began, were
//!   granted after everything that may have been forgotten, and need no check with the cell;
//! - writers that are still busy after the database has waited for them are ended, and the
//!   admission is tried again.

use lockd_protocol::types::{LockName, Token};

use super::refusal::Refusal;
use super::set::VerifiedTicket;
use crate::limits::CELL_ROUNDS_MAX;

/// Identifies a period in which the database has lost no marks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Era(pub i64);

/// The next step of an admission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Shut out lower tokens, wait for their writers if possible, and record that the session may
    /// write, all in one transaction.
    Admit,
    /// Terminate the writers that block the admission, and wait until they are gone.
    Evict,
    /// Begin a new era in the database, or join the one that another gateway has begun.
    BeginEra,
    /// Draw a fresh token from the cell. It is higher than all tokens granted so far.
    DrawToken,
    /// Record in the database that tokens above the horizon need no check with the cell in this
    /// era.
    SetHorizon(Era, Token),
    /// Ask the cell whether it grants this token now.
    AskCell(VerifiedTicket),
    /// Tell the database that the cell grants this token now, in this era.
    Seed(Era, VerifiedTicket),
    /// The admission has succeeded, and the session may write under its tickets.
    Admitted,
    Refused(Refusal),
}

/// The result of one step of an admission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Admit(Admitted),
    Evicted,
    EraBegun(Era),
    Drawn(Token),
    /// [`Step::SetHorizon`] or [`Step::Seed`] has completed.
    Noted,
    Granted(bool),
    /// The admission's step failed, with this error message.
    Failed(String),
}

/// The database's answer to an admission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admitted {
    Done,
    /// The session was admitted, and older tokens were shut out.
    Advanced,
    /// The ticket is stale: the fence knows a higher token for its lock.
    Stale {
        lock: LockName,
        presented: Token,
        /// The lowest token that would be accepted.
        needed: Token,
    },
    /// Lower tokens are shut out, but their writers still have open transactions.
    Busy,
    /// The database may have forgotten marks and no gateway has begun an era since.
    Unseeded,
    /// Marks of this ticket's lock may have been forgotten: the cell has to be asked.
    Unknown(Era, VerifiedTicket),
    /// The session to be admitted is not on this server (any more).
    Gone,
}

/// An admission in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Admission {
    era: Option<Era>,
    asked: Option<VerifiedTicket>,
    cell_rounds: u32,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Admission {
    /// Creates an admission, and returns it with its first step.
    #[must_use]
    pub fn start() -> (Admission, Step) {
        (Admission::default(), Step::Admit)
    }

    /// Returns the admission's next step, given the result of the previous one.
    pub fn next(&mut self, event: Event) -> Step {
        match event {
            Event::Admit(answer) => self.answered(answer),
            Event::Evicted | Event::Noted => Step::Admit,
            Event::EraBegun(era) => {
                self.era = Some(era);
                Step::DrawToken
            }
            Event::Drawn(token) => match self.era {
                Some(era) => Step::SetHorizon(era, token),
                None => Step::BeginEra,
            },
            Event::Granted(granted) => match (self.asked.take(), self.era) {
                (Some(asked), Some(era)) if granted => Step::Seed(era, asked),
                (Some(VerifiedTicket { lock, token }), _) if !granted => {
                    Step::Refused(Refusal::Stale {
                        lock,
                        presented: token,
                        needed: None,
                    })
                }
                _ => Step::Admit,
            },
            Event::Failed(reason) => Step::Refused(Refusal::Unavailable(reason)),
        }
    }

    fn answered(&mut self, answer: Admitted) -> Step {
        match answer {
            Admitted::Done | Admitted::Advanced => Step::Admitted,
            Admitted::Stale {
                lock,
                presented,
                needed,
            } => Step::Refused(Refusal::Stale {
                lock,
                presented,
                needed: Some(needed),
            }),
            Admitted::Busy => Step::Evict,
            Admitted::Gone => Step::Refused(Refusal::Unavailable(
                "this session is not on the server that the gateway's own connections reach \
                 (a failover, an address translation or a pooler in between); connect again"
                    .into(),
            )),
            Admitted::Unseeded => self.turn_to_cell(Step::BeginEra),
            Admitted::Unknown(era, asked) => {
                self.era = Some(era);
                self.asked = Some(asked.clone());
                self.turn_to_cell(Step::AskCell(asked))
            }
        }
    }

    /// Limits how often an admission queries the cell, so that a database that keeps restarting or
    /// losing its marks cannot make a client wait forever.
    fn turn_to_cell(&mut self, step: Step) -> Step {
        self.cell_rounds += 1;
        if self.cell_rounds > CELL_ROUNDS_MAX {
            let reason = "the fence lost its marks repeatedly during this admission; check whether \
                          the database server keeps restarting";
            return Step::Refused(Refusal::Unavailable(reason.into()));
        }
        step
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn presented(lock: &str, token: u64) -> VerifiedTicket {
        VerifiedTicket {
            lock: LockName::new(lock).unwrap(),
            token: Token(token),
        }
    }

    #[test]
    fn uncontended_admission_takes_one_step() {
        let (mut admission, first) = Admission::start();
        assert_eq!(first, Step::Admit);
        assert_eq!(admission.next(Event::Admit(Admitted::Done)), Step::Admitted);
    }

    #[test]
    fn admission_is_retried_after_evicting_writers() {
        let (mut admission, _) = Admission::start();
        assert_eq!(admission.next(Event::Admit(Admitted::Busy)), Step::Evict);
        assert_eq!(admission.next(Event::Evicted), Step::Admit);
    }

    #[test]
    fn the_cell_is_asked_only_after_the_new_era_has_begun() {
        let (mut admission, _) = Admission::start();
        assert_eq!(
            admission.next(Event::Admit(Admitted::Unseeded)),
            Step::BeginEra
        );
        assert_eq!(admission.next(Event::EraBegun(Era(3))), Step::DrawToken);
        let horizon = Step::SetHorizon(Era(3), Token(90));
        assert_eq!(admission.next(Event::Drawn(Token(90))), horizon);
        assert_eq!(admission.next(Event::Noted), Step::Admit);
        let unknown = Event::Admit(Admitted::Unknown(Era(3), presented("a", 7)));
        assert_eq!(admission.next(unknown), Step::AskCell(presented("a", 7)));
        assert_eq!(
            admission.next(Event::Granted(true)),
            Step::Seed(Era(3), presented("a", 7))
        );
        assert_eq!(admission.next(Event::Noted), Step::Admit);
    }

    #[test]
    fn token_no_longer_granted_is_stale() {
        let (mut admission, _) = Admission::start();
        admission.next(Event::Admit(Admitted::Unknown(Era(3), presented("a", 7))));
        let step = admission.next(Event::Granted(false));
        assert!(matches!(
            step,
            Step::Refused(Refusal::Stale {
                presented: Token(7),
                needed: None,
                ..
            })
        ));
    }

    #[test]
    fn failed_step_refuses_as_unavailable() {
        let (mut admission, _) = Admission::start();
        let step = admission.next(Event::Failed("no cell".into()));
        assert_eq!(step, Step::Refused(Refusal::Unavailable("no cell".into())));
    }

    #[test]
    fn admission_fails_if_marks_keep_getting_lost() {
        let (mut admission, mut step) = Admission::start();
        for _ in 0..=CELL_ROUNDS_MAX {
            assert!(matches!(step, Step::Admit | Step::BeginEra));
            step = admission.next(Event::Admit(Admitted::Unseeded));
        }
        assert!(matches!(step, Step::Refused(Refusal::Unavailable(_))));
    }
}
