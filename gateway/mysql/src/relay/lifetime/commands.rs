//! Decides whether a client's command is forwarded, is answered by the gateway, or waits for a step
//! of the gateway.

use lockd_fence::refusal::Refusal;
use lockd_protocol::types::LockName;

use super::forecast::Forecast;
use super::loss::{Cause, Verdict};
use super::presenting::Held;
use super::transaction::{Stage, Tickets};
use super::{Event, Lifetime, Own, Phase};
use crate::wire::command::{Command, Prepared, Special};
use crate::wire::messages::{self, Refused};
use crate::wire::packet;
use crate::wire::response::Response;
use crate::wire::statement::Effect;

/// The relay's next step for the command at the front of the client's buffer.
pub(in super::super) enum Step {
    /// The command waits for one of the gateway's own, and is then judged again.
    Precede(Own),
    /// The command waits for the release of expired or kept tickets.
    Release,
    /// The command waits for a rollback, and is then refused if there is an error for it.
    Abandon(Option<Refused>),
    /// The command presents or withdraws tickets. It waits until the gateway has released the
    /// earlier ones, whose work the server has committed implicitly.
    Replace {
        is_withdrawal: bool,
    },
    Refuse(Refused),
    /// The gateway refuses the command's tickets, and closes the connection.
    Dismiss(Refusal),
    /// The gateway answers `BEGIN`: see [`keeping`](super::keeping).
    DeferBegin,
    /// The gateway answers a repeated presentation: see [`keeping`](super::keeping).
    AnswerRepeated(Special),
    /// The command needs no answer, and is forwarded if the flag is set.
    Silent(bool),
    Forward(Response, Option<Special>, Forecast),
    /// The gateway closes the connection, because the work lacks this lock's registration.
    Close(LockName),
}

impl Lifetime {
    /// Returns the error for the command that has waited for a release or a rollback, if any.
    pub(in super::super) fn objection(&self) -> Option<&Refused> {
        self.objection.as_ref()
    }

    /// Returns the next step for a command that the server would answer.
    pub(in super::super) fn judge(
        &self,
        command: Command<'_>,
        response: Response,
        special: Option<Special>,
        prepared: &Prepared,
    ) -> Step {
        let (transaction, effects) = (&self.transaction, || prepared.effects(command));
        if let Some(loss) = &self.loss {
            match loss.judge(command, special.as_ref(), effects(), transaction) {
                Verdict::Pass => {}
                Verdict::Refuse => return Step::Refuse(loss.error()),
                Verdict::EndAndPass => return Step::Abandon(None),
                Verdict::EndAndRefuse => return Step::Abandon(Some(loss.error())),
                Verdict::Close(why) => return Step::Dismiss(why),
            }
        }
        if let Some(step) = self.step_before(command, effects()) {
            return step;
        }
        let forecast = transaction.forecast(effects());
        if self.is_empty_ticket(command, special.as_ref(), &forecast) {
            return Step::Refuse(Refused::Tickets(Refusal::EMPTY_FIRST_TICKET));
        }
        if let Some(Special::Present(tickets)) = &special
            && transaction.is_replaced(tickets.is_empty())
        {
            let is_withdrawal = tickets.is_empty();
            return Step::Replace { is_withdrawal };
        }
        if forecast.continues_after_end && transaction.has_valid_tickets() {
            return Step::Refuse(Refused::PastTransaction);
        }
        if let Some(lock) = self.unregistered_lock()
            && special.is_none()
            && self.is_work(command, effects())
        {
            return Step::Close(lock.clone());
        }
        let needs_server = transaction.defers_begin() || transaction.is_outdated();
        match special {
            Some(special) if !needs_server && self.keeping.is_repeated(command) => {
                Step::AnswerRepeated(special)
            }
            _ => Step::Forward(response, special, forecast),
        }
    }

    pub(super) fn take_step(&mut self, command: Command<'_>, step: &Step) {
        self.objection = None;
        match step {
            Step::Precede(own) => self.send(own.clone()),
            Step::Release => self.release_for_command(),
            Step::Abandon(why) => {
                self.objection.clone_from(why);
                self.send(Own::Abandon);
            }
            Step::Replace { is_withdrawal } => {
                // A client that withdraws such tickets knows of the commit.
                if *is_withdrawal {
                    self.transaction.forget_begin();
                }
                self.transaction.drop_outlasting();
                self.release_if_expired();
            }
            Step::Dismiss(why) => {
                self.report(Event::Refused(why.clone()));
                self.enter(Phase::Dismissed(why.to_string()));
            }
            Step::Refuse(_) if self.is_ending_loss => self.close_unended(),
            Step::Refuse(why) => self.note_refused(why),
            Step::DeferBegin => {
                self.is_ending_loss = false;
                self.transaction.defer_begin();
                self.reply(packet::ok(1, self.transaction.status()));
            }
            Step::AnswerRepeated(special) => {
                self.held = Some(Held::new(special.clone()));
                self.held_succeeded(packet::ok(1, self.transaction.status()));
            }
            Step::Silent(_) => {}
            Step::Forward(_, special, _) => {
                self.keeping
                    .sent(command, special.as_ref(), &self.transaction);
                if let Some(special) = special {
                    self.hold(special.clone());
                }
            }
            Step::Close(lock) => {
                self.report(Event::Unregistered(lock.clone()));
                self.enter(Phase::Broken("work lacks its registration".into()));
            }
        }
    }

    /// Returns a lock on which the client relies, and whose successor would not wait for this
    /// connection. The other rules must then have refused all work; this is their safety net.
    fn unregistered_lock(&self) -> Option<&LockName> {
        let registration = &self.registration;
        let mut locks = registration.login.iter().chain(self.counted.locks());
        locks.find(|lock| !registration.binds(lock))
    }

    /// Whether a command may write, or commit earlier writes.
    fn is_work(&self, command: Command<'_>, mut effects: impl Iterator<Item = Effect>) -> bool {
        let (has_written, may_use_table) = (
            self.transaction.stage() == Stage::Used,
            command.may_use_table(),
        );
        effects.any(|effect| match effect {
            Effect::Commits => true,
            Effect::Commit | Effect::Begin { .. } => has_written,
            other => other.may_write() && may_use_table,
        })
    }

    /// Returns a step that the gateway must take before it forwards the command, or in its place.
    fn step_before(
        &self,
        command: Command<'_>,
        mut effects: impl Iterator<Item = Effect>,
    ) -> Option<Step> {
        let (transaction, ownership) = (&self.transaction, self.ownership);
        if ownership.is_variable_set != ownership.is_given_up {
            return Some(Step::Precede(Own::Disown(ownership.is_given_up)));
        }
        match transaction.tickets() {
            Tickets::Kept if command.may_use_table() => Some(Step::Release),
            _ if transaction.stage() == Stage::Deferred => {
                (!self.keeping.is_repeated(command)).then_some(Step::Precede(Own::Begin))
            }
            // A loss extends to the whole transaction only when the server reports its `BEGIN`.
            Tickets::Kept if self.loss.is_some() => None,
            Tickets::Kept => {
                (!transaction.has_begun() && command.is_plain_begin()).then_some(Step::DeferBegin)
            }
            Tickets::Expired => {
                // A query can write through a stored function. Under `LOCK TABLES` it still comes
                // from the holder, and refusing it would refuse all reads of the locked tables.
                let may_write = |effect: Effect| match effect {
                    Effect::Query { reads_tables } => reads_tables && !transaction.locks_tables(),
                    Effect::Begin { .. } | Effect::LockTables => false,
                    other => !other.is_inert(),
                };
                effects.any(may_write).then_some(Step::Release)
            }
            Tickets::Valid | Tickets::None => None,
        }
    }

    fn note_refused(&mut self, why: &Refused) {
        if let Some(loss) = self.loss.as_mut().filter(|loss| loss.error() == *why) {
            loss.reported();
        }
        let refusal = match why {
            Refused::Misplaced => {
                let transaction = &self.transaction;
                if (transaction.has_begun() || transaction.awaits_own_end())
                    && !self.has_transaction_tickets()
                {
                    self.lose(Cause::Refused);
                }
                messages::MISPLACED
            }
            Refused::SessionTicket => Refusal::SESSION_TICKET,
            Refused::Tickets(refusal) => {
                if *refusal == Refusal::EMPTY_FIRST_TICKET && !self.has_transaction_tickets() {
                    self.lose(Cause::Refused);
                }
                refusal.clone()
            }
            Refused::Lost(_) => Refusal::NoTicket {
                resource: "any table".into(),
                wanted: "the lock whose ticket the session has lost".into(),
                presented: Vec::new(),
            },
            Refused::Unguarded(schema) => Refusal::Unavailable(format!(
                "a table of {schema} is not under guard; wait for the end of its restore, or run \
                 `gateway install`"
            )),
            _ => return,
        };
        self.report(Event::Refused(refusal));
    }
}
