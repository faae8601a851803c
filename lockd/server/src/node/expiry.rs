//! Logs a warning each day about certificates that have expired, or will within a month.
//!
//! A node with an expired certificate is refused, but remains a member. It keeps retrying, and is
//! accepted again once it has loaded a new certificate.

use std::path::Path;
use std::time::Duration;

use lockd_runtime::validity::Validity;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::config::NodeConfig;
use super::tls;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Reads the certificates at once and again each day, so that renewed ones cause no warning.
pub(super) async fn warn_in_time(config: NodeConfig) {
    loop {
        let files = config.clone();
        // Read the certificates on another thread, because the node's event loop must not do file
        // I/O.
        let looked = spawn_blocking(move || warn_now(&files));
        // Ignore errors here: an unreadable certificate is reported where it is loaded for use.
        let _ = looked.await;
        sleep(DAY).await;
    }
}

/// Reads the node's certificates, and logs a warning for each that expires soon or has expired.
pub(super) fn warn_now(config: &NodeConfig) {
    let renew = "make a new one with `lockd cert renew`";
    warn(&config.certificate, "the node's certificate", renew);
    let sign = "have the authority sign a new one with its key";
    warn(&config.ca, "the authority's certificate", sign);
}

fn warn(path: &Path, whose: &str, remedy: &str) {
    let chain = tls::certificates(path).unwrap_or_default();
    let path = path.display();
    for validity in chain.iter().filter_map(|each| Validity::of(each)) {
        let Some(warning) = validity.warning(whose) else {
            continue;
        };
        match validity.is_over() {
            true => tracing::error!(
                %path,
                "{warning}: other nodes and clients refuse this node; {remedy} and put it in its \
                 place"
            ),
            false => tracing::warn!(
                %path,
                "{warning}: {remedy} and put it in its place"
            ),
        }
    }
}
