//! Tests the gateway with Diesel. The holder has a transaction's ticket, and its successor a
//! start-up ticket.

use diesel::connection::SimpleConnection;
use diesel::prelude::*;
use diesel::result::{DatabaseErrorKind, Error};

diesel::table! {
    orders (id) {
        id -> Integer,
        v -> Text,
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut holder = PgConnection::establish("")?;
    let present = format!("SET LOCAL fence.ticket = '{}'", std::env::var("TICKET")?);
    let mut write = |value: &'static str| {
        holder.transaction(|holder| {
            holder.batch_execute(&present)?;
            diesel::update(orders::table.find(1)).set(orders::v.eq(value)).execute(holder)
        })
    };
    write("by Diesel")?;

    let newer = std::env::var("NEWER_TICKET")?;
    PgConnection::establish(&format!("options='-c fence.ticket={newer}'"))?;
    match write("late") {
        // Diesel's error has no SQLSTATE, only the message, the detail and the hint.
        Err(Error::DatabaseError(DatabaseErrorKind::Unknown, error)) => {
            assert!(error.message().starts_with("stale ticket"), "{}", error.message());
            println!("Diesel 2: DatabaseError(Unknown, no SQLSTATE): {}", error.message());
            Ok(())
        }
        other => panic!("a stale write: {other:?}"),
    }
}
