//! `gateway install` as administrators run it: the privileges and connection that it needs, its
//! errors, and the roles that could remove the guards again.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use gateway::backend::postgres::check::check;
use gateway::backend::postgres::install::install;
use gateway::backend::postgres::uninstall::uninstall;
use gateway::config::{Config, PostgresConfig, Upstream, UpstreamTls};
use gateway::net::upstream::InstallError;
use gateway::telemetry::findings::{Finding, Severity};

use crate::common::{
    Bed, certificate, connect, refused, start_server, start_server_with, try_connect,
};
use crate::processes::gateway;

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
    let bed = Bed::on(Arc::new(start_server())).await;
    let url = bed.server.url("postgres", &bed.database);
    let left = uninstall(&bed.postgres(), Some(&url)).await.unwrap();
    assert_eq!(left, []);
    bed
}

/// Extracts the SQL statement that an error message suggests at its end.
fn advice(message: &str) -> String {
    let (_, statement) = message.rsplit_once(": ").expect(message);
    statement.to_owned()
}

#[tokio::test]
async fn a_non_superuser_is_told_each_missing_privilege() {
    let bed = bare_bed().await;
    let superuser = bed.admin().await;
    let version = "select current_setting('server_version_num')::int / 10000";
    let version: i32 = superuser.query_one(version, &[]).await.unwrap().get(0);
    superuser
        .batch_execute("create role boss login")
        .await
        .unwrap();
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
                superuser.batch_execute(&statement).await.unwrap();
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
    let members: i64 = superuser.query_one(members, &[]).await.unwrap().get(0);
    assert_eq!(members, 0);
    assert_eq!(problems(&check(&config).await.unwrap()), Vec::<&str>::new());

    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    let write = "update orders set v = 'x'";
    assert_eq!(refused(app.batch_execute(write).await).0, "FN002");
    let app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    app.batch_execute(write).await.unwrap();
    uninstall(&config, Some(&url)).await.unwrap();
    bed.bypass().await.batch_execute(write).await.unwrap();
    let roles = "select count(*) from pg_roles where rolname like 'fence%'";
    let roles: i64 = superuser.query_one(roles, &[]).await.unwrap().get(0);
    assert_eq!(roles, 0);
}

#[tokio::test]
async fn install_and_check_name_the_roles_whose_dumps_change() {
    let bed = bare_bed().await;
    let roles = "revoke all on free from public; grant select on free to app;
        create role reader login in role pg_read_all_data";
    bed.admin().await.batch_execute(roles).await.unwrap();
    let dumps = |role, flags: &[&str]| {
        let programs = lockd_testbed::postgres::programs().unwrap();
        let mut dump = Command::new(programs.join("pg_dump"));
        dump.args(flags).arg(bed.server.url(role, &bed.database));
        dump.output().unwrap().status.success()
    };
    assert!(dumps("app", &[]) && !dumps("md5_user:pencil", &[]));

    let (config, url) = (bed.postgres(), bed.server.url("postgres", &bed.database));
    for found in [
        install(&config, Some(&url)).await.unwrap(),
        check(&config).await.unwrap(),
    ] {
        for end in ["except the fence's: app", "current holder: reader"] {
            assert!(found.iter().any(|it| it.what.ends_with(end)), "{found:?}");
        }
    }
    assert!(!dumps("app", &[]) && dumps("app", &["--exclude-schema=fence"]));
    assert!(dumps("reader", &[]));
}

/// MD5 is unavailable where the server's OpenSSL runs in FIPS mode.
#[tokio::test]
async fn a_server_that_computes_no_md5_takes_the_fence() {
    let bed = Bed::new().await;
    let without = "alter function md5(text) rename to md5_of_text";
    bed.admin().await.batch_execute(without).await.unwrap();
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

    let url = bed.server.url("postgres", &bed.database);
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
    let file = bed.dir.path().join("gateway.toml");
    let right = bed.config_text();
    let database = format!("/{}\"", bed.database);
    for (from, to, role, named) in [
        (
            "public.orders",
            "public.ordres",
            "postgres",
            "there is no table public.ordres",
        ),
        (
            "public.orders",
            "pubic.orders",
            "postgres",
            "there is no table pubic.orders",
        ),
        (
            &database,
            "/shpo\"",
            "postgres",
            "database \"shpo\" does not exist",
        ),
        ("", "", "postgras", "role \"postgras\" does not exist"),
        ("", "", "app", "grant create on database"),
    ] {
        assert!(right.contains(from), "{from}");
        fs::write(&file, right.replacen(from, to, 1)).unwrap();
        let url = bed.server.url(role, &bed.database);
        let (code, text) = gateway(&bed, &["install", "--admin", &url]);
        assert!(code != Some(0) && text.contains(named), "{named}: {text}");
        assert!(!text.contains("run `gateway install`"), "{text}");
    }
    // The failed installs have left nothing behind.
    fs::write(&file, right).unwrap();
    assert_eq!(gateway(&bed, &["check"]).0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn check_notes_a_missing_client_configuration() {
    let bed = Bed::new().await;
    let right = bed.config_text();
    let wrong = right.replace("client.toml", "cilent.toml");
    for (config, is_noted) in [(right, false), (wrong, true)] {
        fs::write(bed.dir.path().join("gateway.toml"), config).unwrap();
        let (code, text) = gateway(&bed, &["check"]);
        assert_eq!(code, Some(0), "{text}");
        assert_eq!(text.contains("would not start"), is_noted, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn version_and_check_name_the_build_and_the_fence() {
    let bed = Bed::new().await;
    fs::write(bed.dir.path().join("gateway.toml"), bed.config_text()).unwrap();
    let program = concat!("gateway ", env!("CARGO_PKG_VERSION"));
    let (_, version) = gateway(&bed, &["--version"]);
    let first_lines = format!("{program}\ncommit: ");
    assert!(version.starts_with(&first_lines), "{version}");
    let mut lines = version.lines();
    let fence = lines.find_map(|line| line.strip_prefix("fence in PostgreSQL: "));
    let fence = format!(", for fence {}\n", fence.unwrap());
    let (_, text) = gateway(&bed, &["check"]);
    assert!(text.contains(program) && text.contains(&fence), "{text}");
    assert!(!text.contains("this database has"), "{text}");

    let later = "create function fence.is_guarded() returns boolean language sql
                 as 'select true -- revision 999';
                 alter function fence.is_guarded() owner to fence_owner;
                 revoke all on function fence.is_guarded() from public;
                 grant execute on function fence.is_guarded() to fence_gateway";
    let root = connect(&bed.server.url("postgres", &bed.database)).await;
    root.batch_execute(later).await.unwrap();
    let (code, text) = gateway(&bed, &["check"]);
    assert!(code == Some(0) && text.contains("revision 999"), "{text}");
}

/// Returns the test configuration with another database role for the gateway.
fn with_role(bed: &Bed, role: &str) -> PostgresConfig {
    let text = bed
        .config_text()
        .replace("fence_gateway@", &format!("{role}@"));
    let config = Config::parse(Path::new("gateway.toml"), &text).unwrap();
    match config.upstream {
        Upstream::Postgres(postgres) => postgres,
        _ => panic!("not PostgreSQL"),
    }
}

#[tokio::test]
async fn the_role_of_a_second_gateway_leaves_the_first_one_in() {
    let bed = Bed::on(Arc::new(start_server())).await;
    let (first, second) = (bed.postgres(), with_role(&bed, "second"));
    let url = bed.server.url("postgres", &bed.database);
    install(&second, Some(&url)).await.unwrap();
    for config in [&first, &second] {
        assert_eq!(problems(&check(config).await.unwrap()), Vec::<&str>::new());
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
    bed.admin().await.batch_execute(role).await.unwrap();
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
    let text = bed.config_text().replace("fence_gateway@", "encrypted@");
    let address = format!("/{}\"", bed.database);
    let encrypted = format!("/{}{}\"", bed.database, verify(&files.certificate));
    for (text, works) in [(text.replace(&address, &encrypted), true), (text, false)] {
        let config = Config::parse(Path::new("/gateway.toml"), &text).unwrap();
        let Upstream::Postgres(config) = config.upstream else {
            panic!("not PostgreSQL")
        };
        assert_eq!(check(&config).await.is_ok(), works, "{text}");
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
    let admin = bed.admin().await;
    for version in ["TLSv1.3", "TLSv1.2"] {
        let limit = format!("alter system set ssl_max_protocol_version = '{version}'");
        admin.batch_execute(&limit).await.unwrap();
        admin
            .batch_execute("select pg_reload_conf()")
            .await
            .unwrap();
        let show = "show ssl_max_protocol_version";
        crate::common::until(async || {
            let fresh = connect(&bed.server.url("postgres", &bed.database)).await;
            fresh.query_one(show, &[]).await.unwrap().get::<_, &str>(0) == version
        })
        .await;
        check(&config).await.unwrap();
    }
    assert!(
        try_connect(&bed.server.url("encrypted", &bed.database))
            .await
            .is_err()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_is_never_taken_for_a_host() {
    let bed = Bed::new().await;
    let file = bed.dir.path().join("gateway.toml");
    let address = format!("127.0.0.1:{}/{}", bed.server.port(), bed.database);
    let url = format!("postgres://postgres:secret@island/w#rd%1@{address}");
    fs::write(&file, bed.config_text()).unwrap();
    let (code, by_flag) = gateway(&bed, &["install", "--admin", &url]);
    assert_eq!(code, Some(2), "{by_flag}");
    let right = bed.server.url("fence_gateway", &bed.database);
    fs::write(&file, bed.config_text().replace(&right, &url)).unwrap();
    let (code, by_file) = gateway(&bed, &["check"]);
    assert_eq!(code, Some(2), "{by_file}");
    for text in [by_flag, by_file] {
        assert!(text.contains("%40 for @"), "{text}");
        assert!(!text.contains("island") && !text.contains("w#rd"), "{text}");
    }
}
