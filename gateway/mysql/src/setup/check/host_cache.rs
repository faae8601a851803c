//! Notes a server that would block the gateway's machine because of one client or a long stall. The
//! gateway connects before a client's handshake, so each broken-off login counts against its
//! address. So does each of the gateway's own connections that times out.

use gateway_core::telemetry::findings::Finding;

use super::{Checked, Outcome};
use crate::limits::MYSQL_CONNECT_ERRORS_MIN;
use crate::wire::connection::{field, no_row};

/// Queries the limit, whether the server counts errors, and the gateway's host as the server sees
/// it. The configured address would mislead behind a local proxy.
const SETTINGS: &str = "select @@global.max_connect_errors, \
    @@global.host_cache_size > 0 and not @@global.skip_name_resolve, \
    substring_index(user(), '@', -1)";

/// The hosts that a server never blocks.
const EXEMPT: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

impl Checked {
    pub(super) async fn host_cache(&mut self) -> Outcome<()> {
        let row = self.rows(SETTINGS, ()).await?.pop().ok_or_else(no_row)?;
        let host: String = field(&row, 2)?;
        let found = finding(field(&row, 0)?, field(&row, 1)?, &host);
        self.findings.extend(found);
        Ok(())
    }
}

fn finding(limit: u64, counts_errors: bool, host: &str) -> Option<Finding> {
    if !counts_errors || limit >= MYSQL_CONNECT_ERRORS_MIN || EXEMPT.contains(&host) {
        return None;
    }
    let what = format!(
        "max_connect_errors is {limit}: after that many broken-off logins in a row, the server \
         blocks the gateway's machine, and all its clients get error 1129. One client can cause \
         that, and so can a long stall of the server, sooner if gateways share an address"
    );
    let remedy = "set global max_connect_errors = 4294967295; \
                  -- and in the configuration of each server";
    Some(Finding::note(what, Some(remedy.into())))
}

#[cfg(test)]
mod tests {
    use gateway_core::telemetry::findings::Severity;

    use super::*;

    #[test]
    fn a_low_limit_is_a_note_with_the_manuals_setting() {
        let found = finding(MYSQL_CONNECT_ERRORS_MIN - 1, true, "machine-1").unwrap();
        assert_eq!(found.severity, Severity::Note);
        let page = include_str!("../../../../../docs/operate/database.md");
        let setting = page.lines().find(|it| it.starts_with("max_connect_errors"));
        assert!(found.remedy.unwrap().contains(setting.unwrap()));
    }

    #[test]
    fn a_server_that_will_not_block_the_gateway_gets_no_note() {
        assert_eq!(finding(MYSQL_CONNECT_ERRORS_MIN, true, "machine-1"), None);
        assert_eq!(finding(100, false, "10.0.0.4"), None);
        assert_eq!(finding(100, true, "localhost"), None);
    }
}
