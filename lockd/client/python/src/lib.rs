//! `lockd._lockd`: bindings to the Rust client for the Python package `lockd`.
//!
//! Nothing here blocks. Every slow call returns an [`Operation`](operation::Operation), which the
//! Python code waits for in its own way. So the thread that renews the sessions never waits for the
//! interpreter, and a program that keeps the interpreter busy keeps its locks.

mod config;
mod connected;
mod connector;
mod election;
mod errors;
mod events;
mod held;
mod memory_cell;
mod operation;
mod process;
mod seconds;
mod session;
mod wakeups;
mod who;

use pyo3::prelude::*;

#[pymodule]
mod _lockd {
    use pyo3::prelude::*;

    #[pymodule_export]
    use super::config::{Config, Settings};
    #[pymodule_export]
    use super::connector::Connector;
    #[pymodule_export]
    use super::election::Observer;
    #[pymodule_export]
    use super::events::Events;
    #[pymodule_export]
    use super::held::Held;
    #[pymodule_export]
    use super::memory_cell::MemoryCell;
    #[pymodule_export]
    use super::operation::Operation;
    #[pymodule_export]
    use super::process::{after_fork, after_fork_in_child, before_fork, generation};
    #[pymodule_export]
    use super::session::{Acquisition, Session};
    #[pymodule_export]
    use super::wakeups::Wakeups;

    #[pymodule_init]
    fn init(py: Python<'_>) {
        super::errors::find_classes(py);
    }
}
