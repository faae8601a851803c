//! Hands one lock over at a random step of each conversation, and checks the
//! [promise](super::promise). The connection then serves a borrower, who must notice nothing,
//! unless the lock was that of its start-up ticket.
//!
//! A handover may wait for a second, so many conversations run at once, each on its own table.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use gateway_fixtures::mysql::{MysqlBed, number, refused, run, run_all, start_server};
use gateway_fixtures::{Running, until};
use gateway_mysql::limits::MYSQL_KEEP_TIME;
use mysql_async::Conn;
use mysql_async::prelude::Queryable as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::{JoinSet, LocalSet};

use super::client::{Client, Command, Outcome};
use super::plan::{self, LOCKS, Plan, Role, Stage, Step};
use super::promise::{Admission, Fault, Record};
use super::{gateways, seeds, statements};

const CONVERSATIONS_AT_ONCE: usize = 24;

/// The number of faulty conversations after which no further ones begin.
const FAULTS_MAX: usize = 10;

/// The number of row ids, and of tokens, that are reserved for a plan.
const PLAN_SIZE_MAX: u64 = 500;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn random_conversations_keep_the_promise_at_a_handover() {
    // Without a binary log, the server reports fewer transactions as open.
    let server = start_server(&["--max-connections=400", "--skip-log-bin"]);
    let bed = MysqlBed::on(Arc::new(server)).await;
    let shared = Rc::new(Shared {
        gateways: gateways(&bed).await,
        bed,
        runs: Cell::new(0),
        seeds: RefCell::new(seeds(240)),
        failures: RefCell::default(),
    });
    let (mut workers, local) = (JoinSet::new(), LocalSet::new());
    for table in 0..CONVERSATIONS_AT_ONCE {
        workers.spawn_local_on(Box::pin(Worker::work(shared.clone(), table)), &local);
    }
    let mut worker = local.run_until(workers.join_all()).await.pop().unwrap();
    let mut failures = Vec::new();
    // A successor rightly ends even an idle connection if its gateway stalls for a second, as it
    // may on a busy machine. So that fault counts only if it recurs.
    for failure in shared.failures.take() {
        match failure.faults[..] {
            [Fault::Ended { .. }] => failures.extend(worker.converse(failure.seed).await),
            _ => failures.push(failure),
        }
    }
    let failures: Vec<_> = failures.iter().map(|it| (it.seed, &it.faults)).collect();
    assert!(failures.is_empty(), "seeds and faults: {failures:?}");
}

/// The parts that all conversations share.
struct Shared {
    bed: MysqlBed,
    gateways: [Running; 2],
    /// The number of conversations that have begun, which makes their locks and rows unique.
    runs: Cell<u64>,
    seeds: RefCell<Range<u64>>,
    failures: RefCell<Vec<Failure>>,
}

struct Failure {
    seed: u64,
    faults: Vec<Fault>,
}

#[derive(Debug)]
struct Handover {
    lock: char,
    step: usize,
    moment: Moment,
    /// The gateway at which the successor presents its ticket.
    gateway: usize,
    /// Whether the successor first waits until a gateway would drop a kept registration.
    is_late: bool,
}

#[derive(Clone, Copy, Debug)]
enum Moment {
    /// The client waits before the step.
    Before,
    /// The client continues with the step while the successor presents its ticket.
    Racing,
    /// The step is blocked in the server.
    During(Gate),
    /// The step is blocked in the server, and the client has closed its connection.
    Abandoned { gate: Gate, is_abrupt: bool },
}

/// A lock that the test holds, and for which a step waits.
#[derive(Clone, Copy, Debug)]
enum Gate {
    Row(u64),
    Named(u64),
}

impl Handover {
    fn draw(dice: &mut StdRng, plan: &Plan) -> Handover {
        let steps: Vec<_> = plan.steps.iter().enumerate().collect();
        let blocks = dice.random_bool(0.35) && !plan.writes.is_empty();
        // A handover just before the commit reveals every earlier release in that transaction.
        let weight = |(_, step): &(usize, &Step)| match step.fenced_by.len() {
            _ if blocks && step.rows.is_empty() => 0,
            0 => 2,
            _ if step.role == Role::Commit && !blocks => 30,
            _ => 4,
        };
        let (at, step) = *steps.choose_weighted(dice, weight).unwrap();
        let earlier = plan.steps[..=at].iter().flat_map(|it| &it.exposed_to);
        let locks: Vec<_> = match step.fenced_by.is_empty() || dice.random_bool(0.15) {
            true => earlier.collect(),
            false => step.fenced_by.iter().collect(),
        };
        let moment = if blocks {
            let gate = match step.has_named_gate && dice.random() {
                true => Gate::Named(step.rows.start),
                false => Gate::Row(dice.random_range(step.rows.clone())),
            };
            let is_abrupt = dice.random();
            match dice.random_bool(0.25) {
                true => Moment::Abandoned { gate, is_abrupt },
                false => Moment::During(gate),
            }
        } else if dice.random_bool(0.15) {
            Moment::Racing
        } else {
            Moment::Before
        };
        Handover {
            lock: locks.choose(dice).map_or(LOCKS[0], |lock| **lock),
            step: at,
            moment,
            gateway: dice.random_range(0..2),
            is_late: dice.random_bool(0.08),
        }
    }
}

/// Runs one conversation after another on its table.
struct Worker {
    shared: Rc<Shared>,
    table: usize,
    /// A direct connection, which holds the gates.
    admin: Conn,
    /// A connection through each gateway.
    successors: [Conn; 2],
}

impl Worker {
    async fn work(shared: Rc<Shared>, table: usize) -> Worker {
        let (bed, [first, second]) = (&shared.bed, &shared.gateways);
        let mut worker = Worker {
            admin: bed.admin().await,
            successors: [bed.app(first).await, bed.app(second).await],
            shared: shared.clone(),
            table,
        };
        for sql in statements::schema(table) {
            run_all(&mut worker.admin, &[&sql]).await;
        }
        while shared.failures.borrow().len() < FAULTS_MAX {
            let Some(seed) = shared.seeds.borrow_mut().next() else {
                break;
            };
            let failure = worker.converse(seed).await;
            shared.failures.borrow_mut().extend(failure);
        }
        worker
    }

    async fn converse(&mut self, seed: u64) -> Option<Failure> {
        let shared = self.shared.clone();
        let run = shared.runs.replace(shared.runs.get() + 1);
        let ticket = |lock, token| shared.bed.tickets(&[(&format!("{run}/{lock}"), token)]);
        let mut dice = StdRng::seed_from_u64(seed);
        let mut stage = Stage {
            table: self.table,
            first_row: run * 2 * PLAN_SIZE_MAX,
            locks: &LOCKS,
            first_token: 1,
            start_up: plan::draw_start_up(&mut dice),
            ticket: &ticket,
        };
        let plan = plan::draw(dice.random(), stage, 1..5);
        let handover = Handover::draw(&mut dice, &plan);
        let (gateway, has_eof) = (dice.random_range(0..2), dice.random());
        let address = shared.gateways[gateway].address;
        let start_up = stage.start_up_ticket();
        let client =
            Client::connect_with(address, &shared.bed.database, has_eof, start_up.as_deref()).await;
        let (id, first_row) = (client.id, stage.first_row);
        let successor = Successor {
            ticket: ticket(handover.lock, PLAN_SIZE_MAX),
            first_row,
        };
        let (client, outcomes, admission) =
            self.overtake(client, &plan, &handover, successor).await;

        let others: Vec<_> = LOCKS
            .into_iter()
            .filter(|it| *it != handover.lock && Some(*it) != stage.start_up)
            .collect();
        stage.locks = if dice.random() { &others } else { &[] };
        stage.first_row += PLAN_SIZE_MAX;
        stage.first_token += PLAN_SIZE_MAX;
        let next_plan = plan::draw(dice.random(), stage, 1..2);
        let mut next_outcomes = Vec::new();
        let is_refused = outcomes.iter().any(|it| matches!(it, Outcome::Refused(_)));
        // A superseded connection serves no borrower.
        let is_superseded = stage.start_up == Some(handover.lock);
        let mut client =
            client.filter(|_| !is_superseded && outcomes.iter().all(Outcome::is_usable));
        if let Some(client) = &mut client
            && hand_back(client, is_refused, dice.random_bool(0.2)).await
        {
            talk(
                client,
                &next_plan,
                0..next_plan.steps.len(),
                &mut next_outcomes,
            )
            .await;
        }
        drop(client);
        if next_outcomes.last().is_none_or(|it| !it.is_usable()) {
            // The server may still be running a statement.
            until(async || !self.has_process(id, "%").await).await;
        }

        let rows = read_rows(&mut self.admin, self.table, first_row)
            .await
            .unwrap();
        let record = |plan, outcomes, handover| Record {
            plan,
            outcomes,
            handover,
            rows: &rows,
        };
        let mut records = vec![record(&plan, &outcomes, Some(&admission))];
        if !next_outcomes.is_empty() {
            records.push(record(&next_plan, &next_outcomes, None));
        }
        let faults: Vec<_> = records.iter().flat_map(Record::faults).collect();
        if faults.is_empty() {
            return None;
        }
        eprintln!(
            "CONVERSATIONS=1 CONVERSATIONS_FIRST={seed}: {faults:?}\n\
             gateway {gateway}, EOF packets: {has_eof}, {handover:?}\n{}",
            story(&records)
        );
        Some(Failure { seed, faults })
    }

    /// Runs a plan with its handover. Returns the client unless it has hung up.
    async fn overtake(
        &mut self,
        mut client: Client,
        plan: &Plan,
        handover: &Handover,
        successor: Successor,
    ) -> (Option<Client>, Vec<Outcome>, Admission) {
        let (id, mut outcomes) = (client.id, Vec::new());
        let gate = match handover.moment {
            Moment::During(gate) | Moment::Abandoned { gate, .. } => Some(gate),
            Moment::Before | Moment::Racing => None,
        };
        let starts_flight = |step: &Step| step.waits || gate.is_none();
        let split = plan.steps[..=handover.step].iter().rposition(starts_flight);
        let split = split.unwrap();
        self.close(gate).await;
        talk(&mut client, plan, 0..split, &mut outcomes).await;
        let mut rest = Box::pin(talk(
            &mut client,
            plan,
            split..plan.steps.len(),
            &mut outcomes,
        ));
        let is_blocked = match gate {
            Some(gate) => self.until_blocked(id, gate, &mut rest).await,
            None => false,
        };
        let mut admission = Admission {
            lock: handover.lock,
            step: handover.step,
            rows: BTreeSet::new(),
            has_hung_up: false,
        };
        let admit = self.admit(handover, successor, gate);
        admission.rows = match handover.moment {
            Moment::Abandoned { is_abrupt, .. } => {
                drop(rest);
                client.hang_up(is_abrupt);
                outcomes.push(Outcome::Closed);
                outcomes.truncate(plan.steps.len());
                (admission.rows, admission.has_hung_up) = (admit.await, true);
                return (None, outcomes, admission);
            }
            Moment::During(_) if !is_blocked => {
                drop(rest);
                admit.await
            }
            Moment::During(_) | Moment::Racing => tokio::join!(admit, rest).0,
            Moment::Before => (admit.await, rest.await).0,
        };
        (Some(client), outcomes, admission)
    }

    /// Admits the successor, opens the gate, and returns the rows that the successor saw before.
    async fn admit(
        &mut self,
        handover: &Handover,
        successor: Successor,
        gate: Option<Gate>,
    ) -> BTreeSet<u64> {
        if handover.is_late {
            tokio::time::sleep(MYSQL_KEEP_TIME * 6 / 5).await;
        }
        let conn = &mut self.successors[handover.gateway];
        let present = format!("set @fence_transaction_ticket = '{}'", successor.ticket);
        let deadline = tokio::time::Instant::now() + gateway_fixtures::PATIENCE;
        while let refusal @ Err(_) = run(conn, &present).await {
            let (state, text) = refused(refusal);
            let may_retry = state == "FN004" && tokio::time::Instant::now() < deadline;
            assert!(may_retry, "the successor was refused: {text}");
        }
        let rows = read_rows(conn, self.table, successor.first_row).await;
        if gate.is_some() {
            run_all(&mut self.admin, &["rollback", "do release_all_locks()"]).await;
        }
        rows.unwrap()
    }

    async fn close(&mut self, gate: Option<Gate>) {
        let sql = match gate {
            Some(Gate::Row(row)) => format!("begin; insert into log_{} set id = {row}", self.table),
            Some(Gate::Named(row)) => format!("do get_lock('gate{row}', 0)"),
            None => return,
        };
        run_all(&mut self.admin, &[&sql]).await;
    }

    /// Continues a conversation until it waits at the gate. Returns `false` if it ends instead.
    async fn until_blocked(
        &mut self,
        id: u32,
        gate: Gate,
        conversation: &mut (impl Future<Output = ()> + Unpin),
    ) -> bool {
        let deadline = tokio::time::Instant::now() + gateway_fixtures::PATIENCE;
        let pause = std::time::Duration::from_millis(15);
        while tokio::time::timeout(pause, &mut *conversation)
            .await
            .is_err()
        {
            assert!(
                tokio::time::Instant::now() < deadline,
                "{gate:?} is not reached"
            );
            let is_blocked = match gate {
                Gate::Row(_) => self.shared.bed.lock_waiters().await.contains(&id),
                Gate::Named(_) => self.has_process(id, "User lock").await,
            };
            if is_blocked {
                return true;
            }
        }
        false
    }

    async fn has_process(&mut self, id: u32, state: &str) -> bool {
        let sql = format!(
            "select count(*) from information_schema.processlist
             where id = {id} and coalesce(state, '') like '{state}'"
        );
        number(&mut self.admin, &sql).await > 0
    }
}

struct Successor {
    ticket: String,
    first_row: u64,
}

/// Sends steps whatever their answers are, for as long as the connection lasts.
async fn talk(client: &mut Client, plan: &Plan, steps: Range<usize>, outcomes: &mut Vec<Outcome>) {
    for flight in plan.flights(steps) {
        if outcomes.last().is_some_and(|it| !it.is_usable()) {
            return;
        }
        let commands: Vec<_> = flight.iter().map(|step| &step.command).collect();
        client.send(commands).await;
        for step in flight {
            outcomes.push(client.answer(&step.command).await.outcome());
            if outcomes.last().is_some_and(|it| !it.is_usable()) {
                return;
            }
        }
    }
}

/// Prepares a connection for its next borrower, as a pool does. Returns whether it is still open.
async fn hand_back(client: &mut Client, was_refused: bool, resets: bool) -> bool {
    client.statements.clear();
    if resets {
        client.ask(&Command::Reset).await;
    } else if was_refused {
        client.query("rollback and no chain no release").await;
        client.query("unlock tables").await;
    }
    client.ask(&Command::Ping).await.is_usable()
}

async fn read_rows(
    conn: &mut Conn,
    table: usize,
    first_row: u64,
) -> mysql_async::Result<BTreeSet<u64>> {
    let sql = format!("select id from log_{table} where id >= {first_row}");
    Ok(conn.query(sql).await?.into_iter().collect())
}

/// Lists each step with the locks that certainly and that possibly count, and with its outcome.
fn story(records: &[Record<'_>]) -> String {
    let mut story = String::new();
    for record in records {
        for (at, (step, outcome)) in record.plan.steps.iter().zip(record.outcomes).enumerate() {
            if record.handover.is_some_and(|it| it.step == at) {
                story += "    -- handover --\n";
            }
            let outcome = format!("{outcome:?}");
            writeln!(story, "{at:3} {step} -> {outcome:.120}").unwrap();
        }
        writeln!(story, "    -- faults: {:?} --", record.faults()).unwrap();
    }
    story
}
