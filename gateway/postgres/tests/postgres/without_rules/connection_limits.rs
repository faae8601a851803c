//! A stale holder whose connections fill a connection limit of the server.

use std::sync::Arc;

use gateway_fixtures::{
    Bed, connect, granting, login, refused, start_server_with, ticket, try_connect, until,
    with_startup_tickets,
};
use gateway_postgres::config::Unguarded;

use super::{LOCK, count, gateway, gateway_with, unguarded, write};
use crate::postgres::schema::run;

#[tokio::test]
async fn only_a_verified_successor_gets_past_a_full_connection_limit() {
    let server = start_server_with(|options| {
        let rule = "host all plain_user 127.0.0.1/32 password";
        options.access.push(rule.into());
    });
    let mut bed = unguarded(Bed::on(Arc::new(server)).await).await;
    bed.cell = granting(&[LOCK], 100);
    let limits = "create role plain_user login password 'pencil' connection limit 1;
        alter role app connection limit 1; alter role scram_user connection limit 1";
    bed.sql(limits).await;
    others_change_nothing(&bed).await;
    a_successor_gets_past_its_roles_limit(&bed).await;
    a_successor_gets_past_the_databases_limit(&bed).await;
}

async fn others_change_nothing(bed: &Bed) {
    let strict = gateway_with(bed, |it| it.unguarded = Unguarded::ReadOnly).await;
    let gateway = gateway_with(bed, |_| {}).await;
    let (user, address) = ("scram_user:pencil", gateway.address);
    let claim = |token| login(&[(LOCK, token)], user);
    let old = connect(&bed.url(&claim(5), address)).await;
    let guess = bed.url(&login(&[(LOCK, 6)], "scram_user:guess"), address);
    assert_eq!(refused(try_connect(&guess).await).0, "28P01");
    for url in [
        bed.url(user, address),
        bed.url(&claim(5), address),
        bed.url(&claim(100), address),
        bed.url(&claim(6), strict.address),
        format!("postgres://{}@{address}/postgres", claim(6)),
        with_ticket(&bed.url(user, address), 5),
    ] {
        assert_eq!(refused(try_connect(&url).await).0, "53300", "{url}");
        run(&old, &write("valid")).await;
    }
    let admin = bed.admin().await;
    assert_eq!(count(&admin, "fence.hw where token > 5").await, 0);

    // A SCRAM exchange cannot be repeated, so this successor has to connect twice.
    let successor = bed.url(&claim(6), address);
    let error = try_connect(&successor).await.err().unwrap();
    assert!(old.batch_execute(&write("late")).await.is_err());
    let hint = error.as_db_error().unwrap().hint().unwrap();
    assert!(hint.contains("Connect again"), "{hint}");
    until(async || try_connect(&successor).await.is_ok()).await;
}

async fn a_successor_gets_past_its_roles_limit(bed: &Bed) {
    let (first, second) = (gateway(bed, None).await, gateway(bed, None).await);
    for (user, token) in [("app", 10), ("plain_user:pencil", 20)] {
        let claim = |token| login(&[(LOCK, token)], user);
        let mut old = connect(&bed.url(&claim(token), first.address)).await;
        for url in [
            bed.url(&claim(token + 1), second.address),
            with_ticket(&bed.url(user, first.address), token + 2),
        ] {
            let new = connect(&url).await;
            assert!(old.batch_execute(&write("late")).await.is_err());
            assert_eq!(refused(try_connect(&url).await).0, "53300");
            run(&new, &write("new")).await;
            old = new;
        }
    }
}

async fn a_successor_gets_past_the_databases_limit(bed: &Bed) {
    let (admin, gateway) = (bed.admin().await, gateway(bed, None).await);
    let others = "pg_stat_activity where backend_type = 'client backend'
        and datname = current_database() and pid <> pg_backend_pid()";
    until(async || count(&admin, others).await == 0).await;
    let limit = format!("alter database {} connection limit 12", bed.database);
    run(
        &admin,
        &format!("{limit}; alter role app connection limit -1"),
    )
    .await;
    let url = |token| bed.url(&login(&[(LOCK, token)], "app"), gateway.address);
    let mut pool = Vec::new();
    while let Ok(old) = try_connect(&url(30)).await {
        pool.push(old);
    }
    run(&connect(&url(31)).await, &write("new")).await;
    assert!(pool[0].batch_execute(&write("late")).await.is_err());
}

fn with_ticket(url: &str, token: u64) -> String {
    with_startup_tickets(url, &ticket(LOCK, token))
}
