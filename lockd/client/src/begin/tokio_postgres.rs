//! [`Begin`] for tokio-postgres.

use std::error::Error;

use tokio_postgres::error::DbError;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, Transaction};

use super::answers::{POSTGRES_PRESENT, POSTGRES_SCOPE, check_passes, check_scope, failed};
use super::{Begin, Beginning, Tickets};
use crate::fence::FenceRefusal;

fn first_value(rows: &[Row]) -> Option<&str> {
    rows.first()?.try_get(0).ok()
}

impl<'c> Begin for &'c mut Client {
    type Transaction = Transaction<'c>;

    fn begin_fenced<'a>(self, tickets: Option<Tickets<'a>>) -> Beginning<'a, Transaction<'c>>
    where
        Self: 'a,
    {
        Box::pin(async move {
            let transaction = self.transaction().await.map_err(failed)?;
            transaction.begin_fenced(tickets).await
        })
    }
}

impl Begin for Transaction<'_> {
    type Transaction = Self;

    fn begin_fenced<'a>(self, tickets: Option<Tickets<'a>>) -> Beginning<'a, Self>
    where
        Self: 'a,
    {
        Box::pin(async move {
            let Some(Tickets(tickets)) = tickets else {
                return Ok(self);
            };
            // `query_typed` prepares nothing, so both statements share one round trip.
            let parameters: &[(&(dyn ToSql + Sync), Type)] = &[(&tickets, Type::TEXT)];
            let (passes, scope) = tokio::join!(
                biased;
                self.query_typed(POSTGRES_PRESENT, parameters),
                self.query_typed(POSTGRES_SCOPE, &[]),
            );
            check_passes(first_value(&passes.map_err(failed)?).unwrap_or_default())?;
            check_scope(first_value(&scope.map_err(failed)?))?;
            Ok(self)
        })
    }
}

pub(super) fn refusal(error: &(dyn Error + 'static)) -> Option<FenceRefusal> {
    FenceRefusal::from_sqlstate(error.downcast_ref::<DbError>()?.code().code())
}
