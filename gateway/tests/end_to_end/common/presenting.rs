//! Presents tickets that are given as text, such as those of a real lock service.

use super::{Connection, Database, Failure};

/// A connection that writes under the last ticket that it was given. Refusals are returned as their
/// codes.
pub struct Presenter {
    pub connection: Connection,
    ticket: String,
}

impl Presenter {
    pub fn new(connection: Connection) -> Presenter {
        let ticket = String::new();
        Presenter { connection, ticket }
    }

    /// Presents a ticket, and keeps it for later writes.
    pub async fn show(&mut self, ticket: String) -> Result<(), String> {
        self.ticket = ticket;
        code(self.connection.transact(&self.ticket, &[]).await)
    }

    /// Increments a number that `orders/%` guards. In SQL, each transaction presents the ticket.
    pub async fn write(&mut self) -> Result<(), String> {
        if self.connection.database() == Database::Redis {
            return code(self.connection.try_run("INCR orders:n").await.map(drop));
        }
        let write = "update orders set n = n + 1 where id = 1";
        code(self.connection.transact(&self.ticket, &[write]).await)
    }
}

fn code(outcome: Result<(), Failure>) -> Result<(), String> {
    outcome.map_err(|failure| {
        assert!(!failure.code.is_empty(), "not a refusal: {failure}");
        failure.code
    })
}

/// Like [`Database::present`], but in PostgreSQL with `set_config`, as drivers' wrappers do.
pub fn present_in_query(kind: Database, ticket: &str) -> String {
    match kind {
        Database::Postgres => format!("select set_config('fence.ticket', '{ticket}', true)"),
        _ => kind.present(ticket),
    }
}
