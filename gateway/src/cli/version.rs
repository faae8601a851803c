//! The versions of the program and of the fences that it installs, for `--version` and `check`.

use std::sync::LazyLock;

use gateway_core::config::Upstream;
use gateway_core::process::in_use;
use gateway_mysql as mysql;
use gateway_postgres as postgres;
use lockd_protocol::limits::{CLIENT_PROTOCOL_VERSION, CLIENT_PROTOCOL_VERSION_MAX};
use lockd_protocol::ticket;
use lockd_runtime::version;

use crate::kinds::AnySection;

/// The text of `gateway --version`.
pub(super) static LONG: LazyLock<String> = LazyLock::new(|| {
    version::long(&format!(
        "protocols: client {CLIENT_PROTOCOL_VERSION} to {CLIENT_PROTOCOL_VERSION_MAX}\n\
         formats: ticket {}\n\
         fence in PostgreSQL: {}\n\
         fence in MariaDB and MySQL: {}",
        ticket::VERSION,
        postgres::check::fence_version(),
        mysql::check::fence_version()
    ))
});

/// Names this program's build, and its fence for `upstream` if that has a version.
pub(super) fn for_server(upstream: &Upstream) -> String {
    let build = in_use::build();
    let fence = match AnySection::of(upstream) {
        AnySection::Postgres(_) => postgres::check::fence_version(),
        AnySection::Mysql(_) => mysql::check::fence_version(),
        AnySection::Redis(_) | AnySection::Http(_) | AnySection::Store(_) => {
            return format!("gateway {build}");
        }
    };
    format!("gateway {build}, for fence {fence}")
}
