//! Bindings to the Rust client for the package `lockd`. The TypeScript code in `lib/` wraps them.
//!
//! An error is returned as a [`Failure`](failure::Failure). The TypeScript code throws it as an
//! error of the right class, whose stack leads to the caller.

mod cancellation;
pub mod election;
pub mod failure;
pub mod held;
pub mod session;
pub mod testing;
pub mod who;

use napi::bindgen_prelude::create_custom_tokio_runtime;

/// Starts the tokio runtime that awaits calls from JavaScript. One thread suffices, because each
/// client has its own thread.
///
/// Clients must not run on this runtime: napi shuts it down with the last JavaScript thread that
/// loaded the addon, so a terminated worker's locks would stay held until the TTL.
#[napi_derive::module_init]
fn start_runtime() {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // If the runtime's thread cannot be started, the first call from JavaScript reports the
    // problem.
    if let Ok(runtime) = runtime.worker_threads(1).enable_all().build() {
        create_custom_tokio_runtime(runtime);
    }
}
