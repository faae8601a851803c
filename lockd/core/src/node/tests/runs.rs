//! Tests of the records of runs, and of the receipts of logins.

use lockd_protocol::client::runs::{JobChange, LoginUse, Schedule, Timestamp};
use lockd_protocol::limits::PAGE_ITEMS_MAX;

use super::*;

fn lock() -> LockName {
    LockName::new("a").unwrap()
}

struct Holder {
    client: Client,
    session: SessionId,
    token: Token,
    sequence: u64,
}

impl Holder {
    fn new(cell: &mut Cell, leader: NodeId, nonce: u128) -> Holder {
        let (mut client, session) = cell.open(leader, nonce);
        let token = granted(&cell.ask(&mut client, acquire(session, 1, Wait::Try))).unwrap();
        Holder {
            client,
            session,
            token,
            sequence: 1,
        }
    }

    fn start(&self) -> Operation {
        job(JobChange::Start {
            token: self.token,
            schedule: Schedule::regular(Millis(60_000)),
            tick: Timestamp(0),
            host: "host".into(),
            at: Timestamp(1),
            has_login: false,
        })
    }

    fn request(&mut self, cell: &mut Cell, operation: Operation) -> Outcome {
        self.sequence += 1;
        let frame = request(self.session, self.sequence, operation);
        match cell.ask(&mut self.client, frame).remove(0) {
            NodeFrame::Reply { outcome, .. } => outcome,
            other => panic!("{other:?}"),
        }
    }
}

fn job(change: JobChange) -> Operation {
    let (lock, change) = (lock(), Box::new(change));
    Operation::Job { lock, change }
}

fn ask(cell: &mut Cell, node: NodeId, query: Query) -> Answer {
    let (mut client, id, stale) = (cell.connect(node), 1, false);
    let frame = ClientFrame::Query { id, query, stale };
    match cell.ask(&mut client, frame).pop() {
        Some(NodeFrame::Answer { answer, .. }) => answer,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_first_record_needs_only_a_quorum() {
    let (mut cell, leader) = Cell::led();
    let other = NodeId(leader.0 % NODES + 1);
    let mut holder = Holder::new(&mut cell, leader, 1);
    let outcome = holder.request(&mut cell, job(JobChange::Forget));
    assert_eq!(outcome, Outcome::Refused(Refusal::NoJob(lock())));

    cell.paused = vec![other];
    cell.run(600);
    assert_eq!(holder.request(&mut cell, holder.start()), Outcome::Recorded);
    assert_eq!(cell.cores[&other].state.job_count(), 0);
    cell.paused.clear();
    cell.run(1000);
    assert_eq!(cell.cores[&other].state.job_count(), 1);
}

#[test]
fn a_login_is_unused_only_if_its_leader_can_know_that() {
    let who = |limit| Query::Lock {
        lock: lock(),
        skip_holders: 0,
        skip_waiters: 0,
        limit,
    };
    let login = |token| Query::Login {
        lock: lock(),
        token,
    };
    let receipt = |token| Query::Receipt {
        lock: lock(),
        token,
    };
    let (mut cell, leader) = Cell::led();
    let mut holder = Holder::new(&mut cell, leader, 1);
    let token = holder.token;
    for (query, expected) in [
        (who(PAGE_ITEMS_MAX), LoginUse::Unused),
        (login(Token(token.0 + 1)), LoginUse::Unused),
        (login(token), LoginUse::Used),
        (who(PAGE_ITEMS_MAX), LoginUse::Used),
    ] {
        ask(&mut cell, leader, query.clone());
        let answer = ask(&mut cell, leader, receipt(token));
        assert_eq!(answer, Answer::Receipt(expected), "after {query:?}");
    }
    holder.request(&mut cell, Operation::Close);
    let next = Holder::new(&mut cell, leader, 2).token;
    let [unknown, unused] = [LoginUse::Unknown, LoginUse::Unused].map(Answer::Receipt);
    assert_eq!(ask(&mut cell, leader, login(token)), Answer::Lock(None));
    assert_eq!(ask(&mut cell, leader, receipt(token)), unknown);
    assert_eq!(ask(&mut cell, leader, receipt(next)), unused);

    cell.paused = vec![leader];
    let leader = cell.elect();
    assert_eq!(cell.cores[&leader].state.hold_count(), 1);
    assert_eq!(ask(&mut cell, leader, receipt(next)), unknown);
}
