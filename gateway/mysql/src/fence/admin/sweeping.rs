//! The database calls with which a sweep removes old marks from MariaDB or MySQL. They use a
//! separate connection, so that no client session waits behind them.

use std::fmt::Write as _;

use gateway_core::admission::sweep::Marks;
use gateway_core::limits::SWEEP_PAGE_MARKS;
use gateway_core::net::upstream::CallError;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};
use mysql_async::{Params, Row};

use super::{Admin, signed, token};
use crate::limits::MYSQL_REMOVALS_MAX;
use crate::wire::connection::{field, first};

impl Admin {
    pub(super) async fn sweep_step(
        &self,
        sql: &str,
        parameters: impl Into<Params>,
    ) -> Result<Vec<Row>, CallError> {
        let mut link = self.sweeper.lock().await;
        self.sweeps.call(&mut link, sql, parameters.into()).await
    }
}

impl Marks for Admin {
    /// Marks are listed in pages; the cursor is the last lock name of the previous page.
    type Cursor = Vec<u8>;

    async fn page(
        &self,
        after: Vec<u8>,
    ) -> Result<(Vec<VerifiedTicket>, Option<Vec<u8>>), CallError> {
        let sql = "call fence.marks_after(?, ?)";
        let rows = self.sweep_step(sql, (&after, SWEEP_PAGE_MARKS)).await?;
        let (mut marks, mut last) = (Vec::with_capacity(rows.len()), Vec::new());
        for row in &rows {
            last = field(row, 0)?;
            let token = token(field(row, 1)?);
            marks.extend(LockName::from_bytes(&last).map(|lock| VerifiedTicket { lock, token }));
        }
        let has_more = rows.len() >= SWEEP_PAGE_MARKS && last > after;
        Ok((marks, has_more.then_some(last)))
    }

    async fn raise_horizon(&self, to: Token) -> Result<(), CallError> {
        let raised = self.sweep_step("call fence.raise_horizon(?)", (signed(to),));
        raised.await.map(drop)
    }

    async fn remove(&self, ended: &[VerifiedTicket]) -> Result<u64, CallError> {
        let mut removed = 0_u64;
        for marks in ended.chunks(MYSQL_REMOVALS_MAX) {
            let mut lines = String::new();
            for mark in marks {
                // Formatting into a `String` cannot fail, so the result is ignored.
                let _ = writeln!(lines, "{:020}{}", signed(mark.token), mark.lock.as_str());
            }
            let rows = self.sweep_step("call fence.remove_marks(?)", (lines,));
            removed = removed.saturating_add(first(&rows.await?)?);
        }
        Ok(removed)
    }

    async fn compact(&self) -> Result<(), CallError> {
        let removed = self.sweep_step("call fence.remove_orphans()", ());
        removed.await.map(drop)
    }
}

// The list of marks for one call of `fence.remove_marks` must fit into its BLOB parameter.
const _: () = assert!(MYSQL_REMOVALS_MAX * (20 + 256 + 1) < 1 << 16);
