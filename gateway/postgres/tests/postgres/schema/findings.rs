//! Every finding of `gateway check` for PostgreSQL, and whether it stops the service.

use std::sync::Arc;

use gateway_core::config::{Policy, UpstreamTls};
use gateway_fixtures::flood::mutate;
use gateway_fixtures::scenarios::commands;
use gateway_fixtures::scenarios::commands::Class::{self, Harmless, Note, Stops};
use gateway_fixtures::{Bed, certificate, connect, start_server, start_server_with};
use gateway_postgres::check::check;
use gateway_postgres::config::{PoolerConfig, PostgresConfig, Unguarded};
use lockd_testbed::postgres;

use super::{assert_no_problem, code, installed, parsed, rule, run, try_install, with_rules};

/// Test cases, each with a finding's class, a part of its text, SQL that causes it, and SQL that
/// undoes any changes that `install` does not repair. The findings of a standby and of a server
/// with TLS have tests of their own below.
#[rustfmt::skip]
const BY_SQL: &[(Class, &str, &str, &str)] = &[
    (Stops, "is not installed", "drop schema fence cascade", ""),
    (Stops, "version 1", "comment on schema fence is 'lockd fence, version 1'", ""),
    (Harmless, "version 6", "comment on schema fence is 'lockd fence, version 6'", ""),
    (Stops, "functions of the fence are missing",
        "drop schema fence cascade; create schema fence authorization fence_owner;
         comment on schema fence is 'lockd fence, version 6'", ""),
    (Stops, "revision 9",
        "create function fence.is_guarded() returns int language sql as 'select 1 -- revision 9';
         drop function fence.is_guarded(oid, text, text)", "drop function fence.is_guarded()"),
    (Stops, "may not call", "revoke all on function fence.admit from fence_gateway", ""),
    (Stops, "everybody may call", "grant execute on function fence.seed to public", ""),
    (Stops, "does not belong", "alter function fence.seed owner to app", ""),
    (Stops, "only observe",
        "create or replace function fence.observes() returns boolean language sql return true", ""),
    (Stops, "fence_owner can log in", "alter role fence_owner login",
        "alter role fence_owner nologin"),
    (Harmless, "is a superuser", "alter role fence_owner superuser",
        "alter role fence_owner nosuperuser"),
    (Harmless, "cannot end backends", "revoke pg_signal_backend from fence_owner", ""),
    (Stops, "cannot see backends", "revoke pg_read_all_stats from fence_owner", ""),
    (Stops, "fence_owner", "alter role fence_owner rename to other",
        "alter role other rename to fence_owner"),
    (Stops, "orders is not under guard", "drop trigger fence_guard on orders", ""),
    (Stops, "orders is not under guard", "alter table orders disable trigger user", ""),
    (Stops, "orders is not under guard",
        "alter table orders enable replica trigger fence_guard", ""),
    (Stops, "orders is not under guard",
        "select fence.guard_table('public.orders', 'prefix', '')", ""),
    (Stops, "events_1 is not under guard", "alter table events_1 disable trigger user", ""),
    (Harmless, "is off under session_replication_role",
        "alter table events disable trigger user; alter table events enable trigger user", ""),
    (Stops, "not only superusers",
        "alter table orders enable trigger user;
         alter role app set session_replication_role = replica", "alter role app reset all"),
    (Stops, "not only superusers",
        "alter table orders enable trigger user;
         grant set on parameter session_replication_role to app",
        "revoke set on parameter session_replication_role from app"),
    (Stops, "is a view", "alter table orders rename to gone; create view orders as table free",
        "drop view orders; alter table gone rename to orders"),
    (Harmless, "there is no table public.orders", "alter table orders rename to gone",
        "alter table gone rename to orders"),
    (Stops, "writes to public.parent reach",
        "create table parent (id int); alter table orders inherit parent",
        "alter table orders no inherit parent; drop table parent"),
    (Harmless, "events_2 is not under guard",
        "drop event trigger fence_guard_new_tables;
         create table events_2 partition of events for values in (2)", ""),
    (Stops, "tenant_2.notes is not under guard",
        "drop event trigger fence_guard_new_tables;
         create schema tenant_2 create table notes (id int)", ""),
    (Stops, "double precision", "alter table stock alter id type float8",
        "alter table stock alter id type int"),
    (Harmless, "it has no column id", "alter table stock rename id to number",
        "alter table stock rename number to id"),
    (Harmless, "another migration_lock",
        "select fence.guard_table('public.stock', 'rows', 'stock/{id}', 'migrate')", ""),
    (Stops, "a MERGE in a WITH query",
        "create or replace function fence.hides_merged_rows() returns boolean
           language sql return true; drop trigger if exists fence_guard_merge on stock", ""),
    (Note, "two spellings of id",
        "create collation folded (provider = icu, locale = 'und-u-ks-level2',
           deterministic = false);
         alter table stock alter id type text collate folded",
        "alter table stock alter id type int using id::int"),
    (Note, "two spellings of id",
        "alter table stock alter id type text; create unique index folding on stock (lower(id))",
        "drop index folding; alter table stock alter id type int using id::int"),
    (Note, "no event trigger", "drop event trigger fence_guard_new_tables", ""),
    (Note, "free is under guard by no rule",
        "select fence.guard_table('public.free', 'exact', 'a')",
        "select fence.unguard('public.free')"),
    (Note, "app owns", "alter table orders owner to app", "alter table orders owner to postgres"),
    (Note, "app is a member of team",
        "create role team role app; alter table orders owner to team",
        "alter table orders owner to postgres; drop role team"),
    (Note, "can write the tables of the fence", "grant pg_write_all_data to app",
        "revoke pg_write_all_data from app"),
    (Note, "publications are for all tables", "create publication p for all tables",
        "drop publication p"),
    (Note, "sequences can be set back", "create sequence s; grant update on s to app",
        "drop sequence s"),
    (Note, "may replace the triggers", "", ""),
    (Note, "prepared transactions are possible", "", ""),
    (Note, "superusers can switch the fence off", "", ""),
    (Note, "large objects", "", ""),
    (Note, "pg_hba.conf (trust, for all) admits every client", "", ""),
];

async fn assert_found(config: &PostgresConfig, expected: Class, part: &str) {
    commands::assert_found(&check(config).await.unwrap(), expected, part);
}

#[tokio::test]
async fn each_finding_stops_the_service_or_is_harmless() {
    let bed = Bed::on(Arc::new(start_server())).await;
    let admin = bed.admin().await;
    let events = "create table events (day int) partition by list (day);
        create table events_1 partition of events for values in (1)";
    run(&admin, events).await;
    let rules = [
        rule("orders", "orders/%"),
        rule("stock", "stock/{id}"),
        rule("events", "events/%"),
        rule("tenant_*.notes", "notes/%"),
    ];
    let rules = rules.concat();
    let config = installed(&bed, &rules).await;
    for (expected, part, cause, undo) in BY_SQL {
        run(&admin, cause).await;
        assert_found(&config, *expected, part).await;
        run(&admin, undo).await;
        if !cause.is_empty() {
            try_install(&bed, &config).await.unwrap();
        }
    }
    assert_no_problem(&config).await;

    let with = |table| with_rules(&bed, &(rule(table, "a") + &rules));
    assert_found(&with("ordres"), Stops, "there is no table public.ordres").await;
    assert_found(&with("shop_*.a"), Harmless, "not installed for new schemas").await;
    let mut changed = config.clone();
    changed.policy = Policy::Observe;
    assert_found(&changed, Stops, "the guard rules in this database refuse").await;
    changed = config.clone();
    changed.unguarded = Unguarded::ReadOnly;
    assert_found(&changed, Note, "is not read-only without a ticket").await;
    changed = config;
    changed.pooler = Some(PoolerConfig {
        host: bed.dir.path().display().to_string(),
        port: 6432,
        tls: UpstreamTls::Disable,
        tls_is_default: false,
        ca: None,
    });
    assert_found(&changed, Harmless, "the pooler cannot be reached").await;
    assert_found(&changed, Note, "through a pooler").await;

    // Release 0.11.0 has revision 10.
    let config = with_rules(&bed, &rules);
    mutate(&bed, "is_guarded", "-- revision", "-- revision 10, not").await;
    assert_found(&config, Harmless, "revision 10").await;
    bed.sql("comment on schema fence is 'lockd fence, version 4'")
        .await;
    assert_found(&config, Stops, "version 4").await;
}

#[tokio::test]
async fn check_and_install_refuse_a_standby() {
    let access = "host replication postgres 127.0.0.1/32 trust".to_owned();
    let server = start_server_with(|options| options.access.push(access));
    let bed = Bed::on(Arc::new(server)).await;
    let standby = postgres::replica(&bed.server).unwrap();
    let config = parsed(&bed, &bed.settings_at(standby.address()));
    assert_found(&config, Stops, "the server is a standby").await;
    let url = standby.url("postgres", &bed.database);
    let refusal = gateway_postgres::install::install(&config, Some(&url)).await;
    let refusal = refusal.unwrap_err().to_string();
    assert!(refusal.contains("standby"), "{refusal}");
}

#[tokio::test]
async fn rules_that_the_gateway_weakens_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificate(dir.path());
    let server = start_server_with(|options| {
        let tls = "ssl = on\nssl_cert_file = 'cert.pem'\nssl_key_file = 'key.pem'";
        options.settings.push(tls.into());
        let rules = "host all postgres 127.0.0.1/32 trust\n\
            hostnossl all all 127.0.0.0/8 reject\n\
            host all fence_gateway 127.0.0.1/32 trust\n\
            host all nosy 127.0.0.2/32 trust\n\
            host all all 127.0.0.1/32 scram-sha-256\n\
            local all app peer";
        options.access = vec![rules.into()];
        for (name, file) in [("cert.pem", &files.certificate), ("key.pem", &files.key)] {
            options.files.push((name, std::fs::read(file).unwrap()));
        }
    });
    let bed = Bed::on(Arc::new(server)).await;
    let mut config = bed.postgres();
    config.tls = UpstreamTls::Require;
    let about_logins = async |config: &PostgresConfig| {
        let found = check(config).await.unwrap().into_iter();
        let found = found.map(|finding| finding.what);
        let found = found.filter(|what| what.contains("pg_hba.conf") || what.contains("TLS"));
        found.collect::<Vec<_>>()
    };
    let found = about_logins(&config).await;
    assert_eq!(found.len(), 2, "{found:?}");
    assert_found(&config, Note, "line 1 of pg_hba.conf (trust, for postgres)").await;
    assert_found(&config, Note, "the server demands TLS").await;
    let mut demanding = config.clone();
    demanding.clients_need_tls = true;
    assert_eq!(about_logins(&demanding).await, found[..1]);

    let admin = bed.admin().await;
    let socket = admin.query_one("show unix_socket_directories", &[]).await;
    let mut by_socket = bed.postgres();
    by_socket.host = socket.unwrap().get(0);
    assert_found(&by_socket, Note, "line 6 of pg_hba.conf (peer, for app)").await;

    // Simulate an installation by a non-superuser, who cannot give the fence access to the rules in
    // `pg_hba.conf`.
    run(&admin, "drop function fence.rows_installer_access").await;
    assert_found(&config, Note, "asks the gateway's role for no password").await;
    assert_found(&config, Note, "the server demands TLS").await;
}

#[tokio::test]
async fn a_gateway_starts_with_harmless_problems() {
    let bed = Bed::new().await;
    let changes = "drop table stock;
        alter table orders disable trigger user; alter table orders enable trigger user";
    bed.sql(changes).await;
    let gateway = bed.gateway_process();
    let app = connect(&bed.url("app", gateway.address)).await;
    let write = "update orders set v = 'x'";
    assert_eq!(code(&app, write).await, "FN002");
    let app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    run(&app, write).await;
    // A guarded table that was dropped does not keep `install` from repairing the guard of another
    // table.
    let notes = try_install(&bed, &bed.postgres()).await.unwrap();
    assert_eq!(notes[0].what, "there is no table public.stock at present");
}
