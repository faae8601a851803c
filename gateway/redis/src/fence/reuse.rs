//! Reuses a connection's admission when the connection presents the same tickets again.
//!
//! One read of the fence shows whether a new admission would change anything. If not, the read
//! replaces it, and also confirms the server's history. This module refuses nothing and writes
//! nothing: a stale ticket, a new era, other rules or an error all lead to an ordinary admission.

use std::sync::Arc;
use std::time::Duration;

use lockd_client::{Time, now};
use lockd_fence::admission::Era;
use lockd_fence::set::TicketSet;
use tokio::sync::OnceCell;

use super::admin::Admin;
use super::hash::{Registration, locks};
use super::history;
use super::state::{Reading, State};
use crate::wire::link::Batch;
use crate::wire::pipeline::{Pipeline, Replies};

/// How long an idle connection keeps the admission of its cleared tickets. A kept registration
/// counts towards its lock's limit and keeps the sweep from removing the mark, and the `WATCH` of
/// the data fence is useless once its key has expired.
pub(crate) const KEPT_IDLE_MAX: Duration = Duration::from_secs(10);

/// The result of a connection's last admission.
#[derive(Clone, Copy)]
pub(super) enum Kept<'a> {
    /// With the access list: the user as which the connection is logged in.
    Registration(&'a Registration),
    /// With the data fence: the era of the admission.
    Era(Era),
}

impl Kept<'_> {
    /// Whether the fence already is as an admission of `set` would leave it.
    fn is_current(self, set: &TicketSet, state: &State, run_id: &str) -> bool {
        let Some((era, _)) = state.era.filter(|_| state.has_history) else {
            return false;
        };
        set.tickets().iter().enumerate().all(|(at, ticket)| {
            let Some(Some(mark)) = state.marks.get(at) else {
                return false;
            };
            let is_own = match self {
                Kept::Registration(own) => {
                    own.run_id == run_id && mark.registered.iter().any(|it| it.name == own.name)
                }
                Kept::Era(own) => own == era,
            };
            is_own && (mark.token, mark.era) == (ticket.token, era)
        })
    }
}

/// One attempt to reuse an admission.
pub(crate) struct Reuse<'a> {
    kept: Kept<'a>,
    confirmed: OnceCell<Option<Time>>,
}

impl<'a> Reuse<'a> {
    pub(super) fn new(kept: Kept<'a>) -> Reuse<'a> {
        Reuse {
            kept,
            confirmed: OnceCell::new(),
        }
    }

    /// Returns whether the kept admission of `set` still holds. Only the first call reads the
    /// fence.
    pub(super) async fn succeeds(&self, admin: &Arc<Admin>, set: &TicketSet) -> bool {
        let confirmed = self.confirmed.get_or_init(|| self.check(admin, set));
        confirmed.await.is_some()
    }

    /// Returns the time until which the server's history is confirmed, if the reuse has succeeded.
    pub(super) fn confirmed(self) -> Option<Time> {
        self.confirmed.into_inner().flatten()
    }

    async fn check(&self, admin: &Arc<Admin>, set: &TicketSet) -> Option<Time> {
        let reading = Reading::of(&locks(set), admin.config.is_in_data());
        let (asked, mut commands) = (now(), Batch::default());
        reading.add_to(&mut commands);
        let open = || {
            let admin = Arc::clone(admin);
            Pipeline::open(async move { admin.link().await })
        };
        let Replies { run_id, values } = admin.reader.call(open, commands).await?;
        let state = reading.parse(&run_id, values).ok()??;
        let holds = state.has_rules(&admin.config) && self.kept.is_current(set, &state, &run_id);
        holds.then(|| history::expiry(asked))
    }
}
