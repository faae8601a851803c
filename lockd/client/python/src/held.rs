//! A granted lock, which may since have been released or lost.

use std::sync::{Arc, OnceLock};

use lockd_client::{
    GuardState, HeldLock, LockGuard, LostReason, ReleaseError, ReleaseOutcome, login,
};
use pyo3::prelude::*;
use tokio::sync::{RwLock, watch};

use crate::connected::Connected;
use crate::errors::{Exception, INHERITED};
use crate::operation::Operation;
use crate::process::ProcessLocal;
use crate::seconds::Seconds;

/// A lock's metadata, given by Python as text or bytes.
#[derive(FromPyObject)]
pub(crate) enum Metadata {
    Text(String),
    Bytes(Vec<u8>),
}

impl AsRef<[u8]> for Metadata {
    fn as_ref(&self) -> &[u8] {
        match self {
            Metadata::Text(text) => text.as_bytes(),
            Metadata::Bytes(bytes) => bytes,
        }
    }
}

#[pyclass(frozen)]
pub(crate) struct Held {
    /// The name and fencing token of each lock in the acquisition.
    #[pyo3(get)]
    tokens: Vec<(String, u64)>,
    #[pyo3(get)]
    ticket: String,
    #[pyo3(get)]
    slot: u32,
    /// A copy of the guard's locks, which a forked process can read too.
    locks: Vec<HeldLock>,
    hold: ProcessLocal<Arc<Hold>>,
}

struct Hold {
    connected: Connected,
    /// The lock's guard; `None` once released. Only the release takes the write lock, so readers
    /// wait for nothing else.
    guard: RwLock<Option<LockGuard>>,
    /// The reason for the lock's loss, if it was lost before it was released.
    loss: OnceLock<Loss>,
    released: watch::Sender<bool>,
    /// Becomes true when the Python code declares the lock lost.
    abandoned: watch::Sender<bool>,
}

struct Loss {
    text: String,
    /// The value of the member of `lockd.Reason`, if there is one.
    reason: Option<&'static str>,
}

impl From<&LostReason> for Loss {
    fn from(lost: &LostReason) -> Loss {
        let reason = match lost {
            LostReason::LeaseRanOut => Some("lease-ran-out"),
            LostReason::SessionEnded(_) => Some("session-ended"),
            LostReason::Broken { .. } => Some("broken"),
            LostReason::Closed => Some("closed"),
            LostReason::CertificateRefused(_) => Some("certificate-refused"),
            LostReason::HeldTooLong => Some("held-too-long"),
            _ => None,
        };
        let text = lost.to_string();
        Loss { text, reason }
    }
}

impl Held {
    pub(crate) fn new(guard: LockGuard, connected: Connected) -> Held {
        let locks = guard.locks().iter();
        Held {
            tokens: locks
                .map(|lock| (lock.name.to_string(), lock.token.0))
                .collect(),
            ticket: guard.all_tickets(),
            slot: guard.slot(),
            locks: guard.locks().to_vec(),
            hold: ProcessLocal::new(Arc::new(Hold {
                connected,
                guard: RwLock::new(Some(guard)),
                loss: OnceLock::new(),
                released: watch::Sender::new(false),
                abandoned: watch::Sender::new(false),
            })),
        }
    }
}

impl Hold {
    /// Returns why the lock was lost, if it was. A later release does not clear the loss.
    fn loss(&self) -> Option<&Loss> {
        if let Ok(guard) = self.guard.try_read()
            && let Some(GuardState::Lost { reason }) = guard.as_ref().map(LockGuard::state)
        {
            return Some(self.loss.get_or_init(|| Loss::from(&reason)));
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

    async fn release(&self) -> Result<Option<bool>, Exception> {
        self.loss();
        let Some(guard) = self.guard.write().await.take() else {
            return Ok(None);
        };
        match guard.release().await {
            Ok(ReleaseOutcome::Released) => Ok(None),
            Ok(ReleaseOutcome::NotHeld) => {
                let loss = self.loss.get_or_init(|| Loss {
                    text: "an operator has taken it (`lockd break`)".to_owned(),
                    reason: Some("broken"),
                });
                Err(Exception::lost(&loss.text))
            }
            Err(error) => {
                let lost = match &error {
                    ReleaseError::SessionLost(reason) => reason,
                    ReleaseError::HeldTooLong => &LostReason::HeldTooLong,
                    _ => return Err(error.into()),
                };
                self.loss.get_or_init(|| Loss::from(lost));
                Err(error.into())
            }
        }
    }
}

#[pymethods]
impl Held {
    fn loss(&self, py: Python<'_>) -> Option<String> {
        match self.hold.get() {
            // Release the GIL: `loss` reads the clock, which a forking thread may hold.
            Ok(hold) => py.detach(|| hold.loss().map(|loss| loss.text.clone())),
            Err(_) => Some(INHERITED.to_owned()),
        }
    }

    /// Returns the value of the loss's `lockd.Reason`.
    fn reason(&self, py: Python<'_>) -> Option<&'static str> {
        let hold = self.hold.get().ok()?;
        py.detach(|| hold.loss()?.reason)
    }

    /// Counts `at_most` from this call, or removes the limit. A lost lock stays lost.
    fn restart_limit(&self, py: Python<'_>, at_most: Option<Seconds>) -> Result<(), Exception> {
        let hold = self.hold.get()?;
        let at_most = at_most.map(|seconds| seconds.0);
        py.detach(|| {
            if let Ok(guard) = hold.guard.try_read()
                && let Some(Err(reason)) = guard.as_ref().map(|it| it.restart_limit(at_most))
            {
                hold.loss.get_or_init(|| Loss::from(&reason));
            }
        });
        Ok(())
    }

    /// Returns `value` with the locks in front of its user name.
    fn login(&self, value: &str) -> Result<String, Exception> {
        Ok(login::with_locks(value, &self.locks)?)
    }

    /// Whether the lock was released.
    #[getter]
    fn is_released(&self) -> bool {
        self.hold.get().is_ok_and(|hold| *hold.released.borrow())
    }

    /// Waits until the lock is lost or released, and returns the reason for a loss. The wait does
    /// not keep the lock alive.
    fn lost(&self) -> Result<Operation, Exception> {
        let held = self.hold.get()?;
        let guard = held.guard.try_read().ok();
        let lost = guard.and_then(|guard| guard.as_ref().map(LockGuard::lost_owned));
        let mut released = held.released.subscribe();
        let mut abandoned = held.abandoned.subscribe();
        let hold = Arc::downgrade(held);
        Ok(held.connected.operation(async move {
            if let Some(lost) = lost {
                tokio::select! {
                    reason = lost => return Ok(Some(reason.to_string())),
                    _ = released.wait_for(|released| *released) => {}
                    _ = abandoned.wait_for(|abandoned| *abandoned) => {}
                }
            }
            let hold = hold.upgrade();
            Ok(hold.and_then(|hold| Some(hold.loss()?.text.clone())))
        }))
    }

    /// Reports the lock as lost from now on, although the session still holds it.
    fn abandon(&self, text: String) {
        if let Ok(hold) = self.hold.get() {
            let reason = Some("closed");
            hold.loss.get_or_init(|| Loss { text, reason });
            hold.abandoned.send_replace(true);
        }
    }

    fn set_metadata(&self, metadata: Metadata) -> Result<Operation, Exception> {
        let hold = Arc::clone(self.hold.get()?);
        let connected = hold.connected.clone();
        // A concurrent release of the lock waits until this change of metadata has finished with
        // the guard.
        Ok(connected.background(async move {
            match hold.guard.read().await.as_ref() {
                Some(guard) => Ok(guard.set_metadata(metadata).await?.0),
                None => Err(Exception::lost("it was released")),
            }
        }))
    }

    /// Begins the release, or returns `false` if the caller must await `release` instead.
    fn try_release_without_waiting(&self, py: Python<'_>) -> bool {
        let hold = self.hold.get();
        hold.is_ok_and(|hold| py.detach(|| hold.try_release_without_waiting()))
    }

    /// Releases the lock, and waits for the cell to confirm. A child process that was forked within
    /// a `with` block leaves the lock with its parent.
    fn release(&self) -> Result<Operation, Exception> {
        let Ok(hold) = self.hold.get().cloned() else {
            return Ok(Operation::new(None, async { Ok(None::<bool>) }));
        };
        hold.released.send_replace(true);
        let connected = hold.connected.clone();
        Ok(connected.background(async move { hold.release().await }))
    }
}
