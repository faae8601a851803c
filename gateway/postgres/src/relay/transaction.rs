//! The state of a session's transaction, and the steps that change it.

use crate::wire::statement::control::Kind;

/// A session's transaction, as far as the placement of tickets and pins depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Transaction {
    pub(super) status: Status,
    pub(super) progress: Progress,
    pub(super) savepoints: Savepoints,
    pub(super) pin: Pin,
    /// Whether the client has presented tickets that need a pin. A rollback to a savepoint may have
    /// removed them since, which only the server knows.
    pub(super) has_tickets: bool,
    /// Whether the client may have made a savepoint read-only. Releasing such a savepoint makes the
    /// transaction writable again.
    pub(super) has_read_only_savepoint: bool,
    /// Whether the snapshot was taken by a ticket or its pin, and the client has not used it yet.
    pub(super) has_early_snapshot: bool,
    /// Whether a statement has done work or has failed outside a transaction block.
    has_implicit_work: bool,
    /// Whether the client's last transaction was an implicit one with a ticket and no work. That
    /// ticket has fenced nothing, and the client may believe that it fences the next statement.
    pub(super) follows_lone_ticket: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Status {
    /// No transaction block is open. Statements share a transaction up to the end of their unit.
    #[default]
    Outside,
    Open,
    /// The transaction block has failed, and awaits its rollback.
    Failed,
}

/// The most that a transaction has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Progress {
    #[default]
    Nothing,
    /// The transaction has locked a table, which takes no snapshot.
    Locked,
    /// The transaction has an effect to commit, but no snapshot.
    Notified,
    Snapshot,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Savepoints {
    #[default]
    None,
    /// A rollback to any savepoint keeps the pins of the tickets that it keeps.
    Pinned,
    /// A savepoint precedes a pin. A rollback to it may keep the ticket, and lose the pin.
    BeforePin,
}

/// Whether the tickets under which the next statement would run are pinned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Pin {
    #[default]
    Never,
    Taken,
    /// The transaction has taken a pin, but may have lost it or changed its tickets.
    Outdated,
}

/// The effect of one message or statement on its transaction, if it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Nothing,
    Run(Kind),
    /// A `SAVEPOINT` while a pin is due.
    SavepointBeforePin,
    /// A `SET LOCAL fence.ticket`, whose pin has to follow.
    Ticket,
    /// A `set_config` that has its pin in its `WHERE` clause.
    PinnedTicket,
    /// A [`Step::PinnedTicket`] while the pin of earlier tickets or of the session's is due.
    PinnedTicketBeforePin,
    /// A presentation of no tickets, in a statement of this kind.
    Withdrawal(Kind),
    /// A statement of this kind that may present tickets, before a Bind has supplied them.
    UnboundTicket(Kind),
    /// The gateway's own statement that pins all tickets of the transaction and of its session.
    Pin,
}

impl Step {
    /// Whether the step may have an effect that a stale holder must not have.
    pub(super) fn is_work(self) -> bool {
        matches!(self, Step::Run(kind) if kind.is_work())
    }

    /// Whether the step changes the value of `fence.ticket`.
    pub(super) fn changes_setting(self) -> bool {
        self.presents() || matches!(self, Step::Run(Kind::Unset | Kind::ResetAll))
    }

    pub(super) fn presents(self) -> bool {
        matches!(
            self,
            Step::Ticket
                | Step::PinnedTicket
                | Step::PinnedTicketBeforePin
                | Step::Withdrawal(_)
                | Step::UnboundTicket(_)
        )
    }
}

impl Transaction {
    pub(super) fn apply(&mut self, step: Step) {
        let pins = matches!(
            step,
            Step::PinnedTicket | Step::PinnedTicketBeforePin | Step::Pin
        );
        self.has_early_snapshot |= pins && self.progress < Progress::Snapshot;
        self.has_implicit_work |= step.is_work() && self.status == Status::Outside;
        self.follows_lone_ticket &= step == Step::Nothing;
        match step {
            Step::Nothing => {}
            Step::Run(kind) | Step::Withdrawal(kind) | Step::UnboundTicket(kind) => self.run(kind),
            Step::SavepointBeforePin => self.savepoints = Savepoints::BeforePin,
            Step::Ticket => {
                // The server accepts no ticket in a failed transaction.
                if self.status == Status::Failed {
                    self.status = Status::Open;
                }
                self.has_tickets = true;
                self.outdate_pin();
            }
            Step::PinnedTicketBeforePin => {
                (self.has_tickets, self.progress) = (true, Progress::Snapshot);
            }
            Step::PinnedTicket | Step::Pin => {
                self.has_tickets |= step == Step::PinnedTicket;
                (self.pin, self.progress) = (Pin::Taken, Progress::Snapshot);
                if self.savepoints != Savepoints::None {
                    self.savepoints = Savepoints::BeforePin;
                }
            }
        }
    }

    /// Ends a unit, after which the server has this status.
    pub(super) fn end_unit(&mut self, status: Status) {
        if status == Status::Outside {
            let is_lone = self.status == status && self.has_tickets && !self.has_implicit_work;
            *self = Transaction {
                follows_lone_ticket: self.follows_lone_ticket || is_lone,
                ..Transaction::default()
            };
        }
        self.status = status;
    }

    /// Records an error. The client then no longer believes that a lone ticket fences its work.
    pub(super) fn fail(&mut self) {
        self.has_implicit_work |= self.status == Status::Outside;
        self.follows_lone_ticket = false;
    }

    fn run(&mut self, kind: Kind) {
        // A `BEGIN` in a transaction block applies its options too.
        self.has_read_only_savepoint |=
            matches!(kind, Kind::ReadOnly | Kind::Begin) && self.savepoints != Savepoints::None;
        match kind {
            Kind::Setting | Kind::ReadOnly => {}
            Kind::Begin if self.status == Status::Failed => {}
            Kind::Begin => self.status = Status::Open,
            Kind::End | Kind::TwoPhase => *self = Transaction::default(),
            Kind::Chain => {
                *self = Transaction::default();
                self.status = Status::Open;
            }
            Kind::Savepoint => self.savepoints = self.savepoints.max(Savepoints::Pinned),
            // A pin in a read-only savepoint lacks its row lock, and the release allows writes
            // again.
            Kind::Release if self.savepoints == Savepoints::BeforePin => self.outdate_pin(),
            Kind::Release => {}
            Kind::RollbackTo => self.roll_back_to_savepoint(),
            Kind::Unset | Kind::ResetAll => self.outdate_pin(),
            Kind::Lock => self.progress = self.progress.max(Progress::Locked),
            Kind::Notify => self.progress = self.progress.max(Progress::Notified),
            Kind::CloseAll | Kind::DiscardAll | Kind::Vacuum => self.progress = Progress::Snapshot,
            Kind::Query
            | Kind::Utility
            | Kind::CopyIn
            | Kind::Routine
            | Kind::Deallocate
            | Kind::Unknown => {
                (self.progress, self.has_early_snapshot) = (Progress::Snapshot, false);
            }
        }
    }

    fn roll_back_to_savepoint(&mut self) {
        self.status = Status::Open;
        if self.savepoints == Savepoints::BeforePin {
            self.outdate_pin();
        }
    }

    fn outdate_pin(&mut self) {
        if self.pin == Pin::Taken {
            self.pin = Pin::Outdated;
        }
    }
}
