//! The initial state of a cell, above all of one that replaces a lost cell.
//!
//! Clients of the lost cell may know a newer state than the backup. So no client may resume a
//! session of the backup; the session keeps its locks until its TTL has passed. Locks that were
//! granted later are in no backup. So a restored cell first *pauses*: it grants nothing until the
//! longest TTL has passed. A session of that length, which no client can renew, stands for the
//! pause. It ends by the same rules as all others, however often the leader changes. An operator
//! can end the pause early, which is an ordinary expiry in the log.
//!
//! No number is given out twice: not one that the lost cell gave out after the backup, and not one
//! of a cell that was restored before. Within its era, a counter stays behind the clock, which
//! advances by 2^17 numbers a second. So a restore sets each counter to the clock. A cell whose
//! tokens have to be above those of another one begins in the next era, at the clock as well. The
//! era is the upper 15 bits of a token.
//!
//! The identities of the backup's sessions get the prefix `lost: `. The lost cell may have granted
//! their locks again, so a gateway does not accept such a holder as proof that a token is current.

use lockd_protocol::client::{About, EndReason, LOST_PREFIX};
use lockd_protocol::limits::TOKEN_COUNTER_BITS;
use lockd_protocol::{EventNumber, Millis, Nonce, SessionId, Token};

use super::State;

/// The identity of a placeholder session in a restored cell. No lock is granted until that session
/// expires.
const PAUSE: &str = "lost: all others";
const PAUSE_NONCE: Nonce = Nonce(u128::MAX);

/// The beginning of 2026 in seconds since 1970: the origin from which a restored cell derives its
/// counters from the wall clock.
const FIRST_SECOND: u64 = 1_767_225_600;

/// Log2 of the assumed bound on how many tokens or other counter values a cell issues per second,
/// on average.
const NUMBERS_A_SECOND_BITS: u32 = 17;

const ERA: u64 = 1 << TOKEN_COUNTER_BITS;

impl State {
    /// Builds an empty state whose first grant gets the token after `last_token`.
    #[must_use]
    pub fn after(last_token: Token) -> State {
        State {
            last_token,
            ..State::default()
        }
    }

    /// Builds an empty state whose tokens begin in the era after that of `token`, and above those
    /// of any cell that began in that era before `now` (seconds since 1970). With a `pause`,
    /// nothing is granted until it is over. Returns `None` if no era is left.
    #[must_use]
    pub fn above(token: Token, now: u64, pause: Option<Millis>) -> Option<State> {
        let state = State::after(Token(token.next_era()?.0 + clock(now)));
        match pause {
            None => Some(state),
            Some(pause) => state.paused(pause).ok(),
        }
    }

    /// Builds the initial state of a cell restored at `now` (seconds since 1970). With a `pause`,
    /// locks stay with their last known holders, and nothing is granted until the pause is over.
    /// Without one, the state has no sessions or locks. The records of jobs stay in both cases.
    ///
    /// # Errors
    /// If the numbers are used up, or there are too many sessions.
    pub fn restored(mut self, now: u64, pause: Option<Millis>) -> Result<State, &'static str> {
        let counters = State {
            last_token: Token(skip(self.last_token.0, now)?),
            last_session: SessionId(skip(self.last_session.0, now)?),
            last_event: EventNumber(skip(self.last_event.0, now)?),
            last_place: skip(self.last_place, now)?,
            jobs: std::mem::take(&mut self.jobs),
            records_runs: self.records_runs,
            ..State::default()
        };
        match pause {
            None => Ok(counters),
            Some(pause) => self.disowned(counters).paused(pause),
        }
    }

    /// Returns whether the cell is still in the pause after a restore, in which it grants no locks.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.sessions_of(PAUSE) > 0
    }

    /// Returns the placeholder session whose TTL times the pause after a restore, while that pause
    /// lasts.
    #[must_use]
    pub fn pause_session(&self) -> Option<SessionId> {
        let session = self.nonces.get(&PAUSE_NONCE).copied();
        session.filter(|session| self.identity_of(*session) == Some(PAUSE))
    }

    /// Returns whether the session was taken from the backup of a lost cell, so that no client can
    /// resume it.
    #[must_use]
    pub fn is_disowned(&self, session: SessionId) -> bool {
        let identity = self.identity_of(session);
        identity.is_some_and(|identity| identity.starts_with(LOST_PREFIX))
    }

    fn disowned(mut self, counters: State) -> State {
        self.end_what_holds_nothing();
        let mut state = State {
            locks: self.locks,
            hold_count: self.hold_count,
            closed: self.closed,
            ..counters
        };
        for (id, mut session) in self.sessions {
            let identity = state
                .accounts
                .intern(&format!("{LOST_PREFIX}{}", session.identity()));
            let nonce = Nonce(!u128::from(id.0));
            session.disown(nonce, identity);
            state.accounts.add(&mut session);
            state.nonces.insert(nonce, id);
            state.sessions.insert(id, session);
        }
        state
    }

    fn paused(mut self, pause: Millis) -> Result<State, &'static str> {
        let about = About::described("no lock is granted until this session has ended");
        let opened = self.open(PAUSE_NONCE, pause, PAUSE, about);
        opened.map_err(|_| {
            "the backup has the maximum number of sessions, and the restore needs one more for its \
             pause in granting locks: use another backup"
        })?;
        Ok(self)
    }

    fn end_what_holds_nothing(&mut self) {
        let mut effects = Vec::new();
        // Remove waiters last to first, so that no removal grants a lock to a later waiter.
        let waiters = self.waiters.values().rev();
        let waiters: Vec<_> = waiters.map(|w| (w.session, w.sequence)).collect();
        for (session, acquire) in waiters {
            self.time_out(session, acquire, &mut effects);
            effects.clear();
        }
        let idle = self.sessions.iter();
        let idle = idle.filter(|(_, session)| session.acquisitions().is_empty());
        for session in idle.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end_session(session, EndReason::Closed, &mut effects);
            effects.clear();
        }
    }
}

/// Advances a counter of the lost cell past every number that any cell can have issued by `now`. A
/// counter that is ahead of the clock continues in the next era.
fn skip(counter: u64, now: u64) -> Result<u64, &'static str> {
    let clock = clock(now);
    let counted = counter % ERA;
    if clock > counted {
        return Ok(counter - counted + clock);
    }
    let era = Token(counter).next_era().ok_or(
        "the cell's token or session numbers are used up, so the restored cell cannot continue \
         above them",
    )?;
    Ok(era.0 + clock)
}

/// Returns the highest value that a counter can have reached within its era at the wall-clock time
/// `now`.
fn clock(now: u64) -> u64 {
    let seconds = now.saturating_sub(FIRST_SECOND);
    let clock = seconds.saturating_mul(1 << NUMBERS_A_SECOND_BITS);
    // Ignore a wall clock whose reading overflows the lower bits of a token: it must be wrong.
    if clock < ERA { clock } else { 0 }
}
