//! A fixture for long logs. Unlike [`Bench`], it checks no invariants between commands.

use ring::digest::{Context, SHA256};

use super::*;

pub(super) const SESSIONS: u64 = 8;

#[derive(Clone)]
pub(super) struct Log {
    pub(super) state: State,
    /// The session and sequence number of each acquisition that was requested.
    pub(super) requested: Vec<(u64, Sequence)>,
    sequence: u64,
    /// A hash of all effects, if they are recorded.
    transcript: Option<Context>,
}

impl Log {
    pub(super) fn new() -> Log {
        Log {
            state: Bench::new(SESSIONS).state,
            requested: Vec::new(),
            sequence: 0,
            transcript: None,
        }
    }

    pub(super) fn recorded() -> Log {
        Log {
            transcript: Some(Context::new(&SHA256)),
            ..Log::new()
        }
    }

    pub(super) fn apply(&mut self, command: Command) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.state.apply(command, &mut effects);
        steps::count(1 + effects.len());
        self.record_effects(&effects);
        effects
    }

    pub(super) fn request(&mut self, session: u64, operation: Operation) -> Vec<Effect> {
        self.sequence += 1;
        let acknowledged = self.sequence.saturating_sub(3);
        self.apply(request(session, self.sequence, acknowledged, operation))
    }

    pub(super) fn acquire(&mut self, session: u64, acquire: Acquire) -> Vec<Effect> {
        self.requested.push((session, Sequence(self.sequence + 1)));
        self.request(session, Operation::Acquire(acquire))
    }

    /// Returns the first lock that an acquisition holds.
    pub(super) fn held(&self, session: u64, acquire: Sequence) -> Option<(LockName, Token)> {
        let session = self.state.sessions.get(&SessionId(session))?;
        let (lock, token) = session.acquisitions().get(&acquire)?.held().next()?;
        Some((lock.clone(), token))
    }

    /// Releases an acquisition, or cancels it if it waits.
    pub(super) fn end(&mut self, session: u64, acquire: Sequence) {
        match self.held(session, acquire) {
            Some((_, token)) => self.request(session, Operation::Release { acquire, token }),
            None => self.request(session, Operation::Cancel { acquire }),
        };
    }

    pub(super) fn expire(&mut self, session: SessionId) {
        self.apply(Command::Expire {
            session,
            leadership: leadership(1),
        });
    }

    pub(super) fn reopen_all(&mut self) {
        for (lock, Closed { token, .. }) in self.state.closed.clone() {
            self.apply(Command::Reopen {
                lock,
                token,
                leadership: leadership(1),
            });
        }
    }

    /// Continues from a snapshot, as a restarted node does.
    pub(super) fn restart(&mut self) {
        let mut decoder = snapshot::Decoder::default();
        for chunk in self.state.encode().collect::<Vec<_>>() {
            decoder.feed(&chunk).expect("a valid snapshot");
            self.record(&chunk);
        }
        self.state = decoder.finish().expect("a whole snapshot");
    }

    pub(super) fn record(&mut self, value: &impl serde::Serialize) {
        if let Some(transcript) = &mut self.transcript {
            transcript.update(&postcard::to_vec(value).expect("an encoding"));
        }
    }

    pub(super) fn record_effects(&mut self, effects: &[Effect]) {
        if let Some(transcript) = &mut self.transcript {
            transcript.update(format!("{effects:?}").as_bytes());
        }
    }

    /// Returns a fingerprint of the recorded values and the final snapshot.
    pub(super) fn digest(mut self) -> u64 {
        self.record(&self.state.digest());
        let hash = self.transcript.expect("a recorded log").finish();
        u64::from_be_bytes(*hash.as_ref().first_chunk().expect("32 bytes"))
    }
}
