//! Runs the manual's production set-up on PostgreSQL with a streaming replica.

use gateway_fixtures::Database;
use gateway_fixtures::production::{Site, retry};
use lockd_testbed::postgres::replication;

#[test]
fn production_page_fences_a_cron_job_before_and_after_a_switchover() {
    let (site, mut primary, replica) = Site::follow_pages(Database::Postgres);
    let bound = "URL=${DATABASE_URL%&channel_binding*} gateway verify --login URL";
    let said = site.run_job(bound).unwrap_err();
    assert!(said.contains("channel_binding=disable"), "{said}");

    let written = site.writes(&primary);
    retry(|| match site.writes(&replica) == written {
        true => Ok(()),
        false => Err(replica.log()),
    });
    primary.stop();
    replication::promote(&replica).unwrap();
    site.await_gateways();
    site.assert_fenced(&replica);
}
