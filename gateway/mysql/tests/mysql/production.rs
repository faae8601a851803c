//! Runs the manual's production set-up on MariaDB or MySQL with a replica.

use gateway_fixtures::Database;
use gateway_fixtures::production::{Site, retry};

#[test]
fn production_page_fences_a_cron_job_before_and_after_a_switchover() {
    let (site, primary, replica) = Site::follow_pages(Database::Mysql);

    // The marker is the old primary's last transaction, so the replica has all others before it.
    let demote = "set global read_only = on; create database marker";
    site.query(&primary, demote);
    retry(|| match site.query(&replica, "show databases") {
        databases if databases.contains("marker") => Ok(()),
        _ => Err(replica.log()),
    });
    let promote = "stop replica; reset replica all; set global read_only = off";
    site.query(&replica, promote);
    site.await_gateways();
    site.assert_fenced(&replica);
}
