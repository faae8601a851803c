//! Runs one admission: queries the database and the cell in the order that `lockd-fence` decides.
//! [`Fence`] implements the steps for each kind of database.

use std::fmt::Display;
use std::pin::pin;
use std::time::{Duration, Instant};

use lockd_fence::admission::{Admission, Admitted, Era, Event, Step};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::Token;

use crate::admission::lingering::{self, ServerTurn};
use crate::lock_service::Cell;
use crate::telemetry::{Outcome, Telemetry, Work};

/// The fence of one kind of database, as the gateway reaches it over connections of its own.
/// Each call is one transaction there and may be repeated; all calls for one session are done in
/// order. `A` is the answer to an attempt, if that is more than [`Admitted`].
pub trait Fence<A: Answer = Admitted> {
    /// The client connection to admit, as the database knows it.
    type Session: Copy + Send;
    /// The error of a call to the database that failed, or whose outcome is unknown.
    type Error: Display;

    /// Whether the fence can terminate writers, rather than only wait for them.
    const ENDS_WRITERS: bool = true;

    /// Returns the telemetry that counts admissions.
    fn telemetry(&self) -> &Telemetry;

    /// Shuts out lower tokens, waits for their writers if possible, and admits the session.
    /// `registration` numbers the session's admissions.
    fn attempt(
        &self,
        session: Self::Session,
        set: &TicketSet,
        registration: i64,
    ) -> impl Future<Output = Result<A, Self::Error>> + Send;

    /// Whether a writer has caused the last [`Admitted::Busy`] for these tickets, and not a lock on
    /// the fence's own tables.
    fn is_behind_writer(&self, _set: &TicketSet) -> bool {
        true
    }

    /// Whether an attempt for these tickets is itself waiting for an older holder's connection.
    fn awaits_holder(&self, _set: &TicketSet) -> bool {
        false
    }

    /// Terminates the writers that block these tickets, and returns how many remain.
    fn evict(
        &self,
        session: Self::Session,
        set: &TicketSet,
    ) -> impl Future<Output = Result<i32, Self::Error>> + Send;

    /// Begins an era, or returns the one that has already begun.
    fn begin_era(
        &self,
        session: Self::Session,
    ) -> impl Future<Output = Result<Era, Self::Error>> + Send;

    /// Sets the era's horizon. Tokens above it are admitted without a query to the lock service.
    fn set_horizon(
        &self,
        session: Self::Session,
        era: Era,
        horizon: Token,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Records that the lock service has confirmed this ticket in this era.
    fn seed(
        &self,
        session: Self::Session,
        era: Era,
        presented: &VerifiedTicket,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// A fence's answer to [`Fence::attempt`].
pub trait Answer: Send {
    /// The values that stand for the admitted tickets, if the fence issues any.
    type Passes: Default + Send;

    fn into_parts(self) -> (Admitted, Self::Passes);
}

impl Answer for Admitted {
    type Passes = ();

    fn into_parts(self) -> (Admitted, ()) {
        (self, ())
    }
}

/// The known causes of an admission's delay.
#[derive(Default)]
struct Delay {
    asks_cell: bool,
    is_busy: bool,
    is_behind_writer: bool,
    /// The number of terminated sessions that have not ended.
    still_there: i32,
}

/// Admits a session under a set of tickets, and returns their passes or the refusal. The session
/// must be idle, and none of its input may be forwarded until this returns.
pub async fn run<A: Answer, F: Fence<A> + Sync>(
    fence: &F,
    cell: &dyn Cell,
    session: F::Session,
    set: &TicketSet,
    registration: i64,
    timeout: Duration,
) -> Result<A::Passes, Refusal> {
    let begun = Instant::now();
    let _span = Work::begin("admission", set);
    let mut delay = Delay::default();
    let steps = async {
        let (mut admission, mut step) = Admission::start();
        let (mut outcome, mut passes) = (Outcome::Admitted, A::Passes::default());
        loop {
            step = match step {
                Step::Admitted => return Ok((outcome, passes)),
                Step::Refused(refusal) => return Err(refusal),
                step => {
                    delay.asks_cell = matches!(step, Step::DrawToken | Step::AskCell(_));
                    let _turn = (!delay.asks_cell).then(ServerTurn::begin);
                    let done =
                        perform(fence, cell, session, set, registration, step, &mut delay).await;
                    delay.is_behind_writer = delay.is_busy && fence.is_behind_writer(set);
                    lingering::note_writer(delay.is_behind_writer);
                    let failed = |error| (Event::Failed(error), A::Passes::default());
                    let event;
                    (event, passes) = done.unwrap_or_else(failed);
                    if let Event::Admit(Admitted::Busy | Admitted::Advanced) = event {
                        outcome = Outcome::Advanced;
                    }
                    admission.next(event)
                }
            };
        }
    };
    let admitted = lingering::timeout(timeout, pin!(steps)).await;
    let admitted = match admitted {
        Ok(admitted) => admitted,
        Err(_) => {
            lingering::give_up();
            let waited = lingering::waited().map_or(timeout, |_| begun.elapsed());
            delay.is_behind_writer |= fence.awaits_holder(set);
            let reason = in_the_way(waited, &delay);
            tracing::warn!(
                reason,
                ?set,
                "a ticket was not admitted within the admission timeout; its holder gets FN004 and \
                 can retry"
            );
            Err(Refusal::Unavailable(reason))
        }
    };
    let outcome = match &admitted {
        Ok((outcome, _)) => *outcome,
        Err(refusal) => Outcome::Refused(refusal.code()),
    };
    let metrics = &fence.telemetry().metrics;
    metrics.admission(outcome, begun.elapsed());
    admitted.map(|(_, passes)| passes)
}

/// Builds the message for an admission that timed out.
fn in_the_way(timeout: Duration, delay: &Delay) -> String {
    let within = format!("the admission timed out after {} s", timeout.as_secs());
    match delay.still_there {
        _ if delay.asks_cell => format!("{within}; the lock service does not answer"),
        0 if lingering::is_waiting() => format!("{within}; {}", lingering::REASON),
        0 if delay.is_behind_writer => {
            format!("{within}; an older holder's transaction may still be open")
        }
        0 if delay.is_busy => {
            format!("{within}; the fence's tables are locked, as by a backup or a slow commit")
        }
        0 => format!("{within}; {}", lingering::STALL_REASON),
        some => {
            format!("{within}; older sessions that were terminated, and have not ended: {some}")
        }
    }
}

/// Performs one step, and returns its result with the passes that it has obtained.
async fn perform<A: Answer, F: Fence<A> + Sync>(
    fence: &F,
    cell: &dyn Cell,
    session: F::Session,
    set: &TicketSet,
    registration: i64,
    step: Step,
    delay: &mut Delay,
) -> Result<(Event, A::Passes), String> {
    let by_server = |error: F::Error| error.to_string();
    let event = match step {
        Step::Admit => {
            let answer = fence.attempt(session, set, registration).await;
            let (admitted, passes) = answer.map_err(by_server)?.into_parts();
            delay.is_busy = matches!(admitted, Admitted::Busy);
            return Ok((Event::Admit(admitted), passes));
        }
        Step::Evict => {
            let left = fence.evict(session, set).await.map_err(by_server)?;
            delay.still_there = left;
            if F::ENDS_WRITERS && delay.is_behind_writer && !lingering::is_waiting() {
                fence.telemetry().metrics.evictions.inc();
                tracing::debug!(
                    left,
                    ?set,
                    "waited for the old holders that blocked a newer ticket, or ended them"
                );
            }
            if left > 0 {
                lingering::pause(set).await;
            }
            Event::Evicted
        }
        Step::BeginEra => Event::EraBegun(fence.begin_era(session).await.map_err(by_server)?),
        Step::DrawToken => Event::Drawn(cell.draw().await.map_err(|error| error.to_string())?),
        Step::SetHorizon(era, horizon) => {
            let set = fence.set_horizon(session, era, horizon).await;
            set.map_err(by_server)?;
            Event::Noted
        }
        Step::AskCell(presented) => {
            let granted = cell.grants(&presented.lock, presented.token).await;
            Event::Granted(granted.map_err(|error| error.to_string())?)
        }
        Step::Seed(era, presented) => {
            let seeded = fence.seed(session, era, &presented).await;
            seeded.map_err(by_server)?;
            Event::Noted
        }
        Step::Admitted | Step::Refused(_) => Event::Failed(
            "internal error: a finished admission was continued; please report this bug".into(),
        ),
    };
    Ok((event, A::Passes::default()))
}
