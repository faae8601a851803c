//! Implements each step of the sweep of old marks by calling a function in `sql/sweep.sql`, over a
//! separate database connection.

use gateway_core::admission::sweep::Marks;
use gateway_core::limits::{ADMIN_CALL_TIMEOUT, SWEEP_PAGE_MARKS};
use gateway_core::net::upstream::CallError;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};

use super::{Admin, Call, forsake, get, server_error, signed};
use crate::limits::COMPACTION_TIMEOUT;

impl Marks for Admin {
    /// Marks are listed in pages; the cursor is the last lock name of the previous page.
    type Cursor = String;

    async fn page(
        &self,
        after: String,
    ) -> Result<(Vec<VerifiedTicket>, Option<String>), CallError> {
        let most = i32::try_from(SWEEP_PAGE_MARKS).unwrap_or(i32::MAX);
        let rows = self
            .rows(None, 0, Call::MarksAfter, &[&after, &most])
            .await?;
        let mut marks = Vec::with_capacity(rows.len());
        for row in &rows {
            let (lock, token) = (LockName::new(get(row, 0)?), get::<i64>(row, 1)?);
            // Skip a row with an invalid lock name or token: no gateway wrote it, so no gateway
            // removes it.
            if let (Ok(lock), Ok(token)) = (lock, u64::try_from(token).map(Token)) {
                marks.push(VerifiedTicket { lock, token });
            }
        }
        let last = rows.last().filter(|_| rows.len() >= SWEEP_PAGE_MARKS);
        Ok((marks, last.map(|row| get(row, 0)).transpose()?))
    }

    async fn raise_horizon(&self, to: Token) -> Result<(), CallError> {
        let to = signed(to);
        self.row(0, Call::RaiseHorizon, &[&to]).await.map(drop)
    }

    async fn remove(&self, ended: &[VerifiedTicket]) -> Result<u64, CallError> {
        let locks: Vec<_> = ended.iter().map(|mark| mark.lock.as_str()).collect();
        let tokens: Vec<_> = ended.iter().map(|mark| signed(mark.token)).collect();
        let row = self.row(0, Call::RemoveMarks, &[&locks, &tokens]).await?;
        Ok(u64::try_from(get::<i64>(&row, 0)?).unwrap_or(0))
    }

    async fn compact(&self) -> Result<(), CallError> {
        let link = self.link(0, Call::RemoveMarks)?;
        let connected = self.connected(link).await?;
        for table in ["hw", "epoch", "session"] {
            // Send all statements in one message, so that a gateway that is paused midway cannot
            // keep a table locked.
            let sql = format!(
                "select fence.compact('{table}', false); set local statement_timeout = {}; \
                 select fence.compact('{table}', true)",
                COMPACTION_TIMEOUT.as_millis()
            );
            let compacting = connected.client.batch_execute(&sql);
            match tokio::time::timeout(ADMIN_CALL_TIMEOUT, compacting).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    let error = server_error(&error);
                    tracing::info!(
                        %error,
                        table,
                        "cannot compact a table of the fence; the next sweep will try again"
                    );
                }
                Err(_) => {
                    forsake(link, &connected).await;
                    return Err(CallError::Timeout);
                }
            }
        }
        Ok(())
    }
}
