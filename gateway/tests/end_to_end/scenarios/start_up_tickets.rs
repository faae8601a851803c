//! Tickets that come with the login, and fence their whole connection.

use super::outcomes::{assert_superseded, outcome};
use crate::common::{Connection, Database, Fixture, start_gateway, until};

const WRITE: &str = "update orders set v = 'written'";

pub(crate) async fn logins_are_relayed_and_may_carry_a_ticket(kind: Database) {
    let db = Fixture::new(kind).await;
    let gateway = db.gateway().await;
    let (address, ticket) = (gateway.address, db.tickets(&[("orders/1", 5)]));
    for user in kind.choose(&["scram_user", "md5_user"][..], &["native"][..]) {
        let url = |password| db.url(&format!("{user}:{password}"), address);
        Connection::open(&url("pencil")).await.unwrap();
        let holder = Connection::open_under(&url("pencil"), &ticket).await;
        holder.unwrap().run(WRITE).await;
        let guess = Connection::open(&url("eraser")).await.err().unwrap();
        assert_eq!(guess.code, kind.choose("28P01", "28000"));
    }
    let mut holder = db.holder(address, &[("orders/1", 7)]).await;
    holder.run(WRITE).await;
    let stale = db.try_holder(address, &[("orders/1", 6)]).await;
    assert_eq!(stale.err().unwrap().code, "FN001");

    let refusal = db.log_in(kind.superuser(), address).await.err().unwrap();
    let is_explained = refusal.message.contains(kind.choose("superuser", "fence"));
    assert!(refusal.code == "28000" && is_explained, "{refusal}");
    let lenient = db.settings().with_server("allow_superusers = true");
    let lenient = db.gateway_of(&lenient, |_| {}).await;
    db.log_in(kind.superuser(), lenient.address).await.unwrap();
}

pub(crate) async fn one_stale_ticket_of_several_stops_the_whole_session(kind: Database) {
    let db = Fixture::new(kind).await;
    let gateway = db.gateway().await;
    let address = gateway.address;
    let set = |table, value| format!("update {table} set v = '{value}'");
    for (token, other, table) in [(10, "stock/1", "stock"), (20, "orders/7", "orders")] {
        let both = [("orders/1", token), (other, token + 1)];
        let mut old = db.holder(address, &both).await;
        old.run_all(&[WRITE, &set(table, "old")]).await;
        db.holder(address, &[("orders/1", token + 2)]).await;
        assert_superseded(&mut old, &set(table, "late"), "orders/1").await;
        assert_eq!(db.value(table).await, "old");
        let again = db.try_holder(address, &both).await.err().unwrap();
        let names = ["orders/1".to_owned(), format!("needs {}", token + 2)];
        let is_explained = names.iter().all(|it| again.message.contains(it));
        assert!(again.code == "FN001" && is_explained, "{again}");
        // The ticket that is still current works on its own, for its own table.
        let mut rest = db.holder(address, &both[1..]).await;
        rest.run(&set(table, "rest")).await;
        let expected = if table == "orders" { "ok" } else { "FN002" };
        assert_eq!(outcome(&mut rest, WRITE).await, expected);
    }
    // Tokens above 2^53 are told apart.
    let high = (1 << 62) + 1;
    db.holder(address, &[("orders/9", high)]).await;
    let stale = db.try_holder(address, &[("orders/9", high - 1)]).await;
    let stale = stale.err().unwrap();
    assert_eq!(stale.code, "FN001");
    assert!(stale.message.contains(&high.to_string()), "{stale}");
}

pub(crate) async fn only_a_successor_of_its_own_lock_ends_a_holder(kind: Database) {
    let db = Fixture::new(kind).await;
    if kind == Database::Postgres {
        db.sql("select fence.unguard('public.orders'), fence.unguard('public.stock')")
            .await;
    }
    let settings = db.settings().without("guard");
    let first = db.gateway_of(&settings, |_| {}).await;
    let second = db.gateway_of(&settings, |_| {}).await;
    let commit = async |token, id| {
        let ticket = db.tickets(&[("job", token)]);
        let as_clients_do = format!("select set_config('fence.ticket', '{ticket}', true)");
        let present = kind.choose(as_clients_do, kind.present(&ticket));
        let mut app = db.app(first.address).await;
        app.run_all(&["begin", &present, &insert(id), "commit"])
            .await;
    };
    let mut old = db.holder(first.address, &[("job", 5)]).await;
    let further = db.present(&[("other", 5)]);
    old.run_all(&["begin", &further, &insert(2), "commit"])
        .await;
    for (grant, id) in [(("job", 5), 3), (("other", 6), 4)] {
        db.holder(first.address, &[grant]).await;
        old.run(&insert(id)).await;
    }
    let mut new = db.holder(second.address, &[("job", 6)]).await;
    assert_superseded(&mut old, &insert(98), "job").await;
    let again = db.try_holder(first.address, &[("job", 5)]).await;
    assert_eq!(again.err().unwrap().code, "FN001");
    // A transaction under the same token ends no connection, and one under a higher token does.
    commit(6, 5).await;
    new.run(&insert(6)).await;
    commit(8, 7).await;
    assert_superseded(&mut new, &insert(99), "job").await;
    assert_eq!(inserted(&db).await, ["2", "3", "4", "5", "6", "7"]);
}

pub(crate) async fn the_key_fence_connections_has_no_effect(kind: Database) {
    let db = Fixture::new(kind).await;
    let own_id = kind.choose("select pg_backend_pid()", "select connection_id()");
    let listed = kind.choose(
        "pg_stat_activity where pid",
        "information_schema.processlist where id",
    );
    let variable = kind.choose("fence.ticket", "@fence_ticket");
    for (value, token) in [(false, 10), (true, 20)] {
        let key = format!("fence_connections = {value}");
        let gateway = start_gateway(&db.settings().with_server(&key).write(&db.dir));
        let (address, grant) = (gateway.address, |step: u64| [("orders/1", token + step)]);
        let mut old = db.holder(address, &grant(0)).await;
        let mut new = db.holder(address, &grant(1)).await;
        assert_superseded(&mut old, &insert(2), "orders/1").await;
        new.run(WRITE).await;
        let mut pooled = db.app(address).await;
        pooled.run_all(&[&db.present(&grant(2)), "select 1"]).await;
        assert_superseded(&mut new, &insert(3), "orders/1").await;

        let set = format!("set {variable} = '{}'", db.tickets(&grant(2)));
        for mut app in [pooled, db.app(address).await] {
            let alive = format!("select 1 from {listed} = {}", app.number(own_id).await);
            assert_eq!(outcome(&mut app, &set).await, "FN005", "{key}");
            until(async || db.sql(&alive).await.is_empty()).await;
            assert_eq!(outcome(&mut app, &insert(4)).await, "ended", "{key}");
        }
    }
    assert_eq!(inserted(&db).await, [""; 0]);
}

/// Builds a write that no guard rule covers. In MariaDB, the table has the row 1 from the start.
fn insert(id: u32) -> String {
    format!("insert into free (id) values ({id})")
}

async fn inserted(db: &Fixture) -> Vec<String> {
    db.sql("select id from free where id > 1 order by id for update")
        .await
}
