//! `gateway uninstall`: undoes `gateway install` on a server.

use std::path::Path;
use std::time::Duration;

use gateway_core::config::{Config, Upstream};
use gateway_core::telemetry::findings::Finding;
use gateway_mysql as mysql;
use gateway_postgres as postgres;
use gateway_redis as redis;

use super::report::print_findings;
use super::{Failure, admin_url, nothing_to_install, output, runtime};
use crate::kinds::{AnySection, KINDS};

/// How often the server is asked for connected gateways, and the pause in between. It still lists
/// a gateway for a moment after its end.
const LOOKS_MAX: u32 = 5;
const LOOK_PAUSE: Duration = Duration::from_millis(200);

/// Removes the fence from the configured server, or prints the commands that would.
pub(super) fn run(file: &Path, print: bool, admin: Option<&str>) -> Result<(), Failure> {
    let upstream = Config::load(file, KINDS)?.upstream;
    let reminder = setup_reminder(&upstream);
    from(&upstream, file, print, admin, reminder)
}

/// Returns the step that a reinstallation needs besides `install`, if `gateway setup` supports this
/// kind of server. Other machines may have used that command even if this one has not.
pub(super) fn setup_reminder(upstream: &Upstream) -> Option<&'static str> {
    upstream.kind().is_sql.then_some(
        "to use the fence again, repeat `gateway setup` on each machine that was set up with it: \
         `uninstall` removes the roles of all machines, and `install` restores only one",
    )
}

/// Like [`run`], for the server of a configuration that is already loaded from `file`. Prints
/// `reminder` after a removal.
pub(super) fn from(
    upstream: &Upstream,
    file: &Path,
    print: bool,
    admin: Option<&str>,
    reminder: Option<&str>,
) -> Result<(), Failure> {
    admin_url::require_configured(admin, upstream)?;
    let connected = match print {
        true => None,
        false => connected_gateways(upstream, admin)?,
    };
    let mut left = match AnySection::of(upstream) {
        AnySection::Postgres(config) if print => {
            output::print(&postgres::uninstall::sql(config))?;
            return Ok(());
        }
        AnySection::Postgres(config) => {
            runtime()?.block_on(postgres::uninstall::uninstall(config, admin))?
        }
        AnySection::Mysql(config) if print => {
            output::print(&mysql::uninstall::sql(config))?;
            return Ok(());
        }
        AnySection::Mysql(config) => {
            runtime()?.block_on(mysql::uninstall::uninstall(config, admin))?
        }
        AnySection::Redis(config) if print => {
            output::print(&redis::uninstall::text(config))?;
            return Ok(());
        }
        AnySection::Redis(config) => {
            runtime()?.block_on(redis::uninstall::uninstall(config, admin))?
        }
        AnySection::Store(_) | AnySection::Http(_) => return Err(nothing_to_install(file)),
    };
    left.extend(connected.map(|gateways| {
        Finding::note(
            format!("gateways were still connected ({gateways}); jobs that use them may now fail"),
            Some("stop them, or run `gateway install` to put the fence back".to_owned()),
        )
    }));
    left.extend(reminder.map(|text| Finding::note(text.to_owned(), None)));
    report(&left);
    Ok(())
}

/// Names the gateways that are connected to the server, if there are any. A failure to list them
/// counts as none, so that a damaged fence stays removable.
pub(super) fn connected_gateways(
    upstream: &Upstream,
    admin: Option<&str>,
) -> Result<Option<String>, Failure> {
    let runtime = runtime()?;
    let mut gateways = Vec::new();
    for look in 0..LOOKS_MAX {
        if look > 0 {
            std::thread::sleep(LOOK_PAUSE);
        }
        let listed = match AnySection::of(upstream) {
            AnySection::Postgres(it) => runtime.block_on(postgres::uninstall::gateways(it, admin)),
            AnySection::Mysql(it) => runtime.block_on(mysql::uninstall::gateways(it, admin)),
            AnySection::Redis(it) => runtime.block_on(redis::uninstall::gateways(it, admin)),
            AnySection::Store(_) | AnySection::Http(_) => return Ok(None),
        };
        gateways = listed.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot list the connected gateways");
            Vec::new()
        });
        if gateways.is_empty() {
            return Ok(None);
        }
    }
    Ok(Some(gateways.join(", ")))
}

/// Prints the objects that could not be removed, with remedies, and the final status.
fn report(left: &[Finding]) {
    print_findings(left);
    output::say("uninstalled; the database no longer has a fence");
}
