//! [`Begin`](super::Begin) for sqlx. Its versions have unrelated types, so macros repeat the code
//! for each version and kind of server.

#![allow(unused_macros, reason = "the macros serve optional features")]

/// Runs `future` to its end in a task, even if the caller is cancelled.
///
/// sqlx's `begin` is not cancel-safe: dropped after it has sent `BEGIN`, it returns the connection
/// to the pool with an open transaction, and the next user's writes are never committed.
#[allow(dead_code, reason = "it serves optional features")]
async fn uncancelled<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    match tokio::runtime::Handle::try_current() {
        Ok(runtime) => {
            runtime
                .spawn(tracing::Instrument::in_current_span(future))
                .await
        }
        Err(_) => Ok(future.await),
    }
}

/// Implements `Begin` for one kind of server, with the module's `library` and `present`.
macro_rules! implement_begin {
    ($server:ident, $connection:ident) => {
        use self::library::pool::{Pool, PoolConnection};
        use self::library::{Executor as _, Row as _, Transaction, $connection, $server};

        use crate::begin::answers::{self, failed};
        use crate::begin::sqlx::uncancelled;
        use crate::begin::{Begin, BeginError, Beginning, Tickets};
        use crate::fence::FenceRefusal;

        implement_begin!(&'c mut $connection => Transaction<'c, $server>);
        implement_begin!(&'c mut PoolConnection<$server> => Transaction<'c, $server>);

        impl Begin for &Pool<$server> {
            type Transaction = Transaction<'static, $server>;

            fn begin_fenced<'a>(
                self,
                tickets: Option<Tickets<'a>>,
            ) -> Beginning<'a, Self::Transaction>
            where
                Self: 'a,
            {
                let beginning = library::Acquire::begin(self);
                Box::pin(async move {
                    let begun = uncancelled(beginning).await.map_err(failed)?;
                    begun.map_err(failed)?.begin_fenced(tickets).await
                })
            }
        }

        impl Begin for Transaction<'_, $server> {
            type Transaction = Self;

            fn begin_fenced<'a>(mut self, tickets: Option<Tickets<'a>>) -> Beginning<'a, Self>
            where
                Self: 'a,
            {
                Box::pin(async move {
                    if let Some(tickets) = tickets {
                        present(&mut self, tickets).await?;
                    }
                    Ok(self)
                })
            }
        }

        pub(in crate::begin) fn refusal(
            error: &(dyn std::error::Error + 'static),
        ) -> Option<FenceRefusal> {
            let error = error.downcast_ref::<Box<dyn library::error::DatabaseError>>()?;
            FenceRefusal::from_sqlstate(&error.code()?)
        }
    };
    ($source:ty => $transaction:ty) => {
        impl<'c> Begin for $source {
            type Transaction = $transaction;

            fn begin_fenced<'a>(self, tickets: Option<Tickets<'a>>) -> Beginning<'a, $transaction>
            where
                Self: 'a,
            {
                let beginning = library::Acquire::begin(self);
                Box::pin(async move {
                    let transaction = beginning.await.map_err(failed)?;
                    transaction.begin_fenced(tickets).await
                })
            }
        }
    };
}

macro_rules! postgres {
    ($sqlx:ident) => {
        use ::$sqlx as library;

        implement_begin!(Postgres, PgConnection);

        async fn present(on: &mut PgConnection, tickets: Tickets<'_>) -> Result<(), BeginError> {
            let present = library::query(answers::POSTGRES_PRESENT).bind(tickets.0);
            let passes = on.fetch_one(present).await.map_err(failed)?;
            answers::check_passes(passes.try_get(0).map_err(failed)?)?;
            let scope = on.fetch_one(answers::POSTGRES_SCOPE).await;
            answers::check_scope(scope.map_err(failed)?.try_get(0).map_err(failed)?)
        }
    };
}

/// `$as_text` turns a `String` into a statement that sqlx sends as plain text.
macro_rules! mysql {
    ($sqlx:ident, $as_text:expr) => {
        use ::$sqlx as library;

        implement_begin!(MySql, MySqlConnection);

        async fn present(on: &mut MySqlConnection, tickets: Tickets<'_>) -> Result<(), BeginError> {
            let present = answers::mysql_present(tickets)?;
            let presented = on.execute($as_text(&present)).await.map_err(failed)?;
            let scope = on.fetch_one(answers::MYSQL_SCOPE).await.map_err(failed)?;
            // The type of a user variable differs between servers.
            let scope = scope.try_get_unchecked(0).map_err(failed)?;
            answers::check_mysql(presented.rows_affected(), scope)
        }
    };
}

#[cfg(feature = "sqlx-postgres")]
pub(super) mod postgres {
    postgres!(sqlx);
}

#[cfg(feature = "sqlx-mysql")]
pub(super) mod mysql {
    mysql!(sqlx, String::as_str);
}

#[cfg(feature = "sqlx09-postgres")]
pub(super) mod postgres09 {
    postgres!(sqlx09);
}

#[cfg(feature = "sqlx09-mysql")]
pub(super) mod mysql09 {
    mysql!(sqlx09, sqlx09::AssertSqlSafe::<&str>);
}
