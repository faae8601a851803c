//! Admits tickets to the fence that lives in Redis's data: raises their marks and writes their
//! watch keys.

use gateway_core::net::upstream::CallError;
use lockd_fence::admission::{Admitted, Era};
use lockd_fence::set::{TicketSet, VerifiedTicket};

use super::{watch_key, watch_value};
use crate::config::RedisConfig;
use crate::fence::hash::{Connected, locks};
use crate::fence::mark::Mark;
use crate::fence::state::mark_field;
use crate::rules::FENCE_KEY;
use crate::wire::link::Batch;

/// Seconds after which a watch key expires, so that keys of finished locks do not pile up. It is
/// never extended, because that would abort the transactions of the connections that watch it.
const WATCH_KEY_SECONDS: &str = "60";

/// Admits a set of tickets in a transaction of its own, and returns the era if it succeeded.
/// `confirmed` has the tickets that the lock service has confirmed during this admission.
pub(crate) async fn admit(
    c: &mut Connected,
    config: &RedisConfig,
    set: &TicketSet,
    confirmed: &[VerifiedTicket],
) -> Result<(Admitted, Option<Era>), CallError> {
    loop {
        let mut state = c.look(&locks(set)).await?;
        state.require_rules(config)?;
        let Some((era, _)) = state.era else {
            return Ok((Admitted::Unseeded, None));
        };
        if let Some(answer) = state.obstacle(set, &state.marks) {
            return Ok((answer, None));
        }
        // If the server does not reveal its replication history, a failover could lose marks
        // unnoticed. The lock service must then confirm every ticket.
        let is_open = |ticket: &&VerifiedTicket| !state.has_history && !confirmed.contains(ticket);
        if let Some(ticket) = set.tickets().iter().find(is_open) {
            return Ok((Admitted::Unknown(era, ticket.clone()), None));
        }
        let mut batch = Batch::default();
        let admitted = raise(&mut batch, set, &mut state.marks, era);
        if c.transact(&batch).await? {
            return Ok((admitted, Some(era)));
        }
    }
}

/// Adds the commands that admit a set of tickets, and updates their `marks`.
pub(crate) fn raise(
    batch: &mut Batch,
    set: &TicketSet,
    marks: &mut [Option<Mark>],
    era: Era,
) -> Admitted {
    let mut admitted = Admitted::Done;
    for (ticket, before) in set.tickets().iter().zip(marks) {
        let (key, value) = (watch_key(&ticket.lock), watch_value(ticket, era));
        let mark = Mark::new(ticket.token, era);
        if before.as_ref() == Some(&mark) {
            // Write the watch key only if it is missing, because a write would abort the
            // transactions of other connections with this ticket.
            batch.add(&["SET", &key, &value, "EX", WATCH_KEY_SECONDS, "NX"]);
            continue;
        }
        batch.add(&["SET", &key, &value, "EX", WATCH_KEY_SECONDS]);
        batch.add(&["HSET", FENCE_KEY, &mark_field(&ticket.lock), &mark.text()]);
        if before
            .replace(mark)
            .is_some_and(|it| it.token < ticket.token)
        {
            admitted = Admitted::Advanced;
        }
    }
    admitted
}
