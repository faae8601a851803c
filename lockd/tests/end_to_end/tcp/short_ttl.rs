//! A client whose round trip to the cell is too long for its TTL.

use std::path::PathBuf;
use std::time::Duration;

use lockd_testbed::forwarder::Forwarder;
use tokio::runtime::Runtime;

use super::site::{Site, run, succeed};
use crate::cli_support::{Process, with_config};

/// A cell of one node, whose answers take 400 ms to reach its client.
struct Distant {
    config: PathBuf,
    _parts: (Site, Forwarder, Runtime),
}

impl Distant {
    fn start() -> Distant {
        let (site, runtime) = (Site::start(1, ""), Runtime::new().unwrap());
        let forwarder = runtime.block_on(Forwarder::to(site.address(1))).unwrap();
        forwarder.line.set_delay(Duration::from_millis(400));
        Distant {
            config: site.config("client", forwarder.address),
            _parts: (site, forwarder, runtime),
        }
    }
}

#[test]
fn the_error_names_a_ttl_that_is_too_short() {
    let cell = Distant::start();
    let lock = |ttl, wait| ["lock", "a", "--ttl", ttl, "--wait", wait, "--", "true"];
    succeed(&cell.config, &lock("1m", "1m"));
    let said = run(&cell.config, &lock("1s", "8s"));
    assert_eq!(said.code, 122, "{}", said.err);
    let error = said.err.lines().last().unwrap_or_default();
    assert!(error.contains("too long for a TTL of 1s"), "{}", said.err);
}

#[test]
fn a_waiting_command_warns_of_a_ttl_that_is_too_short() {
    let cell = Distant::start();
    let lock = ["lock", "a", "--ttl", "1s", "--wait", "1d", "--", "true"];
    let warning = Process::start(with_config(&cell.config, &lock)).error_line();
    assert!(warning.contains("too long for a TTL of 1s"), "{warning}");
}
