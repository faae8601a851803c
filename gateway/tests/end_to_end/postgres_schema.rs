//! The PostgreSQL guard while the schema changes.
