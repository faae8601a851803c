//! The fence does no harm to programs and roles that never use lockd, and gives them no power.

use std::process::Command;

use gateway_fixtures::{Bed, gateway, refused};
use gateway_postgres::install::install;
use gateway_postgres::uninstall::uninstall;

use super::installing::bare_bed;
use crate::postgres::schema::run;

#[tokio::test]
async fn an_ordinary_owner_can_vacuum_and_list_table_sizes() {
    let bed = Bed::new().await;
    let own = format!("alter database {} owner to app", bed.database);
    bed.sql(&own).await;
    let programs = lockd_testbed::postgres::programs().unwrap();
    let mut vacuum = Command::new(programs.join("vacuumdb"));
    let url = bed.server.url("app", &bed.database);
    let output = vacuum.args(["--analyze", "--dbname", &url]).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    let sizes = "select pg_total_relation_size(format('%I.%I', schemaname, tablename)) \
                 from pg_tables";
    bed.bypass().await.batch_execute(sizes).await.unwrap();
}

#[tokio::test]
async fn default_privileges_and_statistics_reveal_nothing_of_the_fence() {
    let bed = bare_bed().await;
    let (admin, app) = (bed.admin().await, bed.bypass().await);
    let defaults = "alter default privileges grant all on tables to app, public;
        alter default privileges grant all on functions to app";
    run(&admin, defaults).await;
    bed.install().await;
    let fill = "insert into fence.epoch (lock, token) values ('a', 1), ('b', 2); analyze";
    run(&admin, fill).await;
    let open = "select relname::text from pg_class
         where relnamespace = 'fence'::regnamespace and relkind in ('r', 'v') and
               has_table_privilege(oid, 'select, insert, update, delete, truncate, trigger')
        union all select tablename from pg_stats where schemaname = 'fence'
        union all select proname from pg_proc
         where pronamespace = 'fence'::regnamespace and has_function_privilege(oid, 'execute')";
    let open = app.query(open, &[]).await.unwrap();
    let open: Vec<&str> = open.iter().map(|row| row.get(0)).collect();
    assert_eq!(open, ["guard_new_tables"]);
}

#[tokio::test]
async fn a_row_trigger_on_an_own_table_runs_no_code_as_the_owner_of_the_fence() {
    let bed = Bed::new().await;
    let named = "alter table free add column name text";
    bed.sql(named).await;
    bed.guard("free", "free/{name}").await;
    let app = bed.bypass().await;
    let function = "select tgfoid::regproc::text from pg_trigger
        where tgrelid = 'free'::regclass and tgname = 'fence_guard'";
    let function: String = app.query_one(function, &[]).await.unwrap().get(0);
    let view = "create function pg_temp.run() returns text language plpgsql immutable
          as $$ begin raise 'ran as %', current_user; end $$;
        create temp table own (name text);
        create temp view fence_new as select pg_temp.run() as name;
        grant select on fence_new to public";
    let cast = "create temp table own (id int);
        create function pg_temp.run(own) returns text language plpgsql
          as $$ begin raise 'ran as %', current_user; end $$;
        create cast (own as text) with function pg_temp.run(own) as implicit";
    for (setup, clause, code) in [
        (view, "", "42939"),
        (cast, "referencing new table as fence_new", "42703"),
    ] {
        let sql = format!(
            "{setup}; create trigger t after insert on own {clause} execute function {function}();
             insert into own default values"
        );
        let (actual, message) = refused(app.batch_execute(&sql).await);
        assert_eq!(actual, code, "{message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_first_install_is_refused_for_a_publication_of_all_tables() {
    let bed = bare_bed().await;
    let admin = bed.admin().await;
    let publish = "create publication feed for all tables";
    run(&admin, publish).await;
    bed.settings().write(&bed.dir);
    let url = bed.server.url("postgres", &bed.database);
    let (code, by_install) = gateway(&bed, &["install", PREPARED, "--admin", &url]);
    assert_eq!(code, Some(1), "{by_install}");
    let mut dev = Command::new(env!("CARGO_BIN_EXE_gateway"));
    let by_dev = dev.args(["dev", "--postgres", &url]).output().unwrap();
    // Both commands have announced their effects, although they changed nothing.
    let briefly = String::from_utf8_lossy(&by_dev.stderr);
    for (said, remedy) in [
        (by_install.as_str(), "--exclude-schema=fence"),
        (&*briefly, "docs/operate/database.md"),
    ] {
        for part in [remedy, "Doctrine"] {
            assert!(said.contains(part), "{said}");
        }
    }
    let notes = briefly.lines().filter(|it| it.starts_with("note: "));
    assert_eq!(notes.count(), 1, "{briefly}");
    assert!(!briefly.contains("--exclude-schema"), "{briefly}");
    let (_, script) = gateway(&bed, &["install", PREPARED, "--print"]);
    let by_script = admin.batch_execute(&script).await.unwrap_err();
    for said in [
        by_install,
        String::from_utf8(by_dev.stderr).unwrap(),
        format!("{by_script:?}"),
    ] {
        let names_both = said.contains("publication feed") && said.contains(FLAG);
        assert!(names_both, "{said}");
    }
    let untouched = "rollback; create schema fence; create role fence_owner";
    run(&admin, untouched).await;
    run(&admin, "drop schema fence").await;

    for arguments in [
        &["install", FLAG, PREPARED, "--admin", &url][..],
        &["install", "--admin", &url],
    ] {
        let (code, said) = gateway(&bed, arguments);
        assert!(code == Some(0) && said.contains("all tables"), "{said}");
    }
}

const PREPARED: &str = "--backups-prepared";
const FLAG: &str = "--ignore-publications";

#[tokio::test]
async fn a_users_own_schema_named_fence_is_left_alone() {
    let bed = bare_bed().await;
    let admin = bed.admin().await;
    let own = "create schema fence create table posts (id int)";
    run(&admin, own).await;
    let (config, url) = (bed.postgres(), bed.server.url("postgres", &bed.database));
    for done in [
        install(&config, Some(&url)).await,
        uninstall(&config, Some(&url)).await,
    ] {
        let message = done.unwrap_err().to_string();
        assert!(message.contains("is not lockd's"), "{message}");
    }
    run(&admin, "table fence.posts").await;
}
