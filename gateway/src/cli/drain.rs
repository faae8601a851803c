//! `gateway drain`: takes the running gateway out of service, and waits until its clients have
//! gone.

use std::path::Path;
use std::time::{Duration, Instant};

use gateway_core::config::Config;
use gateway_core::net::draining::Progress;
use lockd_runtime::monitoring;

use super::report::unreachable;
use super::{CHECK_FAILED, CONFIG, Failure, output, runtime};
use crate::kinds::KINDS;

/// Pause between two polls for the number of remaining clients.
const PAUSE: Duration = Duration::from_millis(200);

/// Tells the running gateway to drain, and returns when no client is connected any more.
pub(super) fn run(file: &Path, timeout: Option<Duration>) -> Result<(), Failure> {
    let config = Config::load(file, KINDS)?;
    let Some(address) = &config.metrics else {
        return Err(Failure {
            code: CONFIG,
            message: format!(
                "{}: `gateway drain` reaches the running gateway at its `metrics` address, and \
                 none is set; set one, or stop the gateway with SIGTERM",
                file.display()
            ),
        });
    };
    let begun = Instant::now();
    let runtime = runtime()?;
    let mut printed = None;
    let mut asked = runtime.block_on(monitoring::put(address, "/drain"));
    loop {
        let Progress {
            draining,
            closed,
            connections,
        } = asked.map_err(unreachable)?;
        if !draining {
            return Err(Failure {
                code: CHECK_FAILED,
                message: "the gateway was started again during the drain, and is accepting \
                          clients; run `gateway drain` again"
                    .to_owned(),
            });
        }
        if closed && connections == 0 {
            return Ok(());
        }
        if timeout.is_some_and(|timeout| begun.elapsed() >= timeout) {
            return Err(Failure {
                code: CHECK_FAILED,
                message: format!(
                    "--timeout has passed; connections that are still open and continue: \
                     {connections}"
                ),
            });
        }
        if printed != Some(connections) {
            output::warn(format_args!("gateway: open connections: {connections}"));
            printed = Some(connections);
        }
        std::thread::sleep(PAUSE);
        asked = runtime.block_on(monitoring::get(address, "/drain"));
    }
}
