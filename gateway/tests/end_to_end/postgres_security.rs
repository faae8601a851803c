//! The gateway keeps the TLS and authentication rules of the PostgreSQL server.
