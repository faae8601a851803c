//! The calls that find and end lost holders. They share the connection of the health probes.

use std::time::Duration;

use gateway_core::admission::lost_holders::{Holder, Holders};
use gateway_core::limits::HOLDERS_LISTED_MAX;
use gateway_core::net::upstream::CallError;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::LockName;

use super::{Admin, signed, token};
use crate::limits::EVICT_PAUSE;
use crate::wire::connection::{field, first};

impl Holders for Admin {
    async fn holders(&self) -> Result<Vec<Holder>, CallError> {
        let (sql, most) = ("call fence.list_holders(?)", (HOLDERS_LISTED_MAX,));
        let mut holders = Vec::new();
        for row in &self.links.poll(sql, most.into()).await? {
            let (token, open_for) = (token(field(row, 1)?), Duration::from_secs(field(row, 2)?));
            let lock = LockName::from_bytes(&field::<Vec<u8>>(row, 0)?);
            holders.extend(lock.map(|lock| Holder {
                grant: VerifiedTicket { lock, token },
                open_for,
            }));
        }
        Ok(holders)
    }

    async fn end_work(
        &self,
        grant: &VerifiedTicket,
        open_for: Duration,
    ) -> Result<String, CallError> {
        // Without a pause, InnoDB would repeat the transactions that it has just listed.
        tokio::time::sleep(EVICT_PAUSE).await;
        let parameters = (grant.lock.as_str(), signed(grant.token), open_for.as_secs());
        let sql = "call fence.end_lost(?, ?, ?)";
        let lines: Vec<u8> = first(&self.links.poll(sql, parameters.into()).await?)?;
        Ok(String::from_utf8_lossy(&lines).into_owned())
    }
}
