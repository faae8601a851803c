//! Tests of `Sessions`, in which the test plays both the user and the node.

#[cfg(feature = "test-kit")]
mod at_most;

use lockd_protocol::client::{
    About, Acquire, EndReason, Grant as Granted, Outcome, Query, Wait, Want, Wants,
};
use lockd_protocol::frame::Decoder;
use lockd_protocol::{CellId, LockName, Mode, Sequence, Token};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;

use super::*;
use crate::error::AcquireError;
use crate::guard::LockGuard;
use crate::handle::command::SessionSettings;
use crate::handle::{Current, Session, Shared};
use crate::lock::LockBuilder;

const SLOT: SlotId = SlotId(1);
const ID: SessionId = SessionId(7);
const HOUR: Duration = Duration::from_secs(3600);

/// A test fixture: an open session, with its pending commands and outgoing frames.
struct Opened {
    sessions: Sessions,
    session: Arc<Session>,
    commands: UnboundedReceiver<Box<Command>>,
    sent: Decoder,
}

impl Opened {
    fn new() -> Opened {
        Opened::with_clock(Clock::default())
    }

    fn with_clock(clock: Clock) -> Opened {
        let (sender, commands) = unbounded_channel();
        let dial_history = DialHistory::default();
        let mut sessions = Sessions::new(clock.clone(), HOUR, dial_history.clone());
        let cell = CellId([1; 16]);
        let shared = Shared::new(sender, cell, (HOUR, HOUR), clock, dial_history, None);
        let current: Arc<Current> = Arc::default();
        let session = Arc::new(Session::new(SLOT, Arc::new(shared), Arc::clone(&current)));
        let settings = SessionSettings {
            stays_open: false,
            ttl: HOUR,
            keepalive: HOUR / 3,
            about: About::described("test"),
        };
        let (opener, _opened) = oneshot::channel();
        let slot = Command::NewSlot {
            slot: SLOT,
            settings,
            current,
            opener: Some(opener),
            until: None,
        };
        sessions.connection_up();
        sessions.take_command(sessions.clock.now(), slot);
        let mut opened = Opened {
            sessions,
            session,
            commands,
            sent: Decoder::default(),
        };
        opened.accept_open();
        opened
    }

    fn accept_open(&mut self) {
        let nonce = self.sent().into_iter().find_map(|frame| match frame {
            ClientFrame::Open { nonce, .. } => Some(nonce),
            _ => None,
        });
        let (nonce, result) = (nonce.expect("it is to be opened"), Ok(ID));
        self.say(NodeFrame::Opened { nonce, result });
    }

    /// Spawns an acquisition of the lock `a`, and yields so that it sends its command to the
    /// background task.
    async fn begin(&self) -> JoinHandle<Result<LockGuard, AcquireError>> {
        let builder = LockBuilder::new(Arc::clone(&self.session), Ok(Wants::One(want("a"))));
        let acquiring = tokio::spawn(builder.acquire());
        tokio::task::yield_now().await;
        acquiring
    }

    fn expire(&mut self) {
        let (session, reason) = (ID, EndReason::Expired);
        self.say(NodeFrame::SessionEnded { session, reason });
    }

    fn say(&mut self, frame: NodeFrame) {
        let now = self.sessions.clock.now();
        self.sessions.take_frame(now, frame);
    }

    fn answer(&mut self, sequence: u64, outcome: Outcome) {
        self.say(NodeFrame::Reply {
            session: ID,
            sequence: Sequence(sequence),
            outcome,
            tickets: Vec::new(),
        });
    }

    /// Processes pending commands, and returns the frames sent since the last call.
    fn sent(&mut self) -> Vec<ClientFrame> {
        while let Ok(command) = self.commands.try_recv() {
            let now = self.sessions.clock.now();
            self.sessions.take_command(now, *command);
        }
        self.sent.feed(&self.sessions.out);
        self.sessions.out.clear();
        std::iter::from_fn(|| self.sent.next().expect("our own frames")).collect()
    }

    fn operations(&mut self) -> Vec<Operation> {
        let operation = |frame| match frame {
            ClientFrame::Request { operation, .. } => Some(operation),
            _ => None,
        };
        self.sent().into_iter().filter_map(operation).collect()
    }

    /// Requests locks, and answers as the node would, with a grant of the lock at index `want`.
    fn acquire(&mut self, wants: Wants, want: u32) -> Result<LockGuard, AcquireError> {
        let (reply, mut answer) = oneshot::channel();
        let acquire = Acquire {
            wants: wants.clone(),
            ..Acquire::one(lock("a"), Mode::Exclusive, Wait::Forever)
        };
        let submit = Command::Submit {
            slot: SLOT,
            request: RequestId(1),
            operation: Operation::Acquire(acquire),
            waiter: Waiter::Acquire {
                wants,
                at_most: None,
                session: Arc::clone(&self.session),
                queueing: Arc::default(),
                reply,
            },
        };
        self.session.send(submit).expect("the task runs");
        assert_eq!(self.operations().len(), 1);
        let granted = Granted {
            want,
            token: Token(5),
            slot: 0,
        };
        self.answer(1, Outcome::Granted(vec![granted]));
        let answer = answer.try_recv().expect("answered");
        answer.map(|handle| LockGuard::new(handle, None))
    }
}

fn lock(name: &str) -> LockName {
    LockName::new(name).expect("a good name")
}

fn want(name: &str) -> Want {
    let (lock, mode) = (lock(name), Mode::Exclusive);
    Want { lock, mode }
}

#[test]
fn grant_of_an_unrequested_lock_is_released() {
    let mut opened = Opened::new();
    let refused = opened.acquire(Wants::All(vec![want("a"), want("b")]), 2);
    assert_eq!(refused.err(), Some(AcquireError::Over));
    let (acquire, token) = (Sequence(1), Token(5));
    let release = Operation::Release { acquire, token };
    assert_eq!(opened.operations(), [release]);
}

#[test]
fn release_during_a_downgrade_leaves_no_grant() {
    let mut opened = Opened::new();
    let guard = opened.acquire(Wants::One(want("a")), 0).expect("granted");
    let (reply, _outcome) = oneshot::channel();
    let grant = Arc::clone(&guard.handle.grant);
    let downgrade = Command::Downgrade {
        slot: SLOT,
        grant,
        reply,
    };
    opened.session.send(downgrade).expect("the task runs");
    drop(guard);
    assert_eq!(opened.operations().len(), 2);
    opened.answer(2, Outcome::Downgraded);
    opened.answer(3, Outcome::Released);
    assert!(opened.sessions.slots[&SLOT].grants.is_empty());
}

#[tokio::test]
async fn a_request_after_a_freeze_opens_a_new_session() {
    let mut opened = Opened::new();
    let _acquiring = opened.begin().await;
    let command = opened.commands.try_recv().expect("submitted");
    let thawed = opened.sessions.clock.now().after(2 * HOUR);
    opened.sessions.take_command(thawed, *command);
    let is_open = |frame: &ClientFrame| matches!(frame, ClientFrame::Open { .. });
    assert!(opened.sent().iter().any(is_open));
}

#[tokio::test]
async fn a_lost_session_is_expired_before_the_next_one_opens() {
    let mut opened = Opened::new();
    opened.sessions.connection_down();
    let (now, ran_out) = (opened.sessions.clock.now(), Ended::LeaseRanOut);
    opened.sessions.drive(now, SLOT, Input::Abandon(ran_out));
    let _acquiring = opened.begin().await;
    assert_eq!(opened.sent(), []);
    opened.sessions.connection_up();
    let sent = opened.sent();
    let [ClientFrame::Query { query, .. }, ClientFrame::Open { .. }] = &sent[..] else {
        panic!("{sent:?}");
    };
    assert_eq!(*query, Query::Expire { session: ID });
}

#[test]
fn a_lost_session_does_not_keep_the_task_alive() {
    let Opened { mut sessions, .. } = Opened::new();
    let now = sessions.clock.now();
    sessions.drive(now, SLOT, Input::Abandon(Ended::LeaseRanOut));
    sessions.close(now, SLOT, None);
    assert!(sessions.lost.needs_connection() && sessions.is_empty());
}

#[tokio::test]
async fn an_unnoticed_expiry_is_retried_in_a_new_session() {
    let mut opened = Opened::new();
    let acquiring = opened.begin().await;
    assert_eq!(opened.operations().len(), 1);
    opened.expire();
    grant_in_a_new_session(opened, acquiring).await;
}

#[tokio::test]
async fn a_lease_that_ends_before_the_answer_is_retried_in_a_new_session() {
    let mut opened = Opened::new();
    let acquiring = opened.begin().await;
    let command = opened.commands.try_recv().expect("submitted");
    let lease = opened.sessions.slots[&SLOT].lease.as_ref().expect("open");
    let deadline = lease.last_deadline();
    let thawed = deadline.before(Duration::from_micros(1));
    opened.sessions.take_command(thawed, *command);
    assert_eq!(opened.operations().len(), 1);
    opened.sessions.drive(deadline, SLOT, Input::Tick);
    grant_in_a_new_session(opened, acquiring).await;
}

async fn grant_in_a_new_session(
    mut opened: Opened,
    acquiring: JoinHandle<Result<LockGuard, AcquireError>>,
) {
    tokio::task::yield_now().await;
    opened.accept_open();
    let granted = Granted {
        want: 0,
        token: Token(5),
        slot: 0,
    };
    opened.answer(1, Outcome::Granted(vec![granted]));
    drop(acquiring.await.expect("no panic").expect("granted"));
}

#[tokio::test]
async fn an_expiry_in_the_queue_is_reported() {
    let mut opened = Opened::new();
    let acquiring = opened.begin().await;
    assert_eq!(opened.operations().len(), 1);
    opened.answer(1, Outcome::Queued { ahead: 0 });
    opened.expire();
    let lost = acquiring.await.expect("no panic");
    assert!(matches!(lost, Err(AcquireError::SessionLost(_))));
}
