//! `gateway install` on a PostgreSQL database that is in use.
