//! A model of a client's connection through a gateway. The production code, [`Admission`], decides
//! each step.

use lockd_fence::admission::{Admission, Event, Step};
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::Token;

use crate::database::{Backend, Call, Reply, Tickets, name};
use crate::rules::{Rule, Rules};

/// The part of the lock service that the fence uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Cell {
    /// The last token that the cell has issued.
    pub(crate) last: u8,
    /// The token under which each lock is currently granted.
    pub(crate) granted: Tickets,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Session {
    pub(crate) gateway: u8,
    pub(crate) backend: Backend,
    /// The session is in transaction mode, so tickets are admitted for its transactions rather than
    /// for its connection.
    pub(crate) by_pass: bool,
    /// The tickets that the client presented last and writes under, whether admitted or not.
    pub(crate) presented: Tickets,
    /// The sequence number of the session's latest request for admission.
    pub(crate) number: u8,
    pub(crate) phase: Phase,
}

/// The gateway's state for a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    /// The gateway relays the client's statements.
    Free {
        /// Whether the tickets that the client presented last were admitted.
        admitted: bool,
    },
    /// The gateway holds the client's statements back during an admission.
    Admitting {
        admission: Admission,
        due: Due,
        /// The cell's state when the admission began. Used only if the rule
        /// `TheCellIsAskedAfterwards` is off.
        before: Cell,
    },
    /// The gateway holds the client's statements back while it removes the session's tickets from
    /// the fence.
    GivingBack,
}

/// The next step of an admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Due {
    Call(Call),
    Draw,
    Ask { lock: u8, token: u8 },
}

impl Session {
    pub(crate) fn new(gateway: u8, backend: Backend, by_pass: bool) -> Session {
        Session {
            gateway,
            backend,
            by_pass,
            presented: Tickets::default(),
            number: 0,
            phase: Phase::Free { admitted: false },
        }
    }

    /// Handles a client that presents tickets. An empty set releases its current ones.
    pub(crate) fn show(&mut self, tickets: Tickets, cell: Cell, rules: Rules) {
        self.presented = tickets;
        if tickets == Tickets::default() {
            self.phase = Phase::GivingBack;
            return;
        }
        self.number += 1;
        let (admission, first) = Admission::start();
        let old = !rules.on(Rule::TheCellIsAskedAfterwards);
        self.go_on(admission, first, if old { cell } else { Cell::default() });
    }

    /// Drops the session's tickets, because the transaction for which they were presented has
    /// ended.
    pub(crate) fn end_transaction(&mut self) {
        self.presented = Tickets::default();
        self.phase = Phase::Free { admitted: false };
    }

    /// Returns the gateway's next step if it is a call to the database.
    pub(crate) fn call(&self) -> Option<Call> {
        match &self.phase {
            Phase::Admitting {
                due: Due::Call(call),
                ..
            } => Some(*call),
            Phase::GivingBack => Some(Call::Unregister {
                backend: self.backend,
                number: self.number,
            }),
            _ => None,
        }
    }

    /// Advances the session with the database's reply to its last call.
    pub(crate) fn answered(&mut self, reply: Reply) {
        match std::mem::replace(&mut self.phase, Phase::Free { admitted: false }) {
            Phase::Admitting {
                mut admission,
                due,
                before,
            } => {
                let evicted = matches!(due, Due::Call(Call::Evict { .. }));
                let step = admission.next(match reply {
                    Reply::Admitted(answer) => Event::Admit(answer),
                    Reply::Era(era) => Event::EraBegun(era),
                    Reply::Done if evicted => Event::Evicted,
                    Reply::Done | Reply::Batch(_) => Event::Noted,
                });
                self.go_on(admission, step, before);
            }
            Phase::Free { .. } | Phase::GivingBack => {}
        }
    }

    /// Queries the cell, if that is the next step of the session's admission.
    pub(crate) fn ask(&mut self, cell: &mut Cell, rules: Rules) {
        let old = !rules.on(Rule::TheCellIsAskedAfterwards);
        let Phase::Admitting {
            admission,
            due,
            before,
        } = &mut self.phase
        else {
            return;
        };
        let event = match due {
            Due::Call(_) => return,
            Due::Draw => {
                cell.last += 1;
                let drawn = if old { before.last } else { cell.last };
                Event::Drawn(Token(drawn.into()))
            }
            Due::Ask { lock, token } => {
                let cell = if old { *before } else { *cell };
                Event::Granted(cell.granted[usize::from(*lock)] == *token)
            }
        };
        let step = admission.next(event);
        let (admission, before) = (admission.clone(), *before);
        self.go_on(admission, step, before);
    }

    fn go_on(&mut self, admission: Admission, step: Step, before: Cell) {
        let (backend, tickets, number) = (self.backend, self.presented, self.number);
        let due = match step {
            Step::Admit => Due::Call(Call::Admit {
                backend,
                tickets,
                number,
                by_pass: self.by_pass,
            }),
            Step::Evict => Due::Call(Call::Evict { backend, tickets }),
            Step::BeginEra => Due::Call(Call::BeginEra),
            Step::DrawToken => Due::Draw,
            Step::SetHorizon(era, horizon) => Due::Call(Call::SetHorizon {
                era: era.0,
                horizon: small(horizon),
            }),
            Step::AskCell(VerifiedTicket { lock, token }) => Due::Ask {
                lock: u8::from(lock == name(1)),
                token: small(token),
            },
            Step::Seed(era, VerifiedTicket { lock, token }) => Due::Call(Call::Seed {
                era: era.0,
                lock: u8::from(lock == name(1)),
                token: small(token),
            }),
            Step::Admitted => {
                self.phase = Phase::Free { admitted: true };
                return;
            }
            Step::Refused(_) => {
                self.phase = Phase::GivingBack;
                return;
            }
        };
        self.phase = Phase::Admitting {
            admission,
            due,
            before,
        };
    }
}

fn small(token: Token) -> u8 {
    u8::try_from(token.0).expect("few tokens are given out")
}
