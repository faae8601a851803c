//! Sends seeded random commands on one connection, and compares the replies with those of a model
//! that keeps nothing after a clearing.

use gateway_fixtures::redis::{Client, RedisBed, command, show};
use rand::prelude::*;

use super::beds;

const SEEDS: u64 = 8;
const STEPS: usize = 200;

struct Run {
    seed: u64,
    random: StdRng,
    is_in_data: bool,
    /// The highest admitted token of each of two locks.
    marks: [u64; 2],
    /// The connection's tickets, each as the index of its lock and its token.
    carried: Vec<(usize, u64)>,
    /// The tickets that the connection presented last.
    last: Vec<(usize, u64)>,
    unsent: Vec<u8>,
    /// The unsent commands, each with the start of its expected reply.
    expected: Vec<(String, &'static str)>,
    log: Vec<String>,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_admission_changes_no_reply() {
    for bed in beds().await {
        let (one, other) = (bed.gateway().await, bed.gateway().await);
        let mut successor = bed.app(other.address).await;
        for seed in 0..SEEDS {
            let (mut run, mut client) = (Run::new(seed, &bed), bed.app(one.address).await);
            for _ in 0..STEPS {
                run.step();
                if run.random.random_bool(0.5) {
                    run.flush(&mut client).await;
                    if run.random.random_bool(0.15) {
                        run.overtake(&mut successor).await;
                    }
                }
            }
            run.flush(&mut client).await;
        }
    }
}

impl Run {
    fn new(seed: u64, bed: &RedisBed) -> Run {
        Run {
            seed,
            random: StdRng::seed_from_u64(seed),
            is_in_data: bed.is_in_data(),
            marks: [1; 2],
            carried: Vec::new(),
            last: vec![(0, 1)],
            unsent: Vec::new(),
            expected: Vec::new(),
            log: Vec::new(),
        }
    }

    fn step(&mut self) {
        let lock = self.random.random_range(0..2);
        let write = format!("SET item:{}-{lock} x", self.seed);
        match self.random.random_range(0..26) {
            0..6 => self.present(self.last.clone()),
            6..11 => self.present(Vec::new()),
            11..17 => self.add(&write, self.verdict(lock)),
            17 => self.present(vec![(lock, self.marks[lock])]),
            18 => self.present(vec![(lock, self.marks[lock] + 1)]),
            19 => self.present(self.marks.into_iter().enumerate().collect()),
            20 => self.transaction(&write, self.verdict(lock)),
            21 if self.is_stale() && !self.is_in_data => {
                self.add("MULTI", "+OK");
                self.add("GET free:1", "+QUEUED");
                self.add("EXEC", "-FENCED FN001");
            }
            21 => self.transaction("GET free:1", "+OK"),
            22 => self.add(&format!("SELECT {lock}"), "+OK"),
            23 => self.add("UNWATCH", "+OK"),
            24 => {
                let resets = self.random.random_bool(0.5);
                if resets {
                    self.add("RESET", "+RESET");
                }
                self.add("AUTH app app", "+OK");
                if !self.is_in_data && !self.carried.is_empty() {
                    // After a login with tickets, the code of a refusal is unspecified.
                    self.add(&write, "-FENCED");
                    self.present(Vec::new());
                } else if resets {
                    self.carried.clear();
                }
            }
            // A misplaced ticket drops the tickets without waiting for earlier commands.
            _ if !self.unsent.is_empty() => {}
            _ => {
                self.add("MULTI", "+OK");
                self.add("FENCE TICKET", "-FENCED FN005");
                self.add("DISCARD", "+OK");
                self.carried.clear();
            }
        }
    }

    fn present(&mut self, tickets: Vec<(usize, u64)>) {
        let names = [0, 1].map(|lock| self.name(lock));
        let named: Vec<_> = tickets
            .iter()
            .map(|&(lock, token)| (&*names[lock], token))
            .collect();
        if !tickets.is_empty() {
            self.last.clone_from(&tickets);
        }
        self.carried = tickets;
        let mut reply = "+OK";
        if self.is_stale() {
            (reply, self.carried) = ("-FENCED FN001", Vec::new());
        }
        for &(lock, token) in &self.carried {
            self.marks[lock] = token;
        }
        self.unsent.extend(show(&named));
        self.expected
            .push((format!("FENCE TICKET {named:?}"), reply));
    }

    fn transaction(&mut self, line: &str, verdict: &'static str) {
        let (queued, executed) = match verdict {
            "+OK" => ("+QUEUED", "["),
            // The data fence may notice a stale ticket as late as at EXEC.
            "-FENCED FN001" if self.is_in_data => ("", "-"),
            refusal => (refusal, "-EXECABORT"),
        };
        self.add("MULTI", "+OK");
        self.add(line, queued);
        self.add("EXEC", executed);
    }

    /// Returns the reply to a write that needs this lock.
    fn verdict(&self, lock: usize) -> &'static str {
        let is_covered = self.carried.iter().any(|it| it.0 == lock);
        match is_covered {
            _ if self.is_stale() && (is_covered || !self.is_in_data) => "-FENCED FN001",
            true => "+OK",
            false => "-FENCED FN002",
        }
    }

    fn is_stale(&self) -> bool {
        self.carried
            .iter()
            .any(|&(lock, token)| token < self.marks[lock])
    }

    fn name(&self, lock: usize) -> String {
        format!("items/{}-{lock}", self.seed)
    }

    fn add(&mut self, line: &str, reply: &'static str) {
        self.unsent
            .extend(command(&line.split(' ').collect::<Vec<_>>()));
        self.expected.push((line.to_owned(), reply));
    }

    async fn overtake(&mut self, successor: &mut Client) {
        let lock = self.random.random_range(0..2);
        self.marks[lock] += 1;
        let ticket = (&*self.name(lock), self.marks[lock]);
        assert_eq!(successor.show(&[ticket]).await, "+OK");
        self.log.push(format!("overtaken by {ticket:?}"));
    }

    async fn flush(&mut self, client: &mut Client) {
        client.send(&std::mem::take(&mut self.unsent)).await;
        for (line, expected) in self.expected.drain(..) {
            let said = client.reply().await;
            self.log.push(format!("{line}: {said:.40}"));
            assert!(
                said.starts_with(expected),
                "{:#?}\nexpected {expected} (seed {}, data fence: {})",
                self.log,
                self.seed,
                self.is_in_data
            );
        }
    }
}
