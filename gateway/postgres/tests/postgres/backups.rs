//! A first installation stops if it could break somebody's `pg_dump`.

use gateway_fixtures::{Bed, run_gateway};

use super::installing::bare_bed;

const FLAG: &str = "--backups-prepared";
const EXCLUSIONS: [&str; 2] = ["--exclude-schema=fence", "--exclude-schema=fence_api"];

/// Returns a database without a fence, whose gateway has no guard rules.
async fn prepare(sql: &str) -> Bed {
    let bed = bare_bed().await;
    let sql = format!(
        "drop role scram_user, md5_user; revoke all on all tables in schema public from public;
         grant select on all tables in schema public to app; {sql}"
    );
    bed.sql(&sql).await;
    bed
}

fn gateway(bed: &Bed, arguments: &[&str]) -> (Option<i32>, String) {
    run_gateway(arguments, &bed.settings().without("guard").write(&bed.dir))
}

fn install(bed: &Bed, flags: &[&str]) -> (Option<i32>, String) {
    gateway(
        bed,
        &[&["install", "--admin", &bed.admin_url()], flags].concat(),
    )
}

/// Asserts that `install` and its printed script stop for exactly these roles.
async fn assert_stops(bed: &Bed, roles: &str) {
    let admin = bed.admin().await;
    let (code, by_install) = install(bed, &["--ignore-publications"]);
    assert_eq!(code, Some(1), "{by_install}");
    let (_, script) = gateway(bed, &["install", "--print"]);
    let by_script = admin.batch_execute(&script).await.unwrap_err();
    let roles = format!("for these roles: {roles}\n");
    for said in [by_install, by_script.as_db_error().unwrap().to_string()] {
        for part in [&roles, "Nothing was changed", &EXCLUSIONS.join(" "), FLAG] {
            assert!(said.contains(part), "{said}");
        }
    }
    admin.batch_execute("rollback").await.unwrap();
    let traces = "select from pg_roles where starts_with(rolname, 'fence')
        union all select from pg_namespace where starts_with(nspname, 'fence')";
    assert!(admin.query(traces, &[]).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_first_install_stops_for_a_backup() {
    let roles = "create role reader; grant select on all tables in schema public to reader;
        create role \"by role\" login noinherit in role reader;
        create role partial login; grant select on orders to partial;
        create role backup login in role pg_read_all_data";
    let bed = prepare(roles).await;
    assert_stops(&bed, "app, backup, \"by role\", partial").await;
    assert!(bed.can_dump("app", &[]));
    for flags in [&[FLAG][..], &[]] {
        let (code, said) = install(&bed, flags);
        assert_eq!(code, Some(0), "{said}");
    }
    assert!(!bed.can_dump("app", &[]));
    assert!(bed.can_dump("app", &EXCLUSIONS));
    assert!(bed.can_dump("backup", &[]) && bed.can_dump("postgres", &[]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_without_tables_stops_the_install_too() {
    let bed = prepare("drop schema public cascade").await;
    assert_stops(&bed, "app").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_that_cannot_log_in_here_do_not_stop_the_install() {
    let bed = prepare("create role reader; create role boss login superuser").await;
    let revoke = format!("revoke connect on database {} from public", bed.database);
    bed.sql(&revoke).await;
    let (code, said) = install(&bed, &[]);
    assert_eq!(code, Some(0), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_stop_names_both_the_backups_and_a_publication() {
    let bed = prepare("create publication feed for all tables").await;
    let (code, said) = install(&bed, &[]);
    let flags = [FLAG, "--ignore-publications"];
    assert!(
        code == Some(1) && flags.iter().all(|it| said.contains(it)),
        "{said}"
    );
    assert_eq!(install(&bed, &flags).0, Some(0));
}
