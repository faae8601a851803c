//! A session's tickets on a real PostgreSQL: how and where one or several are presented, and how
//! they are released.

use crate::common::raw::{bind, execute, msg, parse, pbe, query, sync};
use crate::common::{Bed, refused, show, ticket};

#[tokio::test]
async fn bad_and_misplaced_tickets_are_told_apart() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    for bad in [
        "hello",
        "lk1.AAAA",
        &ticket("orders/1", 1).replace("lk1.A", "lk1.B"),
    ] {
        let (code, _) = refused(
            app.batch_execute(&format!("set fence.ticket = '{bad}'"))
                .await,
        );
        assert_eq!(code, "FN003", "{bad}");
    }
    let good = show(&[("orders/1", 3)]);
    for misplaced in [
        format!("{good}; update orders set v = 'x'"),
        format!("select 1; {good}"),
        format!(
            "select set_config('fence.ticket', '{}', false)",
            ticket("orders/1", 3)
        ),
    ] {
        assert_eq!(
            refused(app.batch_execute(&misplaced).await).0,
            "FN005",
            "{misplaced}"
        );
    }
    app.batch_execute("begin").await.unwrap();
    assert_eq!(refused(app.batch_execute(&good).await).0, "FN005");
    // The ticket's refusal came from the server itself, so it has aborted the transaction.
    assert_eq!(refused(app.batch_execute("select 1").await).0, "25P02");
    app.batch_execute("rollback").await.unwrap();
    app.batch_execute(&good).await.unwrap();
    app.batch_execute("update orders set v = 'fine'")
        .await
        .unwrap();
}

#[tokio::test]
async fn a_refusal_drops_the_sessions_earlier_tickets() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let (app, other) = (bed.app(&gateway).await, bed.app(&gateway).await);
    other
        .batch_execute(&show(&[("orders/7", 50)]))
        .await
        .unwrap();
    app.batch_execute(&show(&[("orders/1", 3)])).await.unwrap();
    assert_eq!(
        refused(app.batch_execute(&show(&[("orders/7", 4)])).await).0,
        "FN001"
    );
    assert_eq!(
        refused(app.batch_execute("update orders set v = 'x'").await).0,
        "FN002"
    );
    app.batch_execute(&show(&[("orders/1", 3)])).await.unwrap();
    app.batch_execute("update orders set v = 'x'")
        .await
        .unwrap();
    assert_eq!(
        refused(app.batch_execute("set fence.ticket = 'nonsense'").await).0,
        "FN003"
    );
    assert_eq!(
        refused(app.batch_execute("update orders set v = 'y'").await).0,
        "FN002"
    );
}

#[tokio::test]
async fn one_stale_ticket_of_several_stops_the_whole_session() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let (a, b) = (bed.app(&gateway).await, bed.app(&gateway).await);
    a.batch_execute(&show(&[("orders/1", 5), ("orders/7", 6)]))
        .await
        .unwrap();
    a.batch_execute("update orders set v = 'a'").await.unwrap();
    b.batch_execute(&show(&[("orders/1", 8)])).await.unwrap();
    let (code, message) = refused(a.batch_execute("update orders set v = 'late'").await);
    assert_eq!(code, "FN001");
    assert!(
        message.contains("orders/1") && message.contains("token 5"),
        "{message}"
    );
    let (code, message) = refused(
        a.batch_execute(&show(&[("orders/1", 5), ("orders/7", 6)]))
            .await,
    );
    assert_eq!(code, "FN001");
    assert!(
        message.contains("orders/1") && message.contains("needs 8"),
        "{message}"
    );
    a.batch_execute(&show(&[("orders/7", 6)])).await.unwrap();
    a.batch_execute("update orders set v = 'under 7 alone'")
        .await
        .unwrap();
}

#[tokio::test]
async fn a_set_with_a_stale_ticket_closes_nothing() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let (a, b, c) = (
        bed.app(&gateway).await,
        bed.app(&gateway).await,
        bed.app(&gateway).await,
    );
    a.batch_execute(&show(&[("orders/a", 10)])).await.unwrap();
    b.batch_execute(&show(&[("orders/b", 11)])).await.unwrap();
    let mixed = show(&[("orders/a", 20), ("orders/b", 9)]);
    assert_eq!(refused(c.batch_execute(&mixed).await).0, "FN001");
    a.batch_execute("update orders set v = 'still mine'")
        .await
        .unwrap();
}

#[tokio::test]
async fn released_tickets_do_not_cover_writes_any_more() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    for unregister in [
        "set fence.ticket = ''",
        "reset fence.ticket",
        "set fence.ticket to default",
    ] {
        app.batch_execute(&show(&[("orders/1", 3)])).await.unwrap();
        app.batch_execute("update orders set v = 'x'")
            .await
            .unwrap();
        app.batch_execute(unregister).await.unwrap();
        assert_eq!(
            refused(app.batch_execute("update orders set v = 'y'").await).0,
            "FN002"
        );
    }
}

#[tokio::test]
async fn a_ticket_may_come_with_the_login() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let good = ticket("orders/1", 5);
    let two = format!("-c fence.ticket={good} {} -c jit=off", ticket("stock/1", 5));
    for (name, value) in [
        ("options", format!("-c fence.ticket={good}")),
        // Two tickets separated by a space, as a shell expands them.
        ("options", two),
        ("fence.ticket", good.clone()),
    ] {
        let parameters = [
            ("user", "app"),
            ("database", bed.database.as_str()),
            (name, value.as_str()),
        ];
        let mut raw = crate::common::raw::Raw::connect(gateway.address, &parameters).await;
        let said = raw
            .outcome(&query("update orders set v = 'login'"), 1)
            .await;
        assert_eq!(said, ["done UPDATE 2"]);
    }
    let stale = ticket("orders/1", 4);
    for (value, code) in [(stale.as_str(), "FN001"), ("rubbish", "FN003")] {
        let parameters = [
            ("user", "app"),
            ("database", bed.database.as_str()),
            ("fence.ticket", value),
        ];
        let said = crate::common::raw::Raw::try_connect(gateway.address, &parameters).await;
        let said = said.err().unwrap();
        assert!(said.starts_with(code), "{said}");
    }
}

#[tokio::test]
async fn session_ticket_bound_to_set_config_is_refused() {
    let bed = Bed::new().await;
    let good = ticket("orders/1", 5);
    let value = |value: &str| {
        let length = u32::try_from(value.len()).unwrap().to_be_bytes();
        [&length[..], value.as_bytes()].concat()
    };
    let (name, presented) = (value("fence.ticket"), value(&good));
    let bound = [b"\0\0\0\0\0\x02", &name[..], &presented, b"\0\0"].concat();
    let configure = parse("", "select set_config($1, $2, false)");
    let rest = [msg(b'B', &bound), execute(), sync()].concat();
    let write = query("update orders set v = 'x' where id = 1");
    for gateway in [bed.gateway().await, bed.transaction_gateway(None).await] {
        let mut raw = bed.raw(gateway.address).await;
        let first = query(&show(&[("orders/1", 5)]));
        assert_eq!(raw.outcome(&first, 1).await, ["done SET"]);
        let in_one = [&configure[..], &rest].concat();
        let in_two = [&configure[..], &sync(), &rest].concat();
        let described = [&configure[..], &msg(b'D', b"S\0"), &rest].concat();
        for (sent, ready) in [(in_one, 1), (in_two, 2), (described, 1)] {
            let said = raw.outcome(&sent, ready).await;
            assert_eq!(said.len(), 1, "{said:?}");
            assert!(said[0].starts_with("FN005"), "{said:?}");
            assert_eq!(raw.outcome(&write, 1).await, ["done UPDATE 1"]);
        }
    }
}

#[tokio::test]
async fn pipelined_statements_wait_for_the_admission() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let (a, b) = (show(&[("orders/1", 5)]), show(&[("orders/1", 7)]));
    let write = "update orders set v = 'x' where id = 1";
    let mut first = bed.raw(gateway.address).await;
    let said = first.outcome(&[query(&a), query(write)].concat(), 2).await;
    assert_eq!(said, ["done SET", "done UPDATE 1"]);
    let mut second = bed.raw(gateway.address).await;
    let unit = [pbe(&b), pbe(write), sync()].concat();
    assert_eq!(
        second.outcome(&unit, 1).await,
        ["done SET", "done UPDATE 1"]
    );
    // A stale ticket at the head of a unit: the server raises the error and skips the rest.
    let unit = [pbe(&a), pbe(write), sync(), pbe("select 1"), sync()].concat();
    let said = first.outcome(&unit, 2).await;
    assert!(
        said[0].starts_with("FN001") && said[1] == "done SELECT 1",
        "{said:?}"
    );
    // A ticket after a read in the same unit, or in a transaction, is refused, and nothing is
    // written.
    let unit = [
        pbe("select 1"),
        pbe(&show(&[("orders/1", 9)])),
        pbe(write),
        sync(),
    ]
    .concat();
    let said = second.outcome(&unit, 1).await;
    assert!(said[1].starts_with("FN005"), "{said:?}");
    let unit = [
        query("begin"),
        query(&show(&[("orders/1", 9)])),
        query(write),
        query("rollback"),
    ];
    let said = second.outcome(&unit.concat(), 4).await;
    assert!(
        said[1].starts_with("FN005") && said[2].starts_with("error 25P02"),
        "{said:?}"
    );
    // Units in flight finish under the old tickets before the new ones apply.
    let unit = [
        query(write),
        query(write),
        query(&show(&[("orders/1", 9)])),
        query(write),
    ];
    let said = second.outcome(&unit.concat(), 4).await;
    assert_eq!(
        said,
        [
            "done UPDATE 1",
            "done UPDATE 1",
            "done SET",
            "done UPDATE 1"
        ]
    );
}

#[tokio::test]
async fn a_prepared_ticket_counts_each_time_it_is_executed() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let (a, b) = (show(&[("orders/1", 5)]), show(&[("stock/1", 6)]));
    let mut raw = bed.raw(gateway.address).await;
    let run = |name: &str| [bind(name), execute(), sync()].concat();
    let prepare = [parse("a", &a), sync()].concat();
    assert!(raw.outcome(&prepare, 1).await.is_empty());
    assert_eq!(raw.outcome(&run("a"), 1).await, ["done SET"]);
    assert_eq!(
        raw.outcome(&query("update orders set v = 'x'"), 1).await,
        ["done UPDATE 2"]
    );
    assert_eq!(raw.outcome(&query(&b), 1).await, ["done SET"]);
    let said = raw.outcome(&query("update orders set v = 'x'"), 1).await;
    assert!(said[0].starts_with("FN002"), "{said:?}");
    assert_eq!(raw.outcome(&run("a"), 1).await, ["done SET"]);
    assert_eq!(
        raw.outcome(&query("update orders set v = 'x'"), 1).await,
        ["done UPDATE 2"]
    );
    let said = raw.outcome(&query("update stock set v = 'x'"), 1).await;
    assert!(said[0].starts_with("FN002"), "{said:?}");
}
