//! The gateway in front of MariaDB and MySQL.

mod administration;
mod check;
mod fence;
mod flood;
mod handlers;
mod holders;
mod relay;
mod schema;
mod topology;
mod transaction_tickets;
mod transparency;
mod upgrade;
