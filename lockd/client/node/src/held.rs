//! A granted lock, which may since have been released or lost.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockd_client::{
    GuardState, HeldLock, LockGuard, LostReason, ReleaseError, ReleaseOutcome, login,
};
use napi::Status;
use napi::bindgen_prelude::{Either, Uint8Array, spawn};
use napi::threadsafe_function::{ThreadsafeFunction, ThreadsafeFunctionCallMode};
use napi_derive::napi;
use tokio::sync::{RwLock, watch};

use crate::failure::{Failure, loss_text, outcome, span};

/// A lock's name and fencing token.
#[napi(object, object_from_js = false)]
pub struct Granted {
    pub name: String,
    pub token: u64,
}

// The fields have getter methods, because napi's own accessors borrow the object exclusively, and
// so throw while an asynchronous method is running.
#[napi]
pub struct Held {
    locks: Vec<HeldLock>,
    ticket: String,
    slot: u32,
    hold: Arc<Hold>,
}

struct Hold {
    /// The lock's guard; `None` once released. Only the release takes the write lock, so readers
    /// wait for nothing else.
    guard: RwLock<Option<LockGuard>>,
    /// The reason for the lock's loss, if it was lost before it was released.
    loss: OnceLock<LostReason>,
    released: watch::Sender<bool>,
}

impl Held {
    pub(crate) fn new(guard: LockGuard) -> Held {
        Held {
            locks: guard.locks().to_vec(),
            ticket: guard.all_tickets(),
            slot: guard.slot(),
            hold: Arc::new(Hold {
                guard: RwLock::new(Some(guard)),
                loss: OnceLock::new(),
                released: watch::Sender::new(false),
            }),
        }
    }
}

impl Hold {
    /// Returns why the lock was lost, if it was. A later release does not clear the loss.
    fn loss(&self) -> Option<&LostReason> {
        if let Ok(guard) = self.guard.try_read()
            && let Some(GuardState::Lost { reason }) = guard.as_ref().map(LockGuard::state)
        {
            return Some(self.loss.get_or_init(|| reason));
        }
        self.loss.get()
    }

    /// Queues the release ahead of the session's later requests. Returns `false` and does nothing
    /// if the lock is lost or its guard is in use, because only an awaited release handles those.
    fn try_release_without_waiting(&self) -> bool {
        if self.loss().is_some() {
            return false;
        }
        let Ok(mut guard) = self.guard.try_write() else {
            return false;
        };
        self.released.send_replace(true);
        drop(guard.take());
        true
    }

    async fn release(&self) -> Result<(), Failure> {
        self.loss();
        self.released.send_replace(true);
        let Some(guard) = self.guard.write().await.take() else {
            return Ok(());
        };
        let reason = match guard.release().await {
            Ok(ReleaseOutcome::Released) => return Ok(()),
            Ok(ReleaseOutcome::NotHeld) => LostReason::Broken {
                reason: "`lockd break` has taken the lock".to_owned(),
            },
            Err(ReleaseError::SessionLost(reason)) => reason,
            Err(ReleaseError::HeldTooLong) => LostReason::HeldTooLong,
            Err(error) => return Err(Failure::of_kind(error.kind(), &error)),
        };
        Err(Failure::lost(self.loss.get_or_init(|| reason)))
    }
}

#[napi]
impl Held {
    /// Returns the locks in the order in which they were requested.
    #[napi(getter)]
    pub fn locks(&self) -> Vec<Granted> {
        let granted = self.locks.iter().map(|lock| Granted {
            name: lock.name.to_string(),
            token: lock.token.0,
        });
        granted.collect()
    }

    #[napi(getter)]
    pub fn ticket(&self) -> String {
        self.ticket.clone()
    }

    #[napi(getter)]
    pub fn slot(&self) -> u32 {
        self.slot
    }

    /// Returns a connection string or user name with the locks in front of its user.
    #[napi]
    pub fn login(&self, value: String) -> Either<String, Failure> {
        outcome(login::with_locks(&value, &self.locks).map_err(|error| Failure::invalid(&error)))
    }

    /// Returns the reason for the lock's loss, if it was lost.
    #[napi]
    pub fn loss(&self) -> Option<String> {
        self.hold.loss().map(loss_text)
    }

    /// Returns the name of that reason, as `Reason` in `lib/binding.ts` lists it.
    #[napi]
    pub fn reason(&self) -> Option<&'static str> {
        self.hold.loss().map(|reason| match reason {
            LostReason::LeaseRanOut => "lease-ran-out",
            LostReason::Broken { .. } => "broken",
            LostReason::Closed => "closed",
            LostReason::CertificateRefused(_) => "certificate-refused",
            LostReason::HeldTooLong => "held-too-long",
            _ => "session-ended",
        })
    }

    /// Counts the limit `atMost` from now, or removes it. Returns `false` if the lock is lost or
    /// released.
    #[napi]
    pub fn restart_limit(&self, at_most: Option<f64>) -> bool {
        // The caller has checked that the limit is positive, so it can only be too large.
        let limit = at_most.map(|limit| span("atMost", limit).unwrap_or(Duration::MAX));
        let guard = self.hold.guard.try_read().ok();
        let guard = guard.as_deref().and_then(Option::as_ref);
        guard.is_some_and(|guard| guard.restart_limit(limit).is_ok())
    }

    /// Calls `tell` with the reason if the lock is lost before it is released. The callback keeps
    /// neither the lock nor the process alive.
    #[napi]
    pub fn on_loss(&self, tell: ThreadsafeFunction<String, (), String, Status, false, true>) {
        let guard = self.hold.guard.try_read().ok();
        let Some(lost) = guard.and_then(|guard| guard.as_ref().map(LockGuard::lost_owned)) else {
            return;
        };
        let mut released = self.hold.released.subscribe();
        spawn(async move {
            tokio::select! {
                reason = lost => {
                    tell.call(loss_text(reason), ThreadsafeFunctionCallMode::NonBlocking);
                }
                _ = released.wait_for(|released| *released) => {}
            }
        });
    }

    /// Sets the lock's metadata and returns its new version.
    #[napi]
    pub async fn set_metadata(&self, metadata: Either<String, Uint8Array>) -> Either<u64, Failure> {
        let set = match self.hold.guard.read().await.as_ref() {
            Some(guard) => guard.set_metadata(bytes(&metadata)).await,
            None => return Either::B(Failure::lost("it was released")),
        };
        outcome(set.map(|version| version.0).map_err(Failure::from))
    }

    /// Begins the release, or returns `false` if the caller must await `release` instead.
    #[napi]
    pub fn try_release_without_waiting(&self) -> bool {
        self.hold.try_release_without_waiting()
    }

    /// Releases the lock, and waits for the cell to confirm.
    #[napi]
    pub async fn release(&self) -> Either<(), Failure> {
        outcome(self.hold.release().await)
    }
}

/// Returns the bytes of metadata given as text or binary.
pub(crate) fn bytes(metadata: &Either<String, Uint8Array>) -> &[u8] {
    match metadata {
        Either::A(text) => text.as_bytes(),
        Either::B(bytes) => bytes,
    }
}
