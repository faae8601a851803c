//! Commands that run under `lockd lock` and `lockd once`.

mod attempts;
mod identity;
mod lock;
pub(crate) mod manual;
mod nesting;
mod once;
mod outages;
mod processes;
pub(crate) mod runs;
mod schedules;
mod slow_stops;
mod spent_leases;
mod stopping;
mod terminal;
