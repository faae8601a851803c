//! Random conversations without guard rules, during which another gateway admits the successor of
//! one ticket. `promise` then judges the table.

use std::cell::Cell;
use std::net::SocketAddr;

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::{Raw, query};
use gateway_fixtures::{Bed, ticket};
use gateway_postgres::config::FenceMode;
use tokio_postgres::Client;

use super::model::Model;
use super::promise::{Handover, Observed, assert_variety};
use super::script::{Dice, Flight, Terms, generate, in_words, seeds, story};
use super::statements::Dialect;
use super::{SCHEMA, is_comparable};
use crate::postgres::schema::run;
use crate::postgres::without_rules::{gateway, gateway_with, unguarded};

/// A statement that no conversation contains, and its answer.
const LAST: (&str, &str) = ("unlisten *", "CUNLISTEN");

/// A database without guard rules, with the table on which conversations work.
struct Host {
    bed: Bed,
    admin: Client,
}

impl Host {
    async fn new() -> Host {
        let bed = unguarded(Bed::new().await).await;
        let admin = bed.admin().await;
        run(&admin, SCHEMA).await;
        Host { bed, admin }
    }

    /// Runs the conversations through these gateways in turn.
    async fn play(&self, addresses: &[SocketAddr], is_pooled: bool) {
        let other = gateway(&self.bed, None).await;
        let (successor, mut endings) = (self.bed.app(&other).await, Vec::new());
        for seed in seeds(60) {
            let locks = ["a", "b", "c", "session"].map(|name| format!("{name}/{seed}"));
            let old = locks.each_ref().map(|lock| ticket(lock, 5));
            let [a, b, c, session] = &old;
            let (mut model, mut dice) = (Model::default(), Dice(!seed));
            model.dialect = dice.pick(&[
                Dialect::Standard,
                Dialect::Standard,
                Dialect::BackslashEscapes,
                Dialect::ShiftJis,
            ]);
            let mut login = vec![
                ("user", "app"),
                ("database", &self.bed.database),
                model.dialect.setting(),
            ];
            if dice.below(3) == 0 {
                model.session_passes.clone_from(session);
                login.push(("fence.ticket", session));
            }
            let terms = Terms {
                tickets: &[a, a, b, b, c, &format!("{a} {c}"), ""],
                is_pooled,
                is_acceptable: is_comparable,
            };
            let flights = generate(seed, model.clone(), terms);
            let handover = Handover::choose(seed, &flights, a);
            let lock = &locks[old.iter().position(|it| *it == handover.ticket).unwrap()];
            let admission = format!(
                "select set_config('fence.ticket', '{}', true)",
                ticket(lock, 6)
            );
            let raw = Raw::connect(dice.pick(addresses), &login).await;
            let observed = self
                .observe(raw, &flights, &handover, run(&successor, &admission))
                .await;
            let ending = handover.check(&model, &flights, &observed);
            endings.push(ending.unwrap_or_else(|fault| {
                panic!(
                    "seed {seed}: {fault}\n{login:?}\n{handover:?}\n{observed:?}\n{}",
                    story(&flights)
                )
            }));
        }
        assert_variety(&endings);
    }

    /// Runs one conversation. After the handover its answers are unpredictable, so the rest of it
    /// is one pipeline.
    async fn observe(
        &self,
        mut raw: Raw,
        flights: &[Flight],
        handover: &Handover,
        admission: impl Future<Output = ()>,
    ) -> Observed {
        run(&self.admin, "delete from t").await;
        let (mut observed, mut predicted) = (Observed::default(), Vec::new());
        for (index, flight) in flights[..handover.flights].iter().enumerate() {
            raw.send(&flight.bytes).await;
            if !(handover.is_racing && index + 1 == handover.flights) {
                predicted.extend_from_slice(&flight.answers);
            }
            let is_due = |got: &[String]| got.len() < predicted.len() && predicted.starts_with(got);
            receive_while(&mut raw, &mut observed, is_due).await;
        }
        admission.await;
        observed.rows_at_admission = self.rows().await;
        let rest = flights[handover.flights..]
            .iter()
            .flat_map(|it| it.bytes.clone());
        raw.try_send(&Vec::from_iter(rest.chain(query(LAST.0))))
            .await;
        receive_while(&mut raw, &mut observed, |got| {
            got.last().is_none_or(|it| it != LAST.1)
        })
        .await;
        observed.answers.pop_if(|it| it == LAST.1);
        observed.rows_at_end = self.rows().await;
        observed
    }

    async fn rows(&self) -> usize {
        self.admin.query("table t", &[]).await.unwrap().len()
    }

    /// Inserts rows without a ticket or a `BEGIN` until `is_done`. Returns the acknowledged ones.
    async fn stand_by(
        &self,
        address: SocketAddr,
        next: &Cell<i32>,
        is_done: &Cell<bool>,
    ) -> Vec<i32> {
        let mut acknowledged = Vec::new();
        while !is_done.get() {
            // A disconnection rolls back any transaction that this client has inherited.
            let mut raw = self.bed.raw(address).await;
            for _ in 0..10 {
                let id = next.replace(next.get() + 1);
                let insert = format!("insert into free select {id} from pg_sleep(0.003)");
                raw.try_send(&query(&insert)).await;
                let answers = raw.until(1).await;
                if answers.first().is_some_and(|it| it == "done INSERT 0 1")
                    && answers[1] == "ready I"
                {
                    acknowledged.push(id);
                    continue;
                }
                // An admission may end a backend that the pooler has just passed on.
                assert_eq!(
                    answers.last().unwrap(),
                    "closed",
                    "a bystander got {answers:?}"
                );
                break;
            }
        }
        acknowledged
    }
}

async fn receive_while(raw: &mut Raw, observed: &mut Observed, is_due: impl Fn(&[String]) -> bool) {
    while !observed.is_closed && is_due(&observed.answers) {
        match raw.receive().await {
            Some((kind, body)) => observed.answers.extend(in_words(kind, &body)),
            None => observed.is_closed = true,
        }
    }
}

#[tokio::test]
async fn no_write_under_a_ticket_commits_after_its_successors_admission() {
    let host = Host::new().await;
    let default = gateway(&host.bed, None).await;
    let sharing = gateway_with(&host.bed, |postgres| postgres.mode = FenceMode::Transaction).await;
    host.play(&[default.address, sharing.address], false).await;
}

#[tokio::test]
async fn pipelines_behind_pgbouncer_keep_the_promise_and_spare_bystanders() {
    let host = Host::new().await;
    let pooler = PrivatePooler::start(host.bed.server.port(), 2);
    let gateway = gateway(&host.bed, Some(&pooler)).await;
    let (next, is_done) = (Cell::new(0), Cell::new(false));
    let holder = async {
        host.play(&[gateway.address], true).await;
        is_done.set(true);
    };
    let bystander = || Box::pin(host.stand_by(gateway.address, &next, &is_done));
    let ((), a, b, c) = tokio::join!(Box::pin(holder), bystander(), bystander(), bystander());
    let acknowledged = [a, b, c].concat();
    let lost = "select unnest($1::int[]) except select id from free";
    let lost = host.admin.query(lost, &[&acknowledged]).await.unwrap();
    println!(
        "{} rows of bystanders were acknowledged",
        acknowledged.len()
    );
    assert!(!acknowledged.is_empty());
    assert_eq!(lost.len(), 0, "acknowledged rows are lost");
}
