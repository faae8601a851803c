//! The entry point of the `gateway` executable.

use std::process::ExitCode;

#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const _: () = lockd_server::refuse_planted_bugs();

pub(crate) fn main() -> ExitCode {
    lockd_runtime::version::set_commit(lockd_commit::commit!());
    #[cfg(feature = "otlp")]
    lockd_runtime::logging::set_exporter(lockd_runtime::logging::Exporter {
        start: lockd_otlp::program::start,
        finish: lockd_otlp::program::finish,
    });
    gateway::cli::run(std::env::args_os())
}
