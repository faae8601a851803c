//! The calls that find and end lost holders. They share the connection of the health probes.

use std::time::Duration;

use gateway_core::admission::lost_holders::{Holder, Holders};
use gateway_core::limits::{HOLDERS_LISTED_MAX, LASTING_WORK_TIME};
use gateway_core::net::upstream::CallError;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};

use super::{Admin, Call, get, signed};

impl Holders for Admin {
    async fn holders(&self) -> Result<Vec<Holder>, CallError> {
        let (age, most) = (millis(LASTING_WORK_TIME), HOLDERS_LISTED_MAX as i32);
        let mut holders = Vec::new();
        for row in &self.rows(None, 0, Call::Holders, &[&age, &most]).await? {
            let unsigned = |at| get::<i64>(row, at).map(|it| u64::try_from(it).unwrap_or(0));
            let (token, open_for) = (Token(unsigned(1)?), Duration::from_millis(unsigned(2)?));
            holders.extend(LockName::new(get::<&str>(row, 0)?).map(|lock| Holder {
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
        let (lock, token, age) = (grant.lock.as_str(), signed(grant.token), millis(open_for));
        let rows = self
            .rows(None, 0, Call::EndLost, &[&lock, &token, &age])
            .await?;
        let lines: Result<Vec<&str>, _> = rows.iter().map(|row| get(row, 0)).collect();
        Ok(lines?.join("\n"))
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}
