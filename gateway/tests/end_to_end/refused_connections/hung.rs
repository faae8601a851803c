//! New logins hang, while open connections still work. Holders must not wait for those logins.

use gateway_fixtures::{Database, Fixture, tests, until};
use lockd_testbed::forwarder::Forwarder;

use super::{WRITE, serve};

tests!(Postgres, Mysql: holders_are_served_while_new_logins_hang);

async fn holders_are_served_while_new_logins_hang(kind: Database) {
    let fixture = Fixture::alone(kind).await;
    let route = Forwarder::to(fixture.server_address()).await.unwrap();
    // An admission that waited for a new connection's timeout would be refused.
    let settings = fixture.settings_at(route.address);
    let gateway = serve(settings.set("admission_timeout", "9s")).await;
    let mut stale = fixture.app(gateway.address).await;
    let mut successor = fixture.app(gateway.address).await;

    let hanging = Forwarder::to(fixture.server_address()).await.unwrap();
    hanging.line.cut();
    route.redirect(hanging.address);
    let present = fixture.present(&[("orders/1", 1)]);
    stale.run_all(&["begin", &present, WRITE]).await;
    let ticket = |token| fixture.tickets(&[("orders/1", token)]);
    successor.transact(&ticket(2), &[WRITE]).await.unwrap();
    stale.refusal("commit").await;

    // The gateway uses a connection that opens late, and so stops sharing one.
    let mut admin = fixture.admin().await;
    let (newest, is_new_and_used) = kind.choose(
        (
            "select (extract(epoch from now()) * 1000)::bigint",
            "query like '%admit%' and extract(epoch from backend_start) * 1000",
        ),
        ("select connection_id()", "id"),
    );
    let newest = admin.number(newest).await;
    let own = fixture.connection_count_query("fence_gateway");
    let late = format!("{own} and {is_new_and_used} > {newest}");
    hanging.line.heal();
    let mut token = 2;
    until(async || {
        token += 1;
        successor.transact(&ticket(token), &[WRITE]).await.unwrap();
        admin.number(&late).await > 0
    })
    .await;
}
