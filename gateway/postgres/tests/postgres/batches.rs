//! Tests of batched admissions in PostgreSQL: which tickets are batched, and gateways that fail in
//! the middle of a batch.

use std::time::Duration;

use gateway_core::config::Config;
use gateway_fixtures::flood::{END, mutate};
use gateway_fixtures::raw::{msg, queries, query, unit};
use gateway_fixtures::{Bed, SHORT_TIMEOUT, outlast_short_timeout, refused, ticket, under, until};
use gateway_postgres::config::Unguarded;
use rustix::process::Signal;
use tokio_postgres::Client;

use crate::postgres::schema::{code, run};
use crate::postgres::transaction_tickets::local;
use crate::postgres::without_rules::count;

pub(crate) const WRITE: &str = "update orders set n = n + 1 where id = 1";

/// Places in the SQL of `fence.admit_many` at which tests pause it: before it locks anything, and
/// just before it commits.
pub(crate) const START: &str = "with wanted as (";

/// Pauses one of the fence's SQL functions while that function admits a chosen token.
pub(crate) struct Gate(Client);

impl Gate {
    /// Creates the SQL function `public.gate(tokens)`, which records its calls and blocks if
    /// `tokens` contains `token`.
    pub(crate) async fn new(bed: &Bed, token: u64) -> Gate {
        let admin = bed.admin().await;
        let sql = format!(
            "create table closed as select {token}::bigint as token;
             create table calls (tokens bigint[]);
             grant all on closed, calls to public;
             create function gate(tokens bigint[]) returns boolean language plpgsql as $$ begin
               insert into public.calls values (tokens);
               while exists (select from public.closed where token = any (tokens)) loop
                 perform pg_sleep(0.005);
               end loop;
               return true;
             end $$"
        );
        run(&admin, &sql).await;
        Gate(admin)
    }

    /// Patches the fence's SQL `function` to pause before the statement `at` when it admits
    /// `token`.
    pub(crate) async fn before(bed: &Bed, function: &str, at: &str, token: u64) -> Gate {
        let gate = Gate::new(bed, token).await;
        let gated = format!("perform public.gate(tokens); {at}");
        mutate(bed, function, at, &gated).await;
        gate
    }

    pub(crate) async fn reached(&self) {
        until(async || self.is_waited_at().await).await;
    }

    pub(crate) async fn open(&self) {
        run(&self.0, "delete from closed").await;
    }

    async fn is_waited_at(&self) -> bool {
        let sql = "select from pg_stat_activity
            where datname = current_database() and wait_event = 'PgSleep'";
        !self.0.query(sql, &[]).await.unwrap().is_empty()
    }

    pub(crate) async fn calls(&self) -> Vec<Vec<i64>> {
        let sql = "select array(select unnest(tokens) order by 1) from calls order by 1";
        let rows = self.0.query(sql, &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    }
}

/// Makes every admission fail that is not part of a batch.
pub(crate) async fn forbid_single_admissions(bed: &Bed) {
    let first = "perform from fence.whole();";
    mutate(bed, "admit", first, "raise 'not in a batch';").await;
}

#[tokio::test]
async fn batches_handle_first_repeated_and_handed_over_tickets() {
    let bed = Bed::new().await;
    forbid_single_admissions(&bed).await;
    let (rows, pooled) = (bed.gateway().await, bed.transaction_gateway(None).await);
    let (admin, brief) = (bed.admin().await, bed.app(&rows).await);
    // A connection in row mode has to end before its successor's admission, which no batch awaits.
    let in_row_mode = async |token| {
        for _ in 0..2 {
            let holder = bed.holder(rows.address, &[("orders/1", token)]).await;
            run(&holder, WRITE).await;
        }
        until(async || count(&admin, "fence.session").await == 0).await;
    };
    in_row_mode(5).await;
    in_row_mode(6).await;
    let by_pass = bed.holder(pooled.address, &[("orders/1", 7)]).await;
    run(&by_pass, WRITE).await;
    for _ in 0..2 {
        run(&brief, &under(&[("orders/1", 8)], WRITE)).await;
    }
    assert_eq!(code(&by_pass, WRITE).await, "FN001");
    run(&brief, &format!("begin; {}", local("orders/1", 8))).await;
    let by_pass = bed.holder(pooled.address, &[("orders/1", 9)]).await;
    assert_eq!(code(&brief, WRITE).await, "FN001");
    run(&bed.holder(pooled.address, &[("orders/1", 9)]).await, WRITE).await;
    in_row_mode(10).await;
    assert_eq!(code(&by_pass, WRITE).await, "FN001");
}

#[tokio::test]
async fn stale_ticket_in_a_batch_is_refused_alone() {
    let bed = Bed::new().await;
    let gate = Gate::before(&bed, "admit_many", START, 10).await;
    let gateway = bed.gateway().await;
    let idle = bed.app(&gateway).await;
    run(&idle, &format!("{}; select 1", local("orders/4", 9))).await;
    let mut clients = Vec::new();
    for (id, token) in [(1, 10), (2, 11), (3, 12), (4, 8), (2, 13)] {
        let mut raw = bed.raw(gateway.address).await;
        let present = local(&format!("orders/{id}"), token);
        raw.send(&query(&format!("begin; {present}"))).await;
        gate.reached().await;
        // The gateway has one thread, so it has read the other client's ticket by the time this
        // query returns.
        run(&idle, "select 1").await;
        clients.push(raw);
    }
    gate.open().await;
    for (raw, is_stale) in clients.iter_mut().zip([false, false, false, true, false]) {
        let said = raw.outcome(b"", 1).await;
        let expected = if is_stale { "FN001" } else { "done SET" };
        assert!(said.last().unwrap().starts_with(expected), "{said:?}");
    }
    let calls = [vec![8, 11, 12], vec![9], vec![10], vec![13]];
    assert_eq!(gate.calls().await, calls);
    assert!(clients[1].say(&[WRITE]).await[0].starts_with("FN001"));
    assert_eq!(clients[2].say(&[WRITE]).await, ["done UPDATE 1"]);
}

/// The test detects whether a statement ran by having it advance a sequence, which no trigger
/// guards and no rollback undoes.
#[tokio::test]
async fn pipelined_statement_waits_for_its_admission() {
    let bed = Bed::new().await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    run(&admin, "create sequence s; grant all on s to app").await;
    let runs = async || {
        let sql = "select last_value - (not is_called)::int from s";
        admin.query_one(sql, &[]).await.unwrap().get::<_, i64>(0)
    };
    let gate = Gate::before(&bed, "admit_many", END, 0).await;
    let work = "update orders set n = nextval('s') where id = 1";
    let flights = |token| {
        let local = local("orders/1", token);
        [
            unit(&[&local, work]),
            unit(&["begin", &local, work, "commit"]),
            query(&format!("begin; {local}; {work}; commit")),
        ]
    };
    for (form, token) in (0..3).zip(5..) {
        let (mut raw, before) = (bed.raw(gateway.address).await, runs().await);
        run(&admin, &format!("insert into closed values ({token})")).await;
        raw.send(&flights(token)[form]).await;
        gate.reached().await;
        assert_eq!(runs().await, before, "form {form}");
        gate.open().await;
        let said = raw.outcome(b"", 1).await;
        assert!(said.contains(&"done UPDATE 1".to_owned()), "{said:?}");
        // This session also has a ticket that would permit the statement.
        let mut raw = bed
            .raw_holder(gateway.address, &[("orders/2", token + 100)])
            .await;
        let said = raw.outcome(&flights(token - 1)[form], 1).await;
        assert!(said.last().unwrap().starts_with("FN001"), "{said:?}");
        assert_eq!(runs().await, before + 1, "form {form}");
    }
}

/// The client libraries' `fenced` helpers send BEGIN and the ticket in one round trip, as this test
/// does.
#[tokio::test]
async fn begin_and_ticket_are_pipelined_even_if_read_only() {
    let bed = Bed::new().await;
    let read_only = bed.gateway_where(|it| it.unguarded = Unguarded::ReadOnly);
    let ticket = ticket("orders/1", 5);
    let present = format!("select set_config('fence.ticket', '{ticket}', true)");
    let pooled = bed.transaction_gateway(None).await;
    for gateway in [bed.gateway().await, read_only.await, pooled] {
        let mut raw = bed.raw(gateway.address).await;
        for begin in ["begin", "begin isolation level serializable"] {
            let flight = [
                unit(&[begin, &present]),
                msg(b'H', b""),
                queries(&[WRITE, "commit"]),
            ];
            let said = raw.outcome(&flight.concat(), 3).await;
            let tags = ["BEGIN", "SELECT 1", "UPDATE 1", "COMMIT"];
            assert_eq!(said, tags.map(|tag| format!("done {tag}")));
        }
    }
}

#[tokio::test]
async fn gateway_stopped_mid_batch_passes_no_stale_write() {
    let bed = Bed::new().await;
    let (admin, other) = (bed.admin().await, bed.gateway().await);
    let gate = Gate::before(&bed, "admit_many", END, 0).await;
    let cases = [Signal::STOP, Signal::KILL].map(|signal| [(signal, false), (signal, true)]);
    for ((signal, is_local), token) in cases.concat().into_iter().zip([10, 20, 30, 40]) {
        let gateway = bed.gateway_process();
        run(&admin, &format!("insert into closed values ({token})")).await;
        let (tickets, late) = ([("orders/1", token)], "update orders set v = 'late'");
        let old = async {
            if is_local {
                let mut old = bed.raw(gateway.address).await;
                return old.attempt(&under(&tickets, late)).await;
            }
            match bed.try_raw_holder(gateway.address, &tickets).await {
                Ok(mut old) => old.attempt(late).await,
                Err(_) => "ended".into(),
            }
        };
        let new = async {
            gate.reached().await;
            gateway.signal(signal);
            // The batch of admissions has locked the mark, and PostgreSQL finishes it although its
            // gateway is stopped or killed.
            let newer = [("orders/1", token + 1)];
            let (new, ()) = tokio::join!(bed.holder(other.address, &newer), gate.open());
            run(&new, WRITE).await;
            gateway.signal(Signal::CONT);
        };
        let is_refused = is_local && signal == Signal::STOP;
        let expected = if is_refused { "FN001" } else { "ended" };
        assert_eq!(tokio::join!(old, new).0, expected, "token {token}");
        assert_eq!(bed.value("orders").await, "start");
    }
}

#[tokio::test]
async fn late_batch_leaves_no_registration() {
    let bed = Bed::new().await;
    let gate = Gate::before(&bed, "admit_many", START, 5).await;
    let impatient = |config: &mut Config| {
        (config.admission_timeout, config.stall_timeout) = (SHORT_TIMEOUT, Duration::ZERO);
    };
    let gateway = bed.gateway_with(impatient).await;
    let open_late = async {
        gate.reached().await;
        outlast_short_timeout().await;
        gate.open().await;
        until(async || !gate.calls().await.is_empty()).await;
    };
    let login = bed.try_holder(gateway.address, &[("orders/1", 5)]);
    assert_eq!(refused(tokio::join!(login, open_late).0).0, "FN004");
    let admin = bed.admin().await;
    until(async || count(&admin, "fence.session").await == 0).await;
}

#[tokio::test]
async fn tickets_are_admitted_after_their_batch_breaks_or_fails() {
    let bed = Bed::new().await;
    let gate = Gate::before(&bed, "admit_many", END, 5).await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    let terminate = async {
        gate.reached().await;
        let sql = "select pg_terminate_backend(pid) from pg_stat_activity
            where datname = current_database() and query like '%from fence.admit_many(%'
              and pid <> pg_backend_pid()";
        run(&admin, sql).await;
        gate.open().await;
    };
    let (app, ()) = tokio::join!(bed.holder(gateway.address, &[("orders/1", 5)]), terminate);
    run(&app, WRITE).await;

    let broken = format!("raise 'broken'; {START}");
    mutate(&bed, "admit_many", START, &broken).await;
    let app = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    run(&app, WRITE).await;
}
