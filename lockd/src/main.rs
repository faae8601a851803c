//! The `lockd` command.

use std::process::ExitCode;

#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const _: () = lockd_server::refuse_planted_bugs();

fn main() -> ExitCode {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    if cfg!(target_feature = "crt-static") {
        use_built_in_name_services();
    }
    lockd_runtime::version::set_commit(lockd_commit::commit!());
    #[cfg(feature = "otlp")]
    lockd_runtime::logging::set_exporter(lockd_runtime::logging::Exporter {
        start: lockd_otlp::program::start,
        finish: lockd_otlp::program::finish,
    });
    lockd::cli::main()
}

/// Makes glibc ignore `nsswitch.conf`. A static program would otherwise load the modules named
/// there, which were built for another glibc and can crash it.
///
/// This is in the program's own crate, because `cargo xtask dist` sets `crt-static` only here.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code)]
fn use_built_in_name_services() {
    use std::ffi::{c_char, c_int};

    unsafe extern "C" {
        // Declared in glibc's public header `nss.h`.
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    for (database, services) in [
        (c"hosts", c"files dns"),
        (c"passwd", c"files"),
        (c"group", c"files"),
    ] {
        // SAFETY: both strings are static and end with NUL, and no other thread exists yet.
        // After a failure, glibc follows `nsswitch.conf`, which works on most systems.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}
