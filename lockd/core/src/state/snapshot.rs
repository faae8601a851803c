//! The whole state as bytes, and back.
//!
//! A snapshot is a short header followed by items in a fixed order: the counters, every session
//! with its answers, every hold, every waiter, every closed lock, every silent session, every job,
//! and an end marker with the item count. Sessions' acquisitions and locks' queues are not written:
//! they are rebuilt from the holds and the waiters. So the bytes of a state are always the same,
//! and [`State::digest`] over them tells whether two replicas agree.
//!
//! Neither side buffers more than a chunk in addition to the state: [`State::encode`] yields
//! chunks, and [`Decoder::feed`] accepts chunks split anywhere. The decoder trusts nothing: no
//! length is allocated before its bytes are there, and every item is checked against the limits of
//! [`State::apply`] and against earlier items.

mod decode;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use lockd_protocol::client::runs::Job;
use lockd_protocol::client::{About, Outcome};
use lockd_protocol::limits::REENTRIES_MAX;
use lockd_protocol::{EventNumber, LockName, Millis, Nonce, Sequence, SessionId, Token};
use paxos::Ballot;
use ring::digest;
use serde::{Deserialize, Serialize};

use super::State;
use super::lock::{Closed, Hold, Waiter};
use super::session::{Broken, Session};

pub use decode::{Decoder, SnapshotError};

/// The first bytes of a snapshot; the version byte follows.
const MAGIC: [u8; 7] = *b"lkstate";

/// The version of a cell's snapshots until it records a run. All releases read it.
pub const VERSION: u8 = 5;

/// The version of a cell's snapshots from its first recorded run on, which adds the jobs.
pub const VERSION_WITH_RUNS: u8 = 6;

/// The size in bytes at which a chunk of an encoded snapshot ends. Its last item may exceed this
/// size.
const CHUNK_BYTES: usize = 32 * 1024;

/// The maximum bytes of one encoded snapshot item. An item fits into a client frame, except for the
/// sequence numbers of an owner's re-entries, of up to ten bytes each.
const ITEM_BYTES_MAX: usize = 64 * 1024 + 10 * REENTRIES_MAX as usize;

/// One record in an encoded snapshot of the lock state.
#[derive(Serialize, Deserialize)]
enum Item<'a> {
    Counters {
        last_session: SessionId,
        last_token: Token,
        last_place: u64,
        last_event: EventNumber,
        leadership: Option<Ballot>,
    },
    /// A snapshot record for one session. Sessions appear in order of their ids.
    Session {
        id: SessionId,
        nonce: Nonce,
        ttl: Millis,
        identity: &'a str,
        about: Cow<'a, About>,
        floor: Sequence,
    },
    /// A snapshot record for one stored answer of the preceding session. Answers appear in order of
    /// sequence numbers.
    Answer {
        sequence: Sequence,
        outcome: Cow<'a, Outcome>,
    },
    /// A snapshot record for one grant. Grants appear in order of lock and token.
    Hold { lock: LockName, hold: Cow<'a, Hold> },
    /// A snapshot record for one waiter. Waiters appear in order of queue position.
    Waiter { place: u64, waiter: Cow<'a, Waiter> },
    /// A snapshot record for a lock that is unavailable for a while after its holder expired. These
    /// appear in order of lock name.
    Closed { lock: LockName, closed: Closed },
    /// The snapshot's end marker, with the number of preceding items.
    End { items: u64 },
    /// A snapshot record for a session that has stopped renewing. These appear in order of id,
    /// after the records of unavailable locks.
    Silent { session: SessionId, spent: Millis },
    /// A snapshot record for a broken grant that the preceding session has not acknowledged. These
    /// follow that session's answers, in order of sequence numbers.
    Broken {
        sequence: Sequence,
        broken: Cow<'a, Broken>,
    },
    /// A snapshot record for a scheduled job. Jobs come last, in order of name.
    Job(Box<Job>),
}

impl State {
    /// Encodes the lock state as a snapshot, in chunks of about 32 KiB.
    pub fn encode(&self) -> impl Iterator<Item = Vec<u8>> {
        let mut items = self.items().zip(1u64..);
        let mut written = 0;
        let version = match self.records_runs {
            true => VERSION_WITH_RUNS,
            false => VERSION,
        };
        let mut head = Some([MAGIC.as_slice(), &[version]].concat());
        let mut ended = false;
        std::iter::from_fn(move || {
            let mut chunk = head.take().unwrap_or_default();
            while chunk.len() < CHUNK_BYTES && !ended {
                let item = match items.next() {
                    Some((item, number)) => {
                        written = number;
                        item
                    }
                    None => {
                        ended = true;
                        Item::End { items: written }
                    }
                };
                postcard::to_extend(&item, &mut chunk)
                    .expect("data made of numbers, texts and options has an encoding");
            }
            (!chunk.is_empty()).then_some(chunk)
        })
    }

    /// A fingerprint of the state: the first half of the SHA-256 of its snapshot.
    #[must_use]
    pub fn digest(&self) -> u128 {
        let mut context = digest::Context::new(&digest::SHA256);
        self.encode().for_each(|chunk| context.update(&chunk));
        let hash = context.finish();
        let half = hash.as_ref().first_chunk().copied();
        u128::from_be_bytes(half.unwrap_or_default())
    }

    fn items(&self) -> impl Iterator<Item = Item<'_>> {
        let counters = Item::Counters {
            last_session: self.last_session,
            last_token: self.last_token,
            last_place: self.last_place,
            last_event: self.last_event,
            leadership: self.leadership,
        };
        let sessions = self.sessions.iter();
        let holds = self.locks.iter().flat_map(|(name, lock)| {
            lock.holds.iter().map(|hold| Item::Hold {
                lock: name.clone(),
                hold: Cow::Borrowed(hold),
            })
        });
        let waiters = self.waiters.iter().map(|(place, waiter)| Item::Waiter {
            place: *place,
            waiter: Cow::Borrowed(waiter),
        });
        let closed = self.closed.iter().map(|(lock, closed)| Item::Closed {
            lock: lock.clone(),
            closed: *closed,
        });
        let silent = self.silent.iter().map(|(session, spent)| Item::Silent {
            session: *session,
            spent: *spent,
        });
        std::iter::once(counters)
            .chain(sessions.flat_map(|(id, session)| session_items(*id, session)))
            .chain(holds)
            .chain(waiters)
            .chain(closed)
            .chain(silent)
            .chain(self.jobs.values().map(|it| Item::Job(it.unpack().into())))
    }
}

fn session_items(id: SessionId, session: &Session) -> impl Iterator<Item = Item<'_>> {
    let first = Item::Session {
        id,
        nonce: session.nonce(),
        ttl: session.ttl(),
        identity: session.identity(),
        about: Cow::Borrowed(session.about()),
        floor: session.floor(),
    };
    let answers = session.answers().iter();
    let answers = answers.map(|(sequence, outcome)| Item::Answer {
        sequence: *sequence,
        outcome: Cow::Borrowed(outcome),
    });
    let broken = session.broken().iter();
    let broken = broken.map(|(sequence, broken)| Item::Broken {
        sequence: *sequence,
        broken: Cow::Borrowed(broken),
    });
    std::iter::once(first).chain(answers).chain(broken)
}
