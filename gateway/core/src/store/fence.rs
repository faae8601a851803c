//! The embedded store's fence within one transaction: the marks, and the horizon that replaces
//! removed marks.
//!
//! A mark is never lower than any token that was admitted for its lock. A lock without a mark may
//! have had one up to the horizon, so the lock service must confirm any of its tickets at or below
//! the horizon. A confirmation counts only in the era in which it was requested. A sweep removes
//! only marks from earlier eras, whose tokens were granted before that request.

use lockd_fence::admission::Era;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_fence::{TokenOrder, standing};
use lockd_protocol::types::Token;
use redb::{ReadTransaction, ReadableTable, Table, TableDefinition, WriteTransaction};

type MarksTable = TableDefinition<'static, &'static str, u64>;

/// The table of marks in a store from which no old marks were ever removed. Older gateways can open
/// such a store.
const COMPLETE_MARKS: MarksTable = TableDefinition::new("marks-1");

/// The table that holds the marks once the first sweep of old marks has run.
const SWEPT_MARKS: MarksTable = TableDefinition::new("marks-2");

/// An empty table that replaces [`COMPLETE_MARKS`] at the first sweep. Its different type makes
/// older gateways refuse the store: they know no horizon, and would accept stale tickets whose
/// marks were removed.
const BARRIER: TableDefinition<'_, (), ()> = TableDefinition::new("marks-1");

/// A table with one row, the fence's era and horizon. The first sweep of old marks writes it.
const HORIZON: TableDefinition<'_, (), (i64, u64)> = TableDefinition::new("horizon-2");

/// The table of locks whose marks were set during the current era to a token at or below the
/// horizon.
const RECENT: TableDefinition<'_, &str, ()> = TableDefinition::new("recent-2");

/// The reason why a set of tickets is not admitted.
#[derive(Debug)]
pub(super) enum Rejection {
    Stale(Refusal),
    /// A sweep may have removed the marks of these tickets, so the lock service must confirm that
    /// they are still granted.
    Unconfirmed(Era, Vec<VerifiedTicket>),
}

/// A view of the embedded store's fence within one database transaction.
pub(super) struct Fence<T> {
    pub(super) marks: T,
    /// The fence's current era, which is 0 until the first sweep of old marks.
    era: Era,
    horizon: Token,
}

/// Creates the fence's tables in a new store, or adds the missing tables to a store that an older
/// gateway wrote.
pub(super) fn create(transaction: &WriteTransaction) -> Result<(), redb::Error> {
    transaction.open_table(RECENT)?;
    for_writing(transaction).map(drop)
}

pub(super) fn for_reading(
    snapshot: &ReadTransaction,
) -> Result<Fence<redb::ReadOnlyTable<&'static str, u64>>, redb::Error> {
    let (era, horizon, table) = state(&snapshot.open_table(HORIZON)?)?;
    Ok(Fence {
        marks: snapshot.open_table(table)?,
        era,
        horizon,
    })
}

pub(super) fn for_writing(
    transaction: &WriteTransaction,
) -> Result<Fence<Table<'_, &'static str, u64>>, redb::Error> {
    let (era, horizon, table) = state(&transaction.open_table(HORIZON)?)?;
    Ok(Fence {
        marks: transaction.open_table(table)?,
        era,
        horizon,
    })
}

/// Returns the fence's era and horizon, and the table that contains its marks.
fn state(
    table: &impl ReadableTable<(), (i64, u64)>,
) -> Result<(Era, Token, MarksTable), redb::Error> {
    Ok(match table.get(())?.map(|row| row.value()) {
        Some((era, horizon)) => (Era(era), Token(horizon), SWEPT_MARKS),
        None => (Era(0), Token(0), COMPLETE_MARKS),
    })
}

/// Begins a new era of the store's fence, with a horizon of at least the token `to`.
pub(super) fn raise_horizon(transaction: &WriteTransaction, to: Token) -> Result<(), redb::Error> {
    let mut table = transaction.open_table(HORIZON)?;
    let (era, horizon, _) = state(&table)?;
    if era == Era(0) {
        transaction.rename_table(COMPLETE_MARKS, SWEPT_MARKS)?;
        transaction.open_table(BARRIER)?;
    }
    table.insert((), (era.0.saturating_add(1), horizon.max(to).0))?;
    transaction.delete_table(RECENT)?;
    transaction.open_table(RECENT)?;
    Ok(())
}

impl<T: ReadableTable<&'static str, u64>> Fence<T> {
    pub(super) fn mark(&self, presented: &VerifiedTicket) -> Result<Option<Token>, redb::Error> {
        let mark = self.marks.get(presented.lock.as_str())?;
        Ok(mark.map(|mark| Token(mark.value())))
    }

    /// Checks whether all tickets of a set can be admitted, without changing the fence.
    pub(super) fn check(&self, set: &TicketSet) -> Result<Result<(), Rejection>, redb::Error> {
        let mut unconfirmed = Vec::new();
        for ticket in set.tickets() {
            let mark = self.mark(ticket)?;
            if let TokenOrder::Stale { needed } = standing(mark, ticket.token) {
                return Ok(Err(Rejection::Stale(Refusal::Stale {
                    lock: ticket.lock.clone(),
                    presented: ticket.token,
                    needed: Some(needed),
                })));
            }
            if mark.is_none() && self.may_have_removed(ticket.token) {
                unconfirmed.push(ticket.clone());
            }
        }
        Ok(match unconfirmed.is_empty() {
            true => Ok(()),
            false => Err(Rejection::Unconfirmed(self.era, unconfirmed)),
        })
    }

    fn may_have_removed(&self, token: Token) -> bool {
        self.era != Era(0) && token <= self.horizon
    }
}

impl Fence<Table<'_, &'static str, u64>> {
    /// Raises each lock's mark to its ticket's token. The tickets must already have been checked,
    /// or confirmed by the lock service.
    pub(super) fn raise(
        &mut self,
        transaction: &WriteTransaction,
        tickets: &[VerifiedTicket],
    ) -> Result<(), redb::Error> {
        for ticket in tickets {
            if standing(self.mark(ticket)?, ticket.token) == TokenOrder::Newer {
                let lock = ticket.lock.as_str();
                self.marks.insert(lock, ticket.token.0)?;
                if self.may_have_removed(ticket.token) {
                    transaction.open_table(RECENT)?.insert(lock, ())?;
                }
            }
        }
        Ok(())
    }

    /// Sets the marks of tickets that the lock service confirmed in `era`, unless that era is over.
    pub(super) fn seed(
        &mut self,
        transaction: &WriteTransaction,
        era: Era,
        confirmed: &[VerifiedTicket],
    ) -> Result<(), redb::Error> {
        match era == self.era {
            true => self.raise(transaction, confirmed),
            false => Ok(()),
        }
    }

    /// Removes each given mark that is unchanged, from an earlier era and at or below the horizon.
    /// Returns the number removed.
    pub(super) fn remove(
        &mut self,
        transaction: &WriteTransaction,
        ended: &[VerifiedTicket],
    ) -> Result<u64, redb::Error> {
        let (recent, mut removed) = (transaction.open_table(RECENT)?, 0);
        for mark in ended {
            let lock = mark.lock.as_str();
            if self.may_have_removed(mark.token)
                && self.mark(mark)? == Some(mark.token)
                && recent.get(lock)?.is_none()
            {
                self.marks.remove(lock)?;
                removed += 1;
            }
        }
        Ok(removed)
    }
}
