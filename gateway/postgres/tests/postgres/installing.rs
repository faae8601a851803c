//! `gateway install` as administrators run it: the privileges and connection that it needs, its
//! errors, and the roles that could remove the guards again.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use gateway_core::config::UpstreamTls;
use gateway_core::net::upstream::InstallError;
use gateway_core::telemetry::findings::{Finding, Severity};
use gateway_fixtures::scenarios::commands::{expect_gateway, postgres_tool, succeed};
use gateway_fixtures::{
    Bed, Database, Fixture, certificate, refused, run_gateway, start_server, start_server_with,
    until,
};
use gateway_postgres::check::check;
use gateway_postgres::install::install;
use gateway_postgres::uninstall::uninstall;

use crate::postgres::schema::{assert_no_problem, parsed, rule, settings_with};

pub(super) fn problems(findings: &[Finding]) -> Vec<&str> {
    let problems = findings
        .iter()
        .filter(|finding| finding.severity == Severity::Problem);
    problems.map(|finding| finding.what.as_str()).collect()
}

/// Returns the remedies of the findings.
fn remedies(findings: &[Finding]) -> String {
    let remedies = findings.iter().filter_map(|one| one.remedy.as_deref());
    remedies.collect::<Vec<_>>().join("\n")
}

/// Builds a test database on a private server, without the fence and its roles.
pub(super) async fn bare_bed() -> Bed {
    let bed = Fixture::alone(Database::Postgres).await;
    assert_eq!(bed.uninstall_fence().await, []);
    Bed(bed)
}

/// Extracts the SQL statement that an error message suggests at its end.
fn advice(message: &str) -> String {
    let (_, statement) = message.rsplit_once(": ").expect(message);
    statement.to_owned()
}

#[tokio::test]
async fn a_non_superuser_is_told_each_missing_privilege() {
    let bed = bare_bed().await;
    let mut superuser = bed.0.admin().await;
    let version = "select current_setting('server_version_num')::int / 10000";
    let version = superuser.number(version).await;
    superuser.run("create role boss login").await;
    let mut config = bed.postgres();
    config.password = Some("it's\\$lockd$".into());
    let url = bed.server.url("boss", &bed.database);
    let mut advised = Vec::new();
    let found = loop {
        match install(&config, Some(&url)).await {
            Ok(found) => break found,
            Err(InstallError::Missing(message)) => {
                assert!(message.contains("lists all rights"), "{message}");
                let statement = advice(&message);
                assert!(!advised.contains(&statement), "{message}");
                superuser.run(&statement).await;
                advised.push(statement);
            }
            Err(error) => panic!("{error}"),
        }
    };
    let database = &bed.database;
    let mut expected = vec![
        format!("grant create on database {database} to boss;"),
        "alter role boss createrole;".into(),
        "alter table public.orders owner to boss;".into(),
        "alter table public.stock owner to boss;".into(),
    ];
    if version >= 16 {
        let signal = "grant pg_signal_backend, pg_monitor to boss with admin option;";
        expected.insert(2, signal.into());
    }
    assert_eq!(advised, expected);
    // The role that installed the fence could also remove it, and `gateway check` reports that.
    let rights = remedies(&found) + &found.iter().map(|f| f.what.as_str()).collect::<String>();
    let over_the_fence = if version >= 16 {
        "boss has made fence_owner"
    } else {
        "-- unless it installs the fence: alter role boss nocreaterole;"
    };
    assert!(rights.contains(over_the_fence), "{rights}");
    // A second install works, and leaves the fence's owner without extra members.
    install(&config, Some(&url)).await.unwrap();
    let members = "select count(*) from pg_auth_members
        where roleid = 'fence_owner'::regrole and not admin_option";
    assert_eq!(superuser.number(members).await, 0);
    assert_no_problem(&config).await;

    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    let write = "update orders set v = 'x'";
    assert_eq!(refused(app.batch_execute(write).await).0, "FN002");
    let app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    app.batch_execute(write).await.unwrap();
    uninstall(&config, Some(&url)).await.unwrap();
    bed.bypass().await.batch_execute(write).await.unwrap();
    let roles = "select count(*) from pg_roles where rolname like 'fence%'";
    assert_eq!(superuser.number(roles).await, 0);
}

#[tokio::test]
async fn an_uninstall_with_too_many_tables_names_a_way_that_works() {
    let bed = Bed::on(Arc::new(start_server())).await;
    // Stands in for the lock table, which only thousands of tables would fill.
    let limit = "create function limit_locks() returns event_trigger language plpgsql as $$ begin
          if (select count(*) from pg_event_trigger_dropped_objects() o
               where o.object_identity like 'fence_guard on %') > 1 then
            raise exception 'out of shared memory' using errcode = '53200';
          end if;
        end $$;
        create event trigger limit_locks on sql_drop execute function limit_locks()";
    bed.sql(limit).await;
    let (config, url) = (bed.postgres(), bed.admin_url());
    let Err(InstallError::Missing(message)) = uninstall(&config, Some(&url)).await else {
        panic!("the error has no remedy");
    };
    assert_no_problem(&config).await;

    let script = bed.dir.path().join("unguard.sql");
    fs::write(&script, message.lines().next_back().unwrap()).unwrap();
    let mut psql = postgres_tool("psql");
    psql.args(["-Xq", "-v", "ON_ERROR_STOP=1", &url, "-f"]);
    succeed(psql.arg(script));
    assert_eq!(uninstall(&config, Some(&url)).await.unwrap(), []);
}

#[tokio::test]
async fn install_and_check_name_the_roles_that_can_read_passes() {
    let bed = bare_bed().await;
    let roles = "revoke all on free from public; grant select on free to app;
        create role reader login in role pg_read_all_data";
    bed.sql(roles).await;
    assert!(bed.can_dump("app", &[]) && !bed.can_dump("md5_user:pencil", &[]));

    let (config, url) = (bed.postgres(), bed.admin_url());
    for found in [
        install(&config, Some(&url)).await.unwrap(),
        check(&config).await.unwrap(),
    ] {
        let is_named = found.iter().any(|it| it.what.ends_with("holder: reader"));
        assert!(is_named, "{found:?}");
    }
    assert!(!bed.can_dump("app", &[]) && bed.can_dump("app", &["--exclude-schema=fence"]));
    assert!(bed.can_dump("reader", &[]));
}

/// MD5 is unavailable where the server's OpenSSL runs in FIPS mode.
#[tokio::test]
async fn a_server_that_computes_no_md5_takes_the_fence() {
    let bed = Bed::new().await;
    let without = "alter function md5(text) rename to md5_of_text";
    bed.sql(without).await;
    bed.install().await;
    bed.guard("orders", "orders/{id}").await;
    let gateway = bed.gateway().await;
    let app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let write = "update orders set v = 'x'";
    let (code, message) = refused(app.batch_execute(write).await);
    assert!(
        code == "FN002" && message.contains("orders/2"),
        "{code} {message}"
    );
    let one = format!("{write} where id = 1");
    app.batch_execute(&one).await.unwrap();
}

#[tokio::test]
async fn the_trigger_privilege_is_reported_with_a_remedy() {
    let bed = Bed::new().await;
    let admin = bed.admin().await;
    let grant = "revoke trigger on orders, stock from public; grant all on orders to app";
    admin.batch_execute(grant).await.unwrap();
    let replace = "create or replace trigger fence_guard before delete on orders
        for each row when (false) execute function suppress_redundant_updates_trigger()";
    let app = bed.bypass().await;
    let write = "update orders set v = 'x'";
    assert_eq!(refused(app.batch_execute(write).await).0, "FN002");
    app.batch_execute(replace).await.unwrap();
    app.batch_execute(write).await.unwrap();
    let config = bed.postgres();
    let found = check(&config).await.unwrap();
    assert!(problems(&found)[0].starts_with("public.orders is not under guard"));

    let url = bed.admin_url();
    let revoke = "revoke trigger on public.orders from app;";
    for found in [
        install(&config, Some(&url)).await.unwrap(),
        check(&config).await.unwrap(),
    ] {
        assert_eq!(problems(&found), Vec::<&str>::new());
        assert!(remedies(&found).contains(revoke), "{found:?}");
    }
    admin.batch_execute(revoke).await.unwrap();
    assert_eq!(refused(app.batch_execute(replace).await).0, "42501");
    assert_eq!(refused(app.batch_execute(write).await).0, "FN002");
    assert!(!remedies(&check(&config).await.unwrap()).contains("revoke trigger"));
}

#[tokio::test(flavor = "multi_thread")]
async fn install_errors_name_the_misspelt_object() {
    let bed = Bed::new().await;
    let misspelt =
        |table| settings_with(&bed, &(rule(table, "orders/%") + &rule("stock", "stock/%")));
    let elsewhere = bed
        .settings()
        .with_url(&bed.server.url("fence_gateway", "shpo"));
    for (settings, role, named) in [
        (
            misspelt("public.ordres"),
            "postgres",
            "there is no table public.ordres",
        ),
        (
            misspelt("pubic.orders"),
            "postgres",
            "there is no table pubic.orders",
        ),
        (elsewhere, "postgres", "database \"shpo\" does not exist"),
        (
            bed.settings(),
            "postgras",
            "role \"postgras\" does not exist",
        ),
        (bed.settings(), "app", "grant create on database"),
    ] {
        let url = bed.server.url(role, &bed.database);
        let (code, text) = run_gateway(&["install", "--admin", &url], &settings.write(&bed.dir));
        assert!(code != Some(0) && text.contains(named), "{named}: {text}");
        assert!(!text.contains("run `gateway install`"), "{text}");
    }
    // The failed installs have left nothing behind.
    expect_gateway(&["check"], &bed.settings().write(&bed.dir), 0, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn check_notes_a_missing_client_configuration() {
    let bed = Bed::new().await;
    for (cell, is_noted) in [("client.toml", false), ("cilent.toml", true)] {
        let file = bed.settings().with_cell(Path::new(cell)).write(&bed.dir);
        let text = expect_gateway(&["check"], &file, 0, "");
        assert_eq!(text.contains("would not start"), is_noted, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn version_and_check_name_the_build_and_the_fence() {
    let bed = Bed::new().await;
    let file = bed.settings().write(&bed.dir);
    let program = concat!("gateway ", env!("CARGO_PKG_VERSION"));
    let (_, version) = run_gateway(&["--version"], &file);
    let first_lines = format!("{program}\ncommit: ");
    assert!(version.starts_with(&first_lines), "{version}");
    let mut lines = version.lines();
    let fence = lines.find_map(|line| line.strip_prefix("fence in PostgreSQL: "));
    let fence = format!(", for fence {}\n", fence.unwrap());
    let (_, text) = run_gateway(&["check"], &file);
    assert!(text.contains(program) && text.contains(&fence), "{text}");
    assert!(!text.contains("this database has"), "{text}");

    let later = "create function fence.is_guarded() returns boolean language sql
                 as 'select true -- revision 999';
                 alter function fence.is_guarded() owner to fence_owner;
                 revoke all on function fence.is_guarded() from public;
                 grant execute on function fence.is_guarded() to fence_gateway";
    bed.sql(later).await;
    expect_gateway(&["check"], &file, 0, "revision 999");
}

#[tokio::test]
async fn the_role_of_a_second_gateway_leaves_the_first_one_in() {
    let bed = Bed::on(Arc::new(start_server())).await;
    let second = bed
        .settings()
        .with_url(&bed.server.url("second", &bed.database));
    let (first, second) = (bed.postgres(), parsed(&bed, &second));
    let url = bed.admin_url();
    install(&second, Some(&url)).await.unwrap();
    for config in [&first, &second] {
        assert_no_problem(config).await;
    }
    let gateway = bed.gateway().await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
}

const REQUIRE_TLS: &str = "hostssl all encrypted 127.0.0.1/32 trust\n\
    host all encrypted 127.0.0.1/32 reject\n\
    host all bound 127.0.0.1/32 scram-sha-256";

/// A server with this certificate, where the superuser `encrypted` can log in with TLS only.
async fn bed_with_tls(certificate: Vec<u8>, key: Vec<u8>) -> Bed {
    let server = start_server_with(|options| {
        let files = "ssl = on\nssl_cert_file = 'cert.pem'\nssl_key_file = 'key.pem'";
        options.settings.push(files.into());
        options.access.push(REQUIRE_TLS.into());
        options.files.push(("cert.pem", certificate));
        options.files.push(("key.pem", key));
    });
    let bed = Bed::on(Arc::new(server)).await;
    let role = "create role encrypted superuser login;
        create role bound superuser login password 'pencil'";
    bed.sql(role).await;
    bed
}

#[tokio::test]
async fn admin_connection_uses_the_tls_mode_of_its_url() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (files, others) = (certificate(dir.path()), certificate(other.path()));
    let read = |file: &Path| fs::read(file).unwrap();
    let bed = bed_with_tls(read(&files.certificate), read(&files.key)).await;
    let config = bed.postgres();
    let url = bed.server.url("encrypted", &bed.database);
    let verify = |file: &Path| format!("?sslmode=verify-full&sslrootcert={}", file.display());
    for (query, works) in [
        (String::new(), true),
        ("?sslmode=disable".into(), false),
        ("?sslmode=allow".into(), true),
        ("?sslmode=prefer".into(), true),
        ("?sslmode=require".into(), true),
        (verify(&files.certificate), true),
        (verify(&others.certificate), false),
        ("?sslmode=verify-full".into(), false),
        ("?sslmode=verify-ca".into(), false),
    ] {
        let done = install(&config, Some(&format!("{url}{query}"))).await;
        assert_eq!(done.is_ok(), works, "{query}: {done:?}");
    }
    // Use a connection URL in the format that the console of the hosting provider Neon shows.
    let url = bed.server.url("bound:pencil", &bed.database);
    let is_17 = "select current_setting('server_version_num')::int >= 170000";
    let is_17 = bed.admin().await.query_one(is_17, &[]).await.unwrap();
    for (query, works) in [
        ("?sslmode=require&sslnegotiation=direct", is_17.get(0)),
        ("?sslmode=prefer&sslnegotiation=direct", false),
        ("?sslmode=require&channel_binding=require", true),
        ("?sslmode=require", true),
        ("?channel_binding=require", true),
        ("?sslmode=disable&channel_binding=require", false),
    ] {
        let done = install(&config, Some(&format!("{url}{query}"))).await;
        assert_eq!(done.is_ok(), works, "{query}: {done:?}");
    }
    // The gateway's own connection also follows the TLS settings of its URL.
    let url = bed.server.url("encrypted", &bed.database);
    for (url, works) in [
        (url.clone() + &verify(&files.certificate), true),
        (url, false),
    ] {
        let config = parsed(&bed, &bed.settings().with_url(&url));
        assert_eq!(check(&config).await.is_ok(), works, "{url}");
    }
}

#[tokio::test]
async fn tls_require_accepts_a_version_1_certificate() {
    let certificate = include_bytes!("../certificates/version_1.pem").to_vec();
    let key = include_bytes!("../certificates/version_1.key").to_vec();
    let bed = bed_with_tls(certificate, key).await;
    let mut config = bed.postgres();
    config.tls = UpstreamTls::Require;
    config.user = "encrypted".into();
    for version in ["TLSv1.3", "TLSv1.2"] {
        let limit = format!("alter system set ssl_max_protocol_version = '{version}'");
        bed.sql(&limit).await;
        bed.sql("select pg_reload_conf()").await;
        until(async || bed.sql("show ssl_max_protocol_version").await == [version]).await;
        check(&config).await.unwrap();
    }
    assert!(bed.log_in("encrypted", bed.server.address()).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_is_never_taken_for_a_host() {
    let bed = Bed::new().await;
    let address = format!("127.0.0.1:{}/{}", bed.server.port(), bed.database);
    let url = format!("postgres://postgres:secret@island/w#rd%1@{address}");
    let file = bed.settings().write(&bed.dir);
    let by_flag = expect_gateway(&["install", "--admin", &url], &file, 2, "");
    bed.settings().with_url(&url).write(&bed.dir);
    let by_file = expect_gateway(&["check"], &file, 2, "");
    for text in [by_flag, by_file] {
        assert!(text.contains("%40 for @"), "{text}");
        assert!(!text.contains("island") && !text.contains("w#rd"), "{text}");
    }
}
