//! Lets the survey and the probes of the primary take turns on one connection, because a small
//! server has few to spare.

use std::sync::{Arc, PoisonError, Weak};

use tokio::sync::Mutex;

use super::{Call, Found, Probe, Prober};
use crate::net::upstream::CallError;

/// A handle to a connection, which closes when one of its probes breaks or is cancelled.
#[derive(Clone)]
pub(super) struct SharedProber(Arc<Slot>);

struct Slot(Mutex<Option<Box<dyn Prober>>>);

impl SharedProber {
    pub(super) fn new(prober: Box<dyn Prober>) -> SharedProber {
        SharedProber(Arc::new(Slot(Mutex::new(Some(prober)))))
    }
}

impl Prober for SharedProber {
    fn probe(&mut self) -> Call<'_, Probe> {
        Box::pin(async {
            let mut slot = self.0.0.lock().await;
            let closed = || CallError::Broken("an earlier probe has failed".into());
            let mut prober = slot.take().ok_or_else(closed)?;
            let answer = prober.probe().await;
            if matches!(
                answer,
                Ok(_) | Err(CallError::Server(_) | CallError::Failed(_))
            ) {
                *slot = Some(prober);
            }
            answer
        })
    }
}

/// The survey's connection to the primary. The offer does not keep that connection open.
#[derive(Debug, Default)]
pub(super) struct Offer(std::sync::Mutex<Option<(Found, Weak<Slot>)>>);

impl Offer {
    /// Offers a connection to this server, or with `None` withdraws the offer.
    pub(super) fn set(&self, offered: Option<(&Found, &SharedProber)>) {
        let offered = offered.map(|(found, it)| (found.clone(), Arc::downgrade(&it.0)));
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = offered;
    }

    /// Returns the offered connection, if it is open and leads to this server.
    pub(super) fn get(&self, wanted: &Found) -> Option<SharedProber> {
        let offered = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, slot) = offered.as_ref().filter(|(found, _)| found == wanted)?;
        let slot = slot.upgrade()?;
        let is_closed = slot.0.try_lock().is_ok_and(|it| it.is_none());
        (!is_closed).then_some(SharedProber(slot))
    }
}
