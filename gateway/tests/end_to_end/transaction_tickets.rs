//! Tickets for one transaction, in PostgreSQL.
