//! Decides whether `gateway dev --uninstall` may remove a server's fence.

use gateway_core::config::Upstream;

use super::origin::{Origin, refusal};
use super::{mysql, postgres};
use crate::cli::{Failure, uninstall};
use crate::kinds::AnySection;

/// Fails unless the fence belongs to a trial that has ended. `upstream` has the administrator's
/// login.
pub(super) fn require_removable(
    upstream: &Upstream,
    admin_url: Option<&str>,
) -> Result<(), Failure> {
    let origin = match AnySection::of(upstream) {
        AnySection::Postgres(config) => postgres::existing(config)?.origin,
        AnySection::Mysql(config) => mysql::existing(config)?.origin,
        _ => Origin::Other,
    };
    if origin == Origin::Other {
        return Err(refusal(
            "the schema fence is not from a trial, or `gateway install` has taken it over, so jobs \
             may rely on it. Nothing was changed. To remove a fence anyway, run `gateway \
             uninstall` with its configuration"
                .to_owned(),
        ));
    }
    match uninstall::connected_gateways(upstream, admin_url)? {
        None => Ok(()),
        Some(gateways) => Err(refusal(format!(
            "a gateway is still connected ({gateways}), and needs the fence. Nothing was changed. \
             Stop that gateway first"
        ))),
    }
}
