//! The fence on a hosted server, whose administrator is no superuser.

use gateway_core::net::upstream::InstallError;
use gateway_fixtures::released::captured;
use gateway_fixtures::scenarios::commands::{postgres_tool, succeed};
use gateway_fixtures::{Bed, connect, refused};
use gateway_postgres::check::check;
use gateway_postgres::install::install;
use gateway_postgres::uninstall::uninstall;
use lockd_testbed::manual::blocks;

use super::installing::{bare_bed, problems};
use super::old_fences::RELEASED;

const GUIDE: &str = include_str!("../../../../docs/gateway/postgresql.md");
const WRITE: &str = "update orders set v = 'x'";

/// Builds a database without a fence, and the administrator `boss` with the rights that the guide
/// names. Returns that role's URL too.
pub(super) async fn hosted() -> (Bed, String) {
    let bed = bare_bed().await;
    let rights = blocks(GUIDE, "# The administrator's rights", "sql")[0];
    let rights = rights.replace("shop", &bed.database);
    let tables = "alter table orders owner to boss; alter table stock owner to boss";
    let sql = format!("create role boss login; {rights} {tables}");
    bed.sql(&sql).await;
    let url = bed.server.url("boss", &bed.database);
    (bed, url)
}

async fn holds(bed: &Bed, condition: &str) -> bool {
    let answer = bed.sql(&format!("select {condition}")).await;
    answer[0] == "t"
}

#[tokio::test]
async fn administrator_upgrades_each_released_fence_and_removes_its_rule() {
    let (bed, url) = hosted().await;
    let (config, boss, app) = (bed.postgres(), connect(&url).await, bed.bypass().await);
    for (number, script) in RELEASED.iter().enumerate() {
        let mut script = captured(script).replace("{database}", &bed.database);
        if number == 0 {
            // With the first release, the administrator had to join the owner by hand.
            let join = "create role fence_owner nologin; grant fence_owner to boss;";
            script = format!("{join} {script}; revoke fence_owner from boss");
            // That release also needed a right for which later ones accept pg_monitor.
            let right = "grant pg_read_all_stats to boss with admin option";
            bed.sql(right).await;
        }
        boss.batch_execute(&script).await.unwrap();
        install(&config, Some(&url)).await.unwrap();
        assert_eq!(problems(&check(&config).await.unwrap()), [""; 0]);
        assert_eq!(refused(app.batch_execute(WRITE).await).0, "FN002");

        let unguard = "select fence.unguard('public.orders')";
        assert_eq!(refused(app.batch_execute(unguard).await).0, "42501");
        boss.batch_execute(unguard).await.unwrap();
        app.batch_execute(WRITE).await.unwrap();
        assert!(holds(&bed, "fence.rules()::text not like '%orders%'").await);
        let forget = "select fence.forget_cell(repeat('a', 32))";
        assert_eq!(refused(app.batch_execute(forget).await).0, "42501");
        boss.batch_execute(forget).await.unwrap();
        let passes = boss.batch_execute("select from fence.epoch").await;
        assert_eq!(refused(passes).0, "42501");

        assert_eq!(uninstall(&config, Some(&url)).await.unwrap(), []);
        let no_roles = "not exists (select from pg_roles where rolname like 'fence%')";
        assert!(holds(&bed, no_roles).await, "release {number}");
    }
}

/// From PostgreSQL 16 on, only ADMIN OPTION gives power over a role. Taking CREATEROLE away has the
/// same effect on earlier versions as `pg_upgrade` has.
#[tokio::test]
async fn administrator_keeps_the_admin_option_that_a_major_upgrade_needs() {
    let (bed, url) = hosted().await;
    let mut config = bed.postgres();
    config.password = Some("secret".into());
    install(&config, Some(&url)).await.unwrap();
    let demote = "alter role boss nocreaterole";
    bed.sql(demote).await;
    for role in ["fence_owner", "fence_gateway"] {
        let option = format!("pg_has_role('boss', '{role}', 'member with admin option')");
        assert!(holds(&bed, &option).await, "{role}");
    }
    let notes = install(&config, Some(&url)).await.unwrap();
    for text in ["boss has made fence_owner", "boss may not change it"] {
        assert!(notes.iter().any(|it| it.what.contains(text)), "{notes:?}");
    }
    let left = uninstall(&config, Some(&url)).await.unwrap();
    assert!(left[0].what.ends_with("may not drop it"), "{left:?}");
    bed.bypass().await.batch_execute(WRITE).await.unwrap();
}

/// `pg_upgrade` restores such a dump.
#[tokio::test]
async fn a_fence_that_was_installed_repeatedly_can_be_dumped_and_restored() {
    let (bed, url) = hosted().await;
    let (boss, admin) = (connect(&url).await, bed.admin().await);
    let superuser = bed.admin_url();
    for (copy, installer) in [("by_superuser", &superuser), ("by_boss", &url)] {
        for _ in 0..2 {
            boss.batch_execute(captured(RELEASED[4])).await.unwrap();
        }
        let is_open = "has_schema_privilege('public', 'fence', 'usage')";
        assert!(!holds(&bed, is_open).await);
        install(&bed.postgres(), Some(installer)).await.unwrap();
        assert!(holds(&bed, is_open).await);
        let create = format!("create database {copy}");
        admin.batch_execute(&create).await.unwrap();
        let file = bed.dir.path().join(copy);
        let mut dump = postgres_tool("pg_dump");
        dump.args(["--format=custom", &superuser, "--file"]);
        let mut restore = postgres_tool("pg_restore");
        restore.args(["--dbname", &bed.server.url("postgres", copy)]);
        succeed(dump.arg(&file));
        succeed(restore.arg(&file));
        // The next round needs a fence of which `boss` owns all parts.
        uninstall(&bed.postgres(), Some(&superuser)).await.unwrap();
        let drop = format!("drop database {copy}");
        admin.batch_execute(&drop).await.unwrap();
    }
    install(&bed.postgres(), Some(&url)).await.unwrap();
    boss.batch_execute(captured(RELEASED[4])).await.unwrap();
    assert!(holds(&bed, "not has_schema_privilege('public', 'fence', 'usage')").await);
}

#[tokio::test]
async fn install_fails_if_it_cannot_let_the_gateway_connect() {
    let (bed, url) = hosted().await;
    let (admin, database) = (bed.admin().await, &bed.database);
    let close = format!(
        "revoke connect on database {database} from public;
         grant connect on database {database} to boss"
    );
    admin.batch_execute(&close).await.unwrap();
    let Err(InstallError::Missing(message)) = install(&bed.postgres(), Some(&url)).await else {
        panic!("the missing right was not reported");
    };
    let (_, remedy) = message.rsplit_once(": ").unwrap();
    admin.batch_execute(remedy).await.unwrap();
    install(&bed.postgres(), Some(&url)).await.unwrap();
    assert_eq!(problems(&check(&bed.postgres()).await.unwrap()), [""; 0]);
}

#[tokio::test]
async fn the_gateways_own_role_is_advised_to_name_an_administrator() {
    let (bed, url) = hosted().await;
    let config = bed.postgres();
    install(&config, Some(&url)).await.unwrap();
    for result in [install(&config, None).await, uninstall(&config, None).await] {
        let message = result.unwrap_err().to_string();
        assert!(
            message.contains("--admin") && !message.contains("grant "),
            "{message}"
        );
    }
}
