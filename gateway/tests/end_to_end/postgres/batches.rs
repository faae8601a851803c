//! Tests of batched admissions in PostgreSQL: which tickets are batched, and gateways that fail in
//! the middle of a batch.

use gateway::config::{Config, Unguarded, Upstream};
use rustix::process::Signal;
use tokio_postgres::Client;

use crate::common::flood::mutate;
use crate::common::raw::{msg, pbe, query, sync};
use crate::common::{Bed, SHORT_TIMEOUT, outlast_short_timeout, show, ticket, until};
use crate::postgres::schema::{code, run};

pub(crate) const WRITE: &str = "update orders set n = n + 1 where id = 1";

/// Places in the SQL of `fence.admit_many` at which tests pause it: before it locks anything, and
/// just before it commits.
pub(crate) const START: &str = "with wanted as (";
pub(crate) const END: &str = "-- A ticket that is presented again";

pub(crate) fn local(lock: &str, token: u64) -> String {
    format!("set local fence.ticket = '{}'", ticket(lock, token))
}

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
    let (one, two) = (bed.app(&rows).await, bed.app(&rows).await);
    let (brief, by_pass) = (bed.app(&rows).await, bed.app(&pooled).await);
    let mut previous: Option<&Client> = None;
    let holders = [&one, &two, &brief, &by_pass, &one, &by_pass, &brief, &two];
    for (holder, token) in holders.into_iter().zip(5..) {
        let present = match std::ptr::eq(holder, &raw const brief) {
            true => format!("begin; {}", local("orders/1", token)),
            false => show(&[("orders/1", token)]),
        };
        run(holder, &present).await;
        if let Some(previous) = previous.replace(holder) {
            assert_eq!(code(previous, WRITE).await, "FN001", "{token}");
            run(previous, "rollback").await;
        }
        for then in ["commit", "reset fence.ticket"] {
            for statement in [WRITE, "commit", then, &present] {
                run(holder, statement).await;
            }
        }
    }
    // When a session presents another ticket, that ticket replaces the previous one.
    run(&two, &show(&[("stock/1", 20)])).await;
    run(&two, "update stock set n = 1").await;
    assert_eq!(code(&two, WRITE).await, "FN002");
}

#[tokio::test]
async fn stale_ticket_in_a_batch_is_refused_alone() {
    let bed = Bed::new().await;
    let gate = Gate::before(&bed, "admit_many", START, 10).await;
    let gateway = bed.gateway().await;
    let idle = bed.app(&gateway).await;
    run(&idle, &show(&[("orders/4", 9)])).await;
    let mut clients = Vec::new();
    for (id, token) in [(1, 10), (2, 11), (3, 12), (4, 8), (2, 13)] {
        let mut raw = bed.raw(gateway.address).await;
        raw.send(&query(&show(&[(&format!("orders/{id}"), token)])))
            .await;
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
        assert!(said[0].starts_with(expected), "{said:?}");
    }
    let calls = [vec![8, 11, 12], vec![9], vec![10], vec![13]];
    assert_eq!(gate.calls().await, calls);
    assert!(clients[1].outcome(&query(WRITE), 1).await[0].starts_with("FN001"));
    assert_eq!(
        clients[2].outcome(&query(WRITE), 1).await,
        ["done UPDATE 1"]
    );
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
        let (session, local) = (show(&[("orders/1", token)]), local("orders/1", token));
        [
            [pbe(&session), pbe(work), sync()].concat(),
            [pbe("begin"), pbe(&local), pbe(work), pbe("commit"), sync()].concat(),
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
        // Present an earlier ticket first, so that the session still has one that would permit the
        // statement.
        raw.ask(&show(&[("orders/2", token)])).await;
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
    let read_only = |config: &mut Config| {
        if let Upstream::Postgres(postgres) = &mut config.upstream {
            postgres.unguarded = Unguarded::ReadOnly;
        }
    };
    let ticket = ticket("orders/1", 5);
    let present = format!("select set_config('fence.ticket', '{ticket}', true)");
    let pooled = bed.transaction_gateway(None).await;
    for gateway in [
        bed.gateway().await,
        bed.gateway_with(read_only).await,
        pooled,
    ] {
        let mut raw = bed.raw(gateway.address).await;
        for begin in ["begin", "begin isolation level serializable"] {
            let flight = [
                pbe(begin),
                pbe(&present),
                sync(),
                msg(b'H', b""),
                query(WRITE),
                query("commit"),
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
        let mut old = bed.raw(gateway.address).await;
        let present = match is_local {
            true => local("orders/1", token),
            false => show(&[("orders/1", token)]),
        };
        run(&admin, &format!("insert into closed values ({token})")).await;
        let late = pbe("update orders set v = 'late'");
        old.send(&[pbe(&present), late, sync()].concat()).await;
        gate.reached().await;
        gateway.signal(signal);

        // The batch of admissions has locked the mark, and PostgreSQL finishes it although its
        // gateway is stopped or killed.
        let new = bed.app(&other).await;
        let newer = show(&[("orders/1", token + 1)]);
        tokio::join!(run(&new, &newer), gate.open());
        run(&new, WRITE).await;
        gateway.signal(Signal::CONT);
        let said = old.outcome(b"", 1).await;
        let expected = if signal == Signal::KILL {
            "closed"
        } else {
            "FN001"
        };
        assert!(said.last().unwrap().starts_with(expected), "{said:?}");
        assert_eq!(bed.value("orders").await, "start");
    }
}

#[tokio::test]
async fn late_batch_leaves_no_registration() {
    let bed = Bed::new().await;
    let gate = Gate::before(&bed, "admit_many", START, 5).await;
    let impatient = |config: &mut Config| config.admission_timeout = SHORT_TIMEOUT;
    let gateway = bed.gateway_with(impatient).await;
    let app = bed.app(&gateway).await;
    let open_late = async {
        gate.reached().await;
        outlast_short_timeout().await;
        gate.open().await;
        until(async || !gate.calls().await.is_empty()).await;
    };
    let present = show(&[("orders/1", 5)]);
    assert_eq!(tokio::join!(code(&app, &present), open_late).0, "FN004");
    assert_eq!(code(&app, WRITE).await, "FN002");
}

#[tokio::test]
async fn tickets_are_admitted_after_their_batch_breaks_or_fails() {
    let bed = Bed::new().await;
    let gate = Gate::before(&bed, "admit_many", END, 5).await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    let app = bed.app(&gateway).await;
    let terminate = async {
        gate.reached().await;
        let sql = "select pg_terminate_backend(pid) from pg_stat_activity
            where datname = current_database() and query like '%from fence.admit_many(%'
              and pid <> pg_backend_pid()";
        run(&admin, sql).await;
        gate.open().await;
    };
    let present = show(&[("orders/1", 5)]);
    tokio::join!(run(&app, &present), terminate);
    run(&app, WRITE).await;

    // Simulate a fence installed by an older gateway, which lacks `fence.admit_many`.
    run(&admin, "drop function fence.admit_many").await;
    run(&app, &show(&[("orders/1", 6)])).await;
    run(&app, WRITE).await;
}
