//! Transactions under a lock that is kept: the gateway answers their `BEGIN` early, and forwards
//! their presentation with a remembered pass. Clients must not be able to tell.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use gateway_fixtures::raw::{
    Raw, bind, bind_values, execute, msg, parse, pbe, queries, query, sync,
};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::tamper::Misspelling;
use gateway_fixtures::{Bed, granted, ticket};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::postgres::batches::{Gate, START, WRITE, forbid_single_admissions};
use crate::postgres::routes::ways;
use crate::postgres::schema::run;
use crate::postgres::transaction_tickets::{PRESENT, local};

const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ";

/// Bytes that a client sends at once, and the number of ReadyForQuery messages that it then awaits.
type Flight = (Vec<u8>, usize);

/// Returns the ways in which drivers begin a transaction and present a ticket.
fn openings(ticket: &str) -> Vec<Vec<Flight>> {
    let set = format!("set local fence.ticket = '{ticket}'");
    let bound = |name| [bind_values(name, &[ticket]), msg(b'D', b"P\0"), execute()].concat();
    let unnamed = [parse("", PRESENT), bound("")].concat();
    let unit = |parts: &[&[u8]]| ([parts.concat(), sync()].concat(), 1);
    let simple = |text: &str| (query(text), 1);
    let prepare = [msg(b'C', b"Sp\0"), parse("p", PRESENT), msg(b'D', b"Sp\0")].concat();
    vec![
        vec![simple(BEGIN), simple(&set)],
        vec![simple(BEGIN), unit(&[&unnamed])],
        vec![simple(BEGIN), unit(&[&prepare]), unit(&[&bound("p")])],
        vec![simple(&format!("{BEGIN}; {set}"))],
        vec![([query(BEGIN), unnamed.clone(), sync()].concat(), 2)],
        vec![(pbe(BEGIN), 0), (unnamed.clone(), 0), unit(&[])],
        vec![unit(&[&pbe(BEGIN), &pbe(&set), &pbe("SHOW fence.ticket")])],
        vec![unit(&[&pbe(BEGIN), &unnamed, &pbe(WRITE)])],
        vec![simple(&format!("{BEGIN}; {set}; {WRITE}; commit; {BEGIN}"))],
        vec![
            simple(BEGIN),
            simple("set local work_mem = 77"),
            simple(&set),
        ],
    ]
}

fn calls_set_config(opening: &[Flight]) -> bool {
    let calls = |(bytes, _): &Flight| String::from_utf8_lossy(bytes).contains(PRESENT);
    opening.iter().any(calls)
}

/// Runs a transaction, and returns all answers, with their passes and tokens left out.
async fn transaction(raw: &mut Raw, opening: &[Flight]) -> Vec<String> {
    let mut said = Vec::new();
    for (bytes, ready) in opening {
        raw.send(bytes).await;
        said.extend(raw.until(*ready).await);
    }
    let locks = "select count(*) from pg_locks where pid = pg_backend_pid() and objid is not null";
    let settings = "show transaction_isolation; show work_mem";
    for statement in [settings, locks, WRITE, "commit", WRITE] {
        said.extend(raw.ask(statement).await);
    }
    for answer in &mut said {
        if answer.starts_with("FN") || answer.contains('{') {
            answer.truncate(5);
        }
    }
    said
}

/// Connects, and has the gateway remember a ticket.
pub(super) async fn holder(bed: &Bed, gateway: SocketAddr, lock: &str) -> Raw {
    let mut raw = bed.raw(gateway).await;
    let said = raw.run(&["begin", &local(lock, 5), "commit"]).await;
    assert_eq!(said, "ok ok ok");
    raw
}

#[tokio::test]
async fn a_remembered_pass_changes_no_answer() {
    let overtake = "select fence.admit('{orders/ended}', '{6}', null, null, null, 0, 200)";
    let sweep = "select fence.raise_horizon(5); select fence.remove_marks('{orders/ended}', '{5}')";
    let lose_era = "delete from fence.boot; delete from fence.epoch";
    let events = [
        ("orders/held", "", true),
        ("orders/held", lose_era, true),
        ("orders/ended", lose_era, false),
        ("orders/ended", overtake, false),
        ("orders/ended", sweep, false),
    ];
    let mut bed = Bed::new().await;
    bed.cell = granted(&[("orders/held", 5)], 20);
    let (admin, rows, [_, pooled]) = (bed.admin().await, bed.gateway().await, ways(&bed).await);
    let reset = "delete from fence.hw; delete from fence.epoch; update fence.boot set horizon = 0";
    for gateway in [rows.address, pooled.address] {
        for (lock, event, is_valid) in events {
            // The gateway remembers no text of this length, and takes no shortcut in a new session.
            let long = format!("{:2000}", ticket(lock, 5));
            let pairs = openings(&ticket(lock, 5)).into_iter().zip(openings(&long));
            for (number, (opening, plain)) in pairs.enumerate() {
                run(&admin, reset).await;
                let mut raw = holder(&bed, gateway, lock).await;
                run(&admin, event).await;
                if event == lose_era && calls_set_config(&opening) {
                    // The pin misses the pass, which the gateway then forgets.
                    let said = transaction(&mut raw, &opening).await;
                    assert!(said.contains(&"FN004".to_owned()), "{said:?}");
                }
                let mut said = transaction(&mut raw, &opening).await;
                let mut expected = transaction(&mut bed.raw(gateway).await, &plain).await;
                // The pin refuses at the Execute, and an admission already at the Bind.
                for answers in [&mut said, &mut expected] {
                    answers.retain(|it| is_valid || (it != "2" && it != "T"));
                }
                assert_eq!(said, expected, "{lock}, {event}, opening {number}");
                let has = |answer: &str| said.iter().any(|it| it == answer);
                assert_eq!((has("done UPDATE 1"), has("FN001")), (is_valid, !is_valid));
            }
        }
    }
}

#[tokio::test]
async fn begin_gets_the_same_answer_as_from_the_server() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut through = holder(&bed, gateway.address, "orders/1").await;
    let mut direct = bed.raw(bed.server.address()).await;
    let starts = [
        "begin",
        "BEGIN WORK",
        "begin transaction",
        "start",
        "Start Transaction",
    ];
    let modes = [
        "",
        ";",
        ",",
        "; select 1",
        "read",
        "read only,",
        "/* read only",
        "read only, isolation level serializable not deferrable ;",
        "isolation level repeatable read\nread write",
        "isolation level read only",
    ];
    for text in starts
        .iter()
        .flat_map(|it| modes.map(|mode| format!("{it} {mode}")))
    {
        let described = [
            parse("", &text),
            bind(""),
            msg(b'D', b"P\0"),
            execute(),
            sync(),
        ];
        for bytes in [
            query(&text),
            [pbe(&text), sync()].concat(),
            described.concat(),
        ] {
            let mut answers = Vec::new();
            for raw in [&mut through, &mut direct] {
                raw.send(&bytes).await;
                let then = "show transaction_isolation; show transaction_read_only; rollback";
                answers.push([raw.until(1).await, raw.ask(then).await]);
            }
            assert_eq!(answers[0], answers[1], "{text}");
        }
    }
}

#[tokio::test]
async fn work_waits_for_a_begin_that_was_answered_early() {
    let bed = Bed::new().await;
    let (proxy, spells) =
        Misspelling::start(bed.server.address().parse().unwrap(), "REPEATABLE").await;
    let stall = Stall::start(proxy.address).await;
    let gateway = bed.gateway_where(|it| it.port = stall.address.port()).await;
    spells.store(false, Ordering::Relaxed);
    let (write, present) = ("insert into free values (1)", local("orders/1", 5));
    let presented = [query(&present), query(write)].concat();
    for work in [
        query(write),
        presented,
        query(&format!("{present}; {write}")),
    ] {
        let mut raw = holder(&bed, gateway.address, "orders/1").await;
        stall.hold("REPEATABLE");
        assert_eq!(raw.ask(BEGIN).await, ["done BEGIN", "ready T"]);
        raw.send(&work).await;
        // The gateway has one thread, so it has read the work when it serves this client.
        holder(&bed, gateway.address, "orders/1").await;
        stall.release().await;
        let said = raw.until(1).await;
        assert!(
            said[0].starts_with("error 08006 the server refused a BEGIN"),
            "{said:?}"
        );
        assert_eq!(bed.sql("select count(*) from free").await, ["0"]);
    }
}

#[tokio::test]
async fn set_config_needs_no_admission_while_its_pass_is_remembered() {
    let bed = Bed::new().await;
    let stall = Stall::start(bed.server.address().parse().unwrap()).await;
    let gateway = bed.gateway_where(|it| it.port = stall.address.port()).await;
    let mut raw = holder(&bed, gateway.address, "orders/kept").await;
    // Only an admission contains the lock's name as plain text.
    stall.hold("orders/kept");
    for opening in openings(&ticket("orders/kept", 5))
        .iter()
        .filter(|it| calls_set_config(it))
    {
        let said = transaction(&mut raw, opening).await;
        assert!(said.contains(&"done COMMIT".to_owned()), "{said:?}");
    }
}

#[tokio::test]
async fn a_statement_that_waits_for_its_admission_can_be_cancelled_and_is_not_idle() {
    let bed = Bed::new().await;
    let gate = Gate::before(&bed, "admit_many", START, 10).await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw(gateway.address).await;
    let mut clock = bed.raw(gateway.address).await;
    let begin = "begin; set local idle_in_transaction_session_timeout = '2s'";
    let work = format!("{}; {WRITE}; commit", local("orders/1", 10));
    raw.outcome(&queries(&[begin, &work, "rollback"]), 1).await;
    gate.reached().await;
    clock.ask(begin).await;
    assert!(clock.until(1).await[0].starts_with("error 25P03"));
    let mut other = TcpStream::connect(gateway.address).await.unwrap();
    other.write_all(&raw.cancel_request()).await.unwrap();
    let cancelled = "error 57014 canceling statement due to user request";
    assert_eq!(
        raw.until(2).await,
        [cancelled, "ready E", "done ROLLBACK", "ready I"]
    );
    gate.open().await;
    assert_eq!(raw.run(&["begin", &work]).await, "ok ok");
}

#[tokio::test]
async fn equal_tickets_share_one_element_of_a_batch() {
    let bed = Bed::new().await;
    forbid_single_admissions(&bed).await;
    let gate = Gate::before(&bed, "admit_many", START, 10).await;
    let gateway = bed.gateway().await;
    let (mut idle, mut clients) = (bed.raw(gateway.address).await, Vec::new());
    for token in [10, 11, 12, 11, 11] {
        let mut raw = bed.raw(gateway.address).await;
        let present = local(&format!("orders/{token}"), token);
        raw.send(&query(&format!("begin; {present}; {WRITE}; commit")))
            .await;
        gate.reached().await;
        idle.ask("select 1").await;
        clients.push(raw);
    }
    gate.open().await;
    for raw in &mut clients {
        assert_eq!(raw.outcome(b"", 1).await.last().unwrap(), "done COMMIT");
    }
    assert_eq!(gate.calls().await, [vec![10], vec![11, 12]]);
}
