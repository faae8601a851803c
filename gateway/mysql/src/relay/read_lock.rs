//! Tells whether a login's connection holds a global read lock, which the server does not report.
//! In doubt it holds none.

use crate::wire::command::{Command, EXECUTE, PREPARE};
use crate::wire::statement::ReadLock;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadLockState {
    held: Option<ReadLock>,
    /// The lock that the latest command takes if it succeeds.
    requested: Option<ReadLock>,
    /// The lock that the statement takes which the latest command has prepared.
    prepared: Option<ReadLock>,
    /// Whether any statement that the connection has prepared may release a lock.
    has_prepared_release: bool,
}

impl ReadLockState {
    pub(super) fn is_held(self) -> bool {
        self.held.is_some()
    }

    /// Notes a forwarded command that the server will answer. A release counts at once, because a
    /// text can fail after it.
    pub(super) fn sent(&mut self, command: Command<'_>) {
        let prepared = self.prepared.take();
        self.requested = None;
        match command.payload().split_first() {
            Some((&PREPARE, text)) => {
                let locks = [ReadLock::Flush, ReadLock::BackupStage];
                self.has_prepared_release |= locks.iter().any(|it| it.may_be_released_by(text));
                self.prepared = ReadLock::taken_by(text);
            }
            // Drivers that prepare every statement execute it with their next command.
            Some((&EXECUTE, _)) => {
                self.held.take_if(|_| self.has_prepared_release);
                self.requested = prepared;
            }
            _ => {
                let text = command.query_text().unwrap_or_default();
                self.held.take_if(|lock| lock.may_be_released_by(text));
                self.requested = ReadLock::taken_by(text);
            }
        }
    }

    /// Notes the outcome of the latest command.
    pub(super) fn answered(&mut self, has_succeeded: bool) {
        let taken = self.requested.take().filter(|_| has_succeeded);
        self.held = taken.or(self.held);
    }
}
