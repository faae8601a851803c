//! Statements that would give a session tickets are refused, and end their connection. Statements
//! that clear the setting pass, and leave the connection's locks as they are.

use std::net::SocketAddr;

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::{
    Raw, bind, bind_values, bound, execute, msg, parse, queries, query, sync, unit,
};
use gateway_fixtures::{Bed, Running, granting, login, tests, ticket, under, until};
use gateway_postgres::config::FenceMode;

use crate::postgres::observing::{observed, observing_gateway};
use crate::postgres::schema::run;
use crate::postgres::without_rules::{count, gateway, gateway_with, unguarded};

const LOCK: &str = "orders/1";
const INSERT: &str = "insert into free values (1)";
const GUARDED: &str = "update orders set n = n + 1 where id = 1";

/// The ways to connect: without a lock, or under [`LOCK`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Binding {
    Plain,
    StartupTicket,
    Login,
}

impl Binding {
    const ALL: [Binding; 3] = [Binding::Plain, Binding::StartupTicket, Binding::Login];

    async fn open(self, bed: &Bed, address: SocketAddr, token: u64) -> Raw {
        match self {
            Binding::Plain => bed.raw(address).await,
            Binding::StartupTicket => bed.raw_holder(address, &[(LOCK, token)]).await,
            Binding::Login => {
                let user = login(&[(LOCK, token)], "app");
                bed.raw_login(address, &user, &[]).await.unwrap()
            }
        }
    }
}

/// Returns the messages of each form of a session's ticket. No insert in them may be committed.
fn session_forms() -> Vec<Vec<u8>> {
    let ticket = ticket("refused", 5);
    let set = format!("set fence.ticket = '{ticket}'");
    let configure = format!("select set_config('fence.ticket', '{ticket}', false)");
    vec![
        query(&set),
        query(&format!("/* a */ SET SESSION Fence.Ticket TO '{ticket}';")),
        query("set fence.ticket = 'nonsense'"),
        query(&configure),
        unit(&[&set]),
        unit(&[&configure]),
        [parse("p", &set), sync(), bind("p"), execute(), sync()].concat(),
        bound("select set_config('fence.ticket', $1, false)", &[&ticket]),
        bound(
            "select set_config($1, $2, $3)",
            &["fence.ticket", &ticket, "f"],
        ),
        queries(&["begin", INSERT, &set, "commit"]),
        queries(&["begin", "savepoint s", &set, "rollback to s"]),
        queries(&["begin; select 1 / 0", &set, "rollback"]),
        unit(&["begin", INSERT, &set, "commit"]),
        query(&format!("{set}; {INSERT}")),
        query(&format!("{INSERT}; {set}")),
        query(&format!("{INSERT}; {configure}; {INSERT}")),
        unit(&[&set, INSERT]),
        unit(&[INSERT, &set, INSERT]),
    ]
}

/// Sends each form with a write behind it, and asserts that the refusal ends the connection.
async fn assert_all_refused(bed: &Bed, gateway: &Running, bindings: &[Binding]) {
    let (admin, mut faults) = (bed.admin().await, String::new());
    for binding in bindings {
        for form in session_forms() {
            let mut raw = binding.open(bed, gateway.address, 5).await;
            let sent = [&form[..], &query(INSERT), &query("commit"), &msg(b'X', b"")].concat();
            let said = raw.outcome(&sent, usize::MAX).await;
            let is_refused =
                matches!(&said[..], [.., refusal, _closed] if refusal.starts_with("FN005"));
            if !is_refused {
                faults += &format!("{binding:?}, {}: {said:?}\n", form.escape_ascii());
                run(&admin, "delete from free").await;
            }
        }
    }
    assert!(faults.is_empty(), "{faults}");
    let busy = "pg_stat_activity where datname = current_database() and usename = 'app'
        and state <> 'idle'";
    until(async || count(&admin, busy).await == 0).await;
    assert_eq!(count(&admin, "free").await, 0);
    assert_eq!(count(&admin, "fence.hw where lock = 'refused'").await, 0);
}

async fn bed_without_rules() -> Bed {
    let mut bed = unguarded(Bed::new().await).await;
    bed.cell = granting(&[LOCK], 100);
    bed
}

#[tokio::test]
async fn a_session_statement_ends_its_connection_before_the_next_write() {
    let bed = bed_without_rules().await;
    assert_all_refused(&bed, &gateway(&bed, None).await, &Binding::ALL).await;
}

#[tokio::test]
async fn a_session_statement_ends_its_connection_under_guard_rules() {
    let bed = Bed::new().await;
    assert_all_refused(&bed, &bed.gateway().await, &Binding::ALL[..2]).await;
}

#[tokio::test]
async fn a_session_statement_ends_its_connection_in_transaction_mode() {
    let bed = bed_without_rules().await;
    let direct = gateway_with(&bed, |it| it.mode = FenceMode::Transaction).await;
    assert_all_refused(&bed, &direct, &Binding::ALL).await;
    let pooler = PrivatePooler::start(bed.server.port(), 2);
    assert_all_refused(&bed, &gateway(&bed, Some(&pooler)).await, &Binding::ALL).await;
}

#[tokio::test]
async fn a_session_statement_ends_its_connection_although_the_fence_only_observes() {
    let (bed, config) = observed().await;
    let gateway = observing_gateway(&bed, config).await;
    assert_all_refused(&bed, &gateway, &Binding::ALL).await;
}

/// No release has taken these forms for a session's ticket, so no working program sends them.
#[tokio::test]
async fn other_forms_of_set_config_for_the_session_fail_and_leave_the_connection_as_it_is() {
    let bed = Bed::new().await;
    let configure = parse("", "select set_config($1, $2, false)");
    let values = bind_values("", &["fence.ticket", &ticket("refused", 5)]);
    let rest = [values, execute(), sync()].concat();
    for gateway in [bed.gateway().await, bed.transaction_gateway(None).await] {
        let mut raw = bed.raw_holder(gateway.address, &[(LOCK, 5)]).await;
        for (sent, ready) in [
            ([&configure[..], &rest].concat(), 1),
            ([&configure[..], &sync(), &rest].concat(), 2),
            ([&configure[..], &msg(b'D', b"S\0"), &rest].concat(), 1),
            (query("select set_config('fence.ticket', '', false)"), 1),
        ] {
            let said = raw.outcome(&sent, ready).await;
            assert!(said.len() == 1 && said[0].starts_with("FN005"), "{said:?}");
            assert_eq!(raw.attempt(GUARDED).await, "ok");
        }
    }
}

/// Returns each request that clears the setting, with the number of its ReadyForQuery messages.
fn clearing_forms() -> Vec<(Vec<u8>, usize)> {
    let of_asyncpg = "SELECT pg_advisory_unlock_all();\nCLOSE ALL;\nUNLISTEN *;\nRESET ALL;";
    let mut forms = vec![(query(of_asyncpg), 1)];
    for sql in [
        "set fence.ticket = ''",
        "set session fence.ticket to default",
        "reset fence.ticket",
        "reset all",
        "discard all",
    ] {
        let prepared = [
            parse("r", sql),
            bind("r"),
            execute(),
            msg(b'C', b"Sr\0"),
            sync(),
        ];
        forms.extend([(query(sql), 1), (unit(&[sql]), 1), (prepared.concat(), 1)]);
        if sql != "discard all" {
            forms.push((queries(&["begin", sql, "commit"]), 3));
            forms.push((query(&format!("{sql}; select 1")), 1));
        }
    }
    forms
}

/// Starts gateways with guard rules: in row mode, in transaction mode, and behind the pooler.
async fn gateways(bed: &Bed, pooler: &PrivatePooler, binding: Binding) -> Vec<Running> {
    let mut gateways = Vec::new();
    for (mode, pooler) in [
        (FenceMode::Row, None),
        (FenceMode::Transaction, None),
        (FenceMode::Transaction, Some(pooler.config())),
    ] {
        let gateway = bed.gateway_where(|it| {
            (it.mode, it.pooler) = (mode, pooler);
            if binding == Binding::Login {
                it.fenced_users.push("app".into());
            }
        });
        gateways.push(gateway.await);
    }
    gateways
}

#[tokio::test]
async fn clearing_statements_pass_and_change_nothing_about_the_connections_locks() {
    let mut bed = Bed::new().await;
    bed.cell = granting(&[LOCK], 100);
    let pooler = PrivatePooler::start(bed.server.port(), 2);
    let other = bed.gateway().await;
    let (admin, successor) = (bed.admin().await, bed.app(&other).await);
    let mut token = 10;
    for binding in Binding::ALL {
        let is_plain = binding == Binding::Plain;
        for (route, gateway) in gateways(&bed, &pooler, binding).await.iter().enumerate() {
            token += 2;
            let mut raw = binding.open(&bed, gateway.address, token).await;
            for (form, ready) in clearing_forms() {
                let context = format!("{binding:?}, route {route}, {}", form.escape_ascii());
                let said = raw.outcome(&form, ready).await;
                assert!(
                    said.iter().all(|it| it.starts_with("done")),
                    "{context}: {said:?}"
                );
                let expected = if is_plain { "FN002" } else { "ok" };
                assert_eq!(raw.attempt(GUARDED).await, expected, "{context}");
            }
            run(&successor, &under(&[(LOCK, token + 1)], "delete from free")).await;
            let expected = match route {
                _ if is_plain => "ok",
                0 => "ended",
                _ => "FN001",
            };
            assert_eq!(
                raw.attempt(INSERT).await,
                expected,
                "{binding:?}, route {route}"
            );
            assert_eq!(count(&admin, "free").await, i64::from(is_plain));
        }
    }
}

#[tokio::test]
async fn an_empty_start_up_ticket_is_refused() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let refusal = bed.try_raw_holder(gateway.address, &[]).await.err();
    assert!(refusal.unwrap().contains("FN005"));
}

tests!(Postgres => gateway_fixtures::scenarios::start_up_tickets:
    the_key_fence_connections_has_no_effect);
