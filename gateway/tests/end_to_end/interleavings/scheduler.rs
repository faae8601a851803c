//! Lets one actor at a time advance to its next pause.
//!
//! No decision depends on time. A move ends when the connection reports a pause or a result, or
//! when the server says that the connection waits for a lock.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::actors::Fault;
use super::dialect::{Dialect, Link, Report, Rows};
use super::search::{Move, Schedule};

/// How often the server is asked about a silent connection. This affects only the speed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A schedule with more moves contains an endless loop.
const MOVES_MAX: usize = 300;

/// An actor's handle to the scheduler. The actor has finished when it drops the handle.
pub(super) struct Turn(mpsc::UnboundedSender<Request>);

/// The scheduler's view of an actor.
pub(super) struct Actor<'a> {
    gateway: &'a Link,
    requests: mpsc::UnboundedReceiver<Request>,
    current: Option<Request>,
}

struct Request {
    state: State,
    label: String,
    reply: oneshot::Sender<Result<Rows, String>>,
}

#[derive(PartialEq, Eq)]
enum State {
    /// The actor is about to act outside the fence.
    Ready,
    /// The actor polls, and cannot succeed before another has moved.
    Yielding,
    /// The actor is about to call this routine.
    Calling(String),
    Paused,
    Blocked,
}

/// Runs the actors to their ends. Returns whether one has waited for a lock.
pub(super) async fn run(
    database: &impl Dialect,
    mut actors: [Actor<'_>; 3],
    schedule: &mut Schedule,
) -> bool {
    for actor in &mut actors {
        actor.current = actor.requests.recv().await;
    }
    let (mut last, mut has_waited, mut is_pausing) = (0, false, None);
    while actors.iter().any(|it| it.current.is_some()) {
        assert!(schedule.len() < MOVES_MAX, "no progress:\n{schedule}");
        let moves = actors.iter().enumerate().filter_map(|(actor, it)| {
            let label = it.current.as_ref()?.label.clone();
            let resumes = it.is(&State::Paused);
            (!it.is(&State::Blocked)).then_some(Move {
                actor,
                label,
                resumes,
            })
        });
        let mut possible = Vec::from_iter(moves);
        if actors[last].is(&State::Yielding) && possible.len() > 1 {
            possible.retain(|it| it.actor != last);
        }
        // In a deadlock nobody can move until the server has chosen a victim.
        if !possible.is_empty() {
            // Without pauses, a call that gets its lock would run beside the one that released it.
            let pauses = schedule.needs_pause() || actors.iter().any(|it| it.is(&State::Blocked));
            if is_pausing.replace(pauses) != Some(pauses) {
                database.enable_pauses(pauses).await;
            }
            last = schedule.choose(&possible);
            actors[last].advance(database).await;
        }
        // The move may have released a lock. The server then grants it before it answers.
        let mut blocked = 0;
        for actor in actors.iter_mut().filter(|it| it.is(&State::Blocked)) {
            blocked += 1;
            if !database.is_blocked(actor.gateway).await {
                actor.settle(database).await;
            }
        }
        has_waited |= blocked > 0;
        if blocked > 1 {
            // The server decides which of two waiting connections continues first.
            schedule.note_race();
        }
    }
    has_waited
}

impl Turn {
    /// Waits until the actor is scheduled.
    pub(super) async fn pause(&self, label: &str) {
        self.request(State::Ready, label).await.unwrap();
    }

    /// Waits until another actor has moved, if any can.
    pub(super) async fn let_others_run(&self) {
        self.request(State::Yielding, "retries").await.unwrap();
    }

    /// Calls one of the fence's routines, and returns its first row, which may be empty.
    pub(super) async fn call(&self, call: &str) -> Result<Vec<String>, Fault> {
        let (routine, _) = call.split_once('(').unwrap();
        let label = format!("calls {routine}");
        match self.request(State::Calling(call.into()), &label).await {
            Ok(rows) => Ok(rows.into_iter().next().unwrap_or_default()),
            Err(error) => Err(Fault::CallFailed(format!("{call}: {error}"))),
        }
    }

    async fn request(&self, state: State, label: &str) -> Result<Rows, String> {
        let ((reply, answer), label) = (oneshot::channel(), label.into());
        let request = Request {
            state,
            label,
            reply,
        };
        self.0.send(request).unwrap();
        answer.await.unwrap()
    }
}

impl<'a> Actor<'a> {
    pub(super) fn new(gateway: &'a Link) -> (Actor<'a>, Turn) {
        let (sender, requests) = mpsc::unbounded_channel();
        let actor = Actor {
            gateway,
            requests,
            current: None,
        };
        (actor, Turn(sender))
    }

    fn is(&self, state: &State) -> bool {
        self.current.as_ref().is_some_and(|it| it.state == *state)
    }

    async fn advance<D: Dialect>(&mut self, database: &D) {
        match &self.current.as_ref().unwrap().state {
            State::Ready | State::Yielding => return self.answer(Ok(Vec::new())).await,
            State::Calling(call) => self.gateway.send(&D::statement(call)),
            State::Paused => database.resume(self.gateway).await,
            State::Blocked => unreachable!("a blocked actor has no move"),
        }
        self.settle(database).await;
    }

    /// Waits until the actor's call has paused, has finished or is blocked.
    async fn settle(&mut self, database: &impl Dialect) {
        let request = self.current.as_mut().unwrap();
        request.state = loop {
            match timeout(POLL_INTERVAL, self.gateway.report()).await {
                Ok(Report::Finished(result)) => return self.answer(result).await,
                Ok(Report::Paused(label)) => {
                    request.label = label;
                    break State::Paused;
                }
                Err(_) if database.is_blocked(self.gateway).await => break State::Blocked,
                Err(_) => {}
            }
        };
    }

    /// Lets the actor run until its next request.
    async fn answer(&mut self, result: Result<Rows, String>) {
        if result.is_err() {
            // A failed procedure keeps its locks, until a real gateway closes the connection.
            self.gateway.ask("rollback").await;
        }
        self.current.take().unwrap().reply.send(result).unwrap();
        self.current = self.requests.recv().await;
    }
}
