//! Edge cases that apply to every kind of server: several gateways that restart, the highest
//! tokens, lock names that almost match a rule, idle sessions, and writers that cannot be ended.

use std::time::Duration;

use gateway_fixtures::mysql::MysqlBed;
use gateway_fixtures::presenting::Presenter;
use gateway_fixtures::{Bed, Database, Fixture, Running, in_time, tests, until};
use rustix::process::{Pid, Signal, kill_process};

/// Tokens that a floating-point or signed number could confuse with their successors.
const HIGH_TOKENS: [u64; 4] = [(1 << 53) - 1, 1 << 53, (1 << 53) + 1, (1 << 63) - 2];

async fn connect(fixture: &Fixture, gateway: &Running) -> Presenter {
    Presenter::connect(fixture.url("app", gateway.address)).await
}

/// Writes to an unguarded resource, and returns the server's ID for this connection.
async fn number(app: &mut Presenter) -> String {
    let upsert = "insert into free values (1) on conflict (id) do update set n = free.n + 1";
    let (write, id) = match app.connection.database() {
        Database::Postgres => (upsert, "select pg_backend_pid()"),
        Database::Mysql => ("update free set n = n + 1", "select connection_id()"),
        Database::Redis => ("INCR free:n", "CLIENT ID"),
    };
    app.connection.run(write).await;
    app.connection.run(id).await.remove(0)
}

fn stale() -> Result<(), String> {
    Err("FN001".into())
}

/// Moves a lock between clients of three gateways, which restart in turn.
async fn several_gateways_are_one_fence(fixture: &Fixture) {
    let ticket = |token| fixture.tickets(&[("orders/1", token)]);
    let mut gateways = Vec::new();
    for _ in 0..3 {
        gateways.push(fixture.gateway().await);
    }
    let mut idle = connect(fixture, &gateways[2]).await;
    idle.show(ticket(9)).await.unwrap();
    idle.write().await.unwrap();
    let mut id = number(&mut idle).await;
    let mut older = connect(fixture, &gateways[0]).await;
    for token in 10..22 {
        let at = token as usize % gateways.len();
        let mut newer = connect(fixture, &gateways[at]).await;
        newer.show(ticket(token)).await.unwrap();
        newer.write().await.unwrap();
        assert_eq!(older.show(ticket(token - 1)).await, stale(), "{token}");
        // An idle client stays connected, whichever gateway has shut out its token.
        assert_eq!(number(&mut idle).await, id, "{token}");
        assert_eq!(idle.write().await, stale(), "{token}");
        let is_closed = std::mem::replace(&mut id, number(&mut idle).await) != id;
        assert_eq!(is_closed, fixture.kind == Database::Mysql, "{token}");
        if at < 2 {
            gateways[at] = fixture.gateway().await;
            newer = connect(fixture, &gateways[at]).await;
            newer.show(ticket(token)).await.unwrap();
        }
        newer.write().await.unwrap();
        older = newer;
    }
    idle.show(ticket(30)).await.unwrap();
    idle.write().await.unwrap();
    assert_eq!(older.write().await, stale());
}

/// Checks that no database or driver treats tokens as floating-point or overflows their sign.
async fn tokens_keep_their_last_digit(fixture: &Fixture) {
    let ticket = |token| fixture.tickets(&[("orders/7", token)]);
    let gateway = fixture.gateway().await;
    let mut old = connect(fixture, &gateway).await;
    let mut new = connect(fixture, &gateway).await;
    for token in HIGH_TOKENS {
        old.show(ticket(token)).await.unwrap();
        old.write().await.unwrap();
        new.show(ticket(token + 1)).await.unwrap();
        assert_eq!(old.write().await, stale(), "{token}");
        assert_eq!(old.show(ticket(token)).await, stale(), "{token}");
        new.write().await.unwrap();
    }
    // A token of 2^63 is refused, because no cell would give it out.
    assert_eq!(old.show(ticket(1 << 63)).await, Err("FN003".into()));
}

async fn a_lock_named_almost_so_covers_nothing(fixture: &Fixture) {
    let gateway = fixture.gateway().await;
    let mut app = connect(fixture, &gateway).await;
    for lock in [
        "orders",
        "orders2/1",
        "order/s/1",
        "Orders/1",
        "stock/orders/1",
    ] {
        app.show(fixture.tickets(&[(lock, 40)])).await.unwrap();
        assert_eq!(app.write().await, Err("FN002".into()), "{lock}");
    }
}

tests!(Postgres, Mysql, Redis: stale_holders_are_refused);

async fn stale_holders_are_refused(kind: Database) {
    let fixture = Fixture::new(kind).await;
    several_gateways_are_one_fence(&fixture).await;
    tokens_keep_their_last_digit(&fixture).await;
    a_lock_named_almost_so_covers_nothing(&fixture).await;
}

mod start_up_tickets {
    use super::{Database, Fixture, HIGH_TOKENS, tests};

    tests!(Postgres, Mysql: the_next_token_ends_a_connection_on_another_gateway);

    async fn the_next_token_ends_a_connection_on_another_gateway(kind: Database) {
        let fixture = Fixture::new(kind).await;
        let (one, other) = (fixture.gateway().await, fixture.gateway().await);
        for token in HIGH_TOKENS {
            let (older, newer) = ([("orders/1", token)], [("orders/1", token + 1)]);
            let mut old = fixture.holder(one.address, &older).await;
            let mut new = fixture.holder(other.address, &newer).await;
            new.run("update orders set v = 'new'").await;
            old.refusal("update orders set v = 'old'").await;
            assert_eq!(fixture.value("orders").await, "new");
            let again = fixture.try_holder(one.address, &older).await;
            assert_eq!(again.err().unwrap().code, "FN001", "{token}");
        }
    }
}

#[tokio::test]
async fn a_rule_that_names_one_lock_takes_none_below_it() {
    let (mut postgres, mut mariadb) = (Bed::new().await, MysqlBed::new().await);
    postgres.add_rule("free", "a");
    postgres.install().await;
    mariadb.add_rule("free", "a");
    mariadb.install().await;
    for fixture in [postgres.0, mariadb.0] {
        let gateway = fixture.gateway().await;
        let write = "insert into free (id, v) values (7, 'x')";
        for lock in ["a/b", "b/a", "aa"] {
            let mut app = fixture.holder(gateway.address, &[(lock, 5)]).await;
            let code = app.refusal(write).await.code;
            assert_eq!(code, "FN002", "{lock} in {:?}", fixture.kind);
        }
        let mut app = fixture.holder(gateway.address, &[("a", 5)]).await;
        app.run(write).await;
    }
}

/// Presents a ticket for `orders/1` until the answer is not a timeout. A stall of the machine can
/// use up a short `admission_timeout`.
async fn answer(fixture: &Fixture, app: &mut Presenter, token: u64) -> Result<(), String> {
    in_time(async {
        loop {
            match app.show(fixture.tickets(&[("orders/1", token)])).await {
                Err(code) if code == "FN004" => {}
                answer => return answer,
            }
        }
    })
    .await
}

#[tokio::test]
async fn a_stuck_postgresql_writer_blocks_admission() {
    let fixture = Fixture::new(Database::Postgres).await;
    let gateway = fixture
        .gateway_with(|config| config.admission_timeout = Duration::from_secs(2))
        .await;
    let mut old = connect(&fixture, &gateway).await;
    let mut new = connect(&fixture, &gateway).await;
    answer(&fixture, &mut old, 5).await.unwrap();
    let backend = Pid::from_raw(number(&mut old).await.parse().unwrap()).unwrap();
    let present = fixture.present(&[("orders/1", 5)]);
    let write = "update orders set n = n + 1 where id = 1";
    old.connection.run_all(&["begin", &present, write]).await;
    // Simulate a backend that is stuck in a system call.
    kill_process(backend, Signal::STOP).unwrap();
    let newer = fixture.tickets(&[("orders/1", 6)]);
    for _ in 0..2 {
        // Retry, because on a stalled machine the admission may time out before it has found the
        // older writer.
        until(async || {
            let refusal = new.connection.transact(&newer, &[]).await.unwrap_err();
            assert_eq!(refusal.code, "FN004", "{refusal}");
            let end = "terminated, and have not ended: 1 (FN004)";
            refusal.message.ends_with(end)
        })
        .await;
    }
    // The older token is refused for other clients too, although the newer token's admission has
    // not finished.
    let mut late = connect(&fixture, &gateway).await;
    assert_eq!(answer(&fixture, &mut late, 5).await, stale());
    kill_process(backend, Signal::CONT).unwrap();
    answer(&fixture, &mut new, 6).await.unwrap();
    new.write().await.unwrap();
    old.connection.refusal("commit").await;
    assert_eq!(
        fixture.sql("select n from orders where id = 1").await,
        ["1"]
    );
}

#[tokio::test]
async fn a_stuck_mariadb_transaction_blocks_admission() {
    let fixture = Fixture::new(Database::Mysql).await;
    let gateway = fixture
        .gateway_with(|config| config.admission_timeout = Duration::from_secs(1))
        .await;
    let mut new = connect(&fixture, &gateway).await;
    let log_in = async |token| {
        fixture
            .try_holder(gateway.address, &[("orders/1", token)])
            .await
    };
    let mut old = None;
    until(async || {
        old = log_in(5).await.ok();
        old.is_some()
    })
    .await;
    let (mut old, write) = (old.unwrap(), "update orders set v = 'prepared'");
    let prepare = [
        "call xa_start()",
        write,
        "call xa_end()",
        "call xa_prepare()",
    ];
    old.run_all(&prepare).await;
    old.close().await;
    // Retry, because on a stalled machine the admission may time out before it has found the older
    // writer.
    until(async || {
        let refusal = log_in(6).await.err().unwrap();
        assert_eq!(refusal.code, "FN004", "{refusal}");
        refusal.contains("an older holder's transaction") || refusal.contains("older sessions")
    })
    .await;
    let mut late = connect(&fixture, &gateway).await;
    // Retry on a timeout: MySQL takes a while to notice that the newer holder's admission has
    // stopped waiting.
    assert_eq!(answer(&fixture, &mut late, 5).await, stale());
    fixture.sql("call xa_rollback()").await;
    answer(&fixture, &mut new, 6).await.unwrap();
    new.write().await.unwrap();
    let row = "select concat(v, ' ', n) from orders where id = 1";
    assert_eq!(fixture.sql(row).await, ["start 1"]);
}
