//! Counts this process's logins at its SQL server, both those that it relays for clients and its
//! own. `gateway dev` compares the number with the server's, to find logins that bypass the
//! gateway.

use std::sync::atomic::{AtomicU64, Ordering};

static COUNT: AtomicU64 = AtomicU64::new(0);
static IN_OTHER_DATABASES: AtomicU64 = AtomicU64::new(0);

/// Records a login as the server counts it: in PostgreSQL a session in the fenced database, and in
/// MariaDB any connection.
pub fn record() {
    COUNT.fetch_add(1, Ordering::Relaxed);
}

/// Records a PostgreSQL session in another database than the fenced one.
pub fn record_in_other_database() {
    IN_OTHER_DATABASES.fetch_add(1, Ordering::Relaxed);
}

pub fn count() -> u64 {
    COUNT.load(Ordering::Relaxed)
}

pub fn count_in_other_databases() -> u64 {
    IN_OTHER_DATABASES.load(Ordering::Relaxed)
}
