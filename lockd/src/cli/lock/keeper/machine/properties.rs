//! Drives the machine with random jobs, and checks it against the manual's table.
//!
//! The checker knows when each process and session really began, whereas the machine sees only
//! listings. It spells out the manual's times and exit codes, instead of sharing the machine's.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::HowEnded::{Exited, Killed};
use super::world::{COMMAND, KEEPER, LOCKD, World};
use super::*;

const SEEDS: u64 = 5000;
const SECOND: Duration = Duration::from_secs(1);
const ABRUPT: [HowEnded; 5] = [Killed(9), Killed(11), Killed(15), Exited(137), Exited(143)];
const ORDINARY: [HowEnded; 5] = [Exited(0), Exited(0), Exited(0), Exited(124), Killed(13)];

#[test]
fn the_lock_is_held_as_long_as_the_work_runs_and_clean_ups_are_not_signalled() {
    let mut rules = Vec::new();
    for seed in 0..SEEDS {
        let mut story = Story::new(seed);
        for step in 0..200 {
            if !story.world.is_over() {
                story.step(step >= 40);
            }
        }
        assert!(story.world.is_over(), "seed {seed}: the job never ends");
        story.check_last_warning();
        rules.push(story.rule);
    }
    for rule in [
        Rule::Normal,
        Rule::Orphaned,
        Rule::Stopped,
        Rule::Survived,
        Rule::TimedOut,
        Rule::Lost,
    ] {
        let stories = rules.iter().filter(|it| **it == rule).count();
        assert!(stories >= 20, "only {stories} stories end as {rule:?}");
    }
}

/// The row of the manual's table that applies.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Rule {
    Running,
    Normal,
    Orphaned,
    Stopped,
    Survived,
    TimedOut,
    Lost,
}

struct Story {
    seed: u64,
    dice: StdRng,
    world: World,
    leftovers: Leftovers,
    rule: Rule,
    ended: Option<(HowEnded, Duration)>,
    sessions_created: BTreeMap<i32, Duration>,
    /// The start of the stop, which a later one replaces only if it was a survived Ctrl-C.
    stop_at: Option<Duration>,
    /// The latest Ctrl-C, unless there was another kind of stop.
    ctrl_c_at: Option<Duration>,
    /// Processes that start from this time on are the clean-up.
    clean_up_from: Duration,
    /// The first request to stop that came while the command ran.
    first_request_at: Duration,
    /// The processes that have had a request to stop.
    asked: Vec<Pid>,
    /// The number of entries in `asked` that precede the current stop.
    asked_earlier: usize,
    is_killing: bool,
}

impl Story {
    fn new(seed: u64) -> Story {
        let mut dice = StdRng::seed_from_u64(seed);
        let is_scheduled = dice.random();
        let background = (is_scheduled && dice.random()).then_some(5 * SECOND);
        Story {
            seed,
            world: World::new(dice.random()),
            dice,
            leftovers: Leftovers {
                background,
                is_scheduled,
            },
            rule: Rule::Running,
            ended: None,
            sessions_created: BTreeMap::new(),
            stop_at: None,
            ctrl_c_at: None,
            clean_up_from: Duration::MAX,
            first_request_at: Duration::MAX,
            asked: Vec::new(),
            asked_earlier: 0,
            is_killing: false,
        }
    }

    fn step(&mut self, only_exits: bool) {
        let index = self.dice.random_range(0..self.world.processes.len());
        let id = self.world.processes[index].pid.as_raw_pid();
        let has_terminal = self.world.machine.placement().shared_group.is_some();
        match self.dice.random_range(0..40) {
            _ if only_exits => self.exit(id),
            0..14 => self.fork(id),
            14..19 if self.world.process(id).group != id => self.setsid(id),
            19 if id != COMMAND => self.world.process(id).group = id,
            20..24 if id != COMMAND => self.exit(id),
            24..28 if self.ended.is_none() => self.exit(COMMAND),
            28..30 => self.request(Signal::TERM, false),
            30..34 if has_terminal => self.request(Signal::INT, true),
            34 | 35 => self.time_out(),
            36 => self.lose(),
            37 => {
                // A reload, which the command survives.
                self.world.signal(Signal::HUP, false);
                self.check_signals(true);
                self.wait(6 * SECOND);
            }
            _ => {}
        }
        self.check_signals(true);
        let millis = [200, 200, 200, 1500, 6000, 25_000][self.dice.random_range(0..6)];
        self.wait(Duration::from_millis(millis));
    }

    fn fork(&mut self, parent: i32) {
        let child = self.world.fork(parent);
        // A script's `child &` ignores SIGINT.
        self.world.process(child).ignored = if self.dice.random() { 0b10 } else { 0 };
    }

    fn setsid(&mut self, id: i32) {
        // A command outside the terminal's session would not get Ctrl-C.
        if id != COMMAND {
            self.world.setsid(id);
            self.sessions_created.insert(id, self.world.now);
        }
    }

    fn exit(&mut self, id: i32) {
        let how = [ABRUPT, ORDINARY].concat()[self.dice.random_range(0..10)];
        self.world.exit(id, how);
        if id != COMMAND {
            return;
        }
        self.ended = Some((how, self.world.now));
        if self.rule == Rule::Running {
            self.rule = match self.stop_at {
                Some(_) if how == Exited(0) && self.has_survived_ctrl_c() => Rule::Survived,
                Some(_) => Rule::Stopped,
                None if ABRUPT.contains(&how) => Rule::Orphaned,
                None => Rule::Normal,
            };
            self.world.order(Order::Finish(self.leftovers));
        }
    }

    fn request(&mut self, signal: Signal, typed: bool) {
        let now = self.world.now;
        if self.rule == Rule::Running {
            self.first_request_at = self.first_request_at.min(now);
            let had_sigterm = self.stop_at.is_some() && self.ctrl_c_at.is_none();
            if self.stop_at.is_none() || (!typed && !had_sigterm) {
                self.clean_up_from = now;
                self.asked_earlier = self.asked.len();
            }
            self.begin_stop();
            self.ctrl_c_at = (typed && !had_sigterm).then_some(now);
        }
        self.clean_up_from = self.clean_up_from.min(now);
        if typed {
            let group = self.world.processes.iter().filter(|it| it.group == LOCKD);
            self.asked
                .extend(group.filter(|it| !it.ignores(signal)).map(|it| it.pid));
            // The command's trap may be faster than the keeper.
            if self.ended.is_none() && self.dice.random() {
                let child = self.world.fork(COMMAND);
                self.setsid(child);
            }
        }
        self.world.signal(signal, typed);
    }

    fn time_out(&mut self) {
        match self.rule {
            Rule::Running => self.begin_stop(),
            Rule::Stopped => {}
            Rule::TimedOut => {
                self.is_killing = true;
                return self.world.order(Order::KillTimedOut);
            }
            _ => return,
        }
        self.rule = Rule::TimedOut;
        self.world.order(Order::TimeOut);
        let work = self.world.processes.iter().filter(|it| self.is_work(it));
        assert_eq!(self.world.sent.len(), work.count(), "seed {}", self.seed);
    }

    fn lose(&mut self) {
        self.rule = Rule::Lost;
        match self.dice.random_range(0..5) {
            0 => self.world.handle(Event::LockdDied),
            1 => self.world.order(Order::EndAt(self.world.now)),
            2 => self.world.order(Order::Kill),
            _ => return self.world.order(Order::Terminate),
        }
        self.is_killing = true;
    }

    fn begin_stop(&mut self) {
        if self.stop_at.is_none() || self.has_survived_ctrl_c() {
            self.stop_at = Some(self.world.now);
        }
    }

    fn has_survived_ctrl_c(&self) -> bool {
        self.ctrl_c_at
            .is_some_and(|at| self.world.now > at + 5 * SECOND)
    }

    fn since_end(&self) -> Duration {
        self.ended
            .map_or(Duration::ZERO, |(_, at)| self.world.now - at)
    }

    fn is_work(&self, process: &Process) -> bool {
        let created = self.sessions_created.get(&process.session).copied();
        match self.rule {
            Rule::Running | Rule::Normal | Rule::Lost => true,
            Rule::Orphaned | Rule::Survived => process.session == LOCKD,
            Rule::Stopped | Rule::TimedOut => process.session == LOCKD || created < self.stop_at,
        }
    }

    fn keeps_the_lock(&self, process: &Process) -> bool {
        let has_login = self.since_end() < self.leftovers.background.unwrap_or_default();
        match self.rule {
            Rule::Normal => has_login,
            Rule::Orphaned => {
                has_login || (self.is_work(process) && self.since_end() < 60 * SECOND)
            }
            _ => self.is_work(process),
        }
    }

    fn do_orphans_get_sigterm(&self) -> bool {
        self.leftovers.is_scheduled || self.ended.is_some_and(|(how, _)| how == Killed(9))
    }

    /// Lets time pass, and checks the lock and the keeper's own signals.
    fn wait(&mut self, span: Duration) {
        self.world.wait(span);
        self.check_signals(false);
        let (seed, rule, world) = (self.seed, self.rule, &self.world);
        match world.processes.iter().find(|it| self.keeps_the_lock(it)) {
            Some(work) => {
                assert!(
                    !world.is_over(),
                    "seed {seed}, {rule:?}: freed beside {work:?}"
                );
                assert!(
                    !self.is_killing,
                    "seed {seed}, {rule:?}: {work:?} is not killed"
                );
            }
            None => assert!(world.is_over(), "seed {seed}, {rule:?}: held without work"),
        }
        for it in world.processes.iter().filter(|it| self.is_work(it)) {
            let is_due = match (rule, self.ended) {
                (Rule::Stopped | Rule::Survived, _) => {
                    it.parent == KEEPER && it.started() < self.first_request_at
                }
                (Rule::Orphaned, Some((_, at))) => {
                    self.do_orphans_get_sigterm()
                        && it.started() < at
                        && self.since_end() >= 10 * SECOND
                }
                _ => false,
            };
            assert!(
                !is_due || self.asked.contains(&it.pid),
                "seed {seed}: no SIGTERM for {it:?}"
            );
        }
    }

    /// Checks that one warning names all remaining processes, unless the job has succeeded.
    fn check_last_warning(&self) {
        let warnings = self.world.reports.iter().filter_map(|it| match it {
            Report::Left(names) | Report::LeftOrphans(names) | Report::Spared(names) => Some(names),
            _ => None,
        });
        let is_silent = match (self.rule, self.ended) {
            (Rule::Normal, Some((Exited(0), _))) => self.leftovers.background.is_none(),
            (rule, _) => rule == Rule::Survived,
        };
        let name = |it: &Process| format!("{} (job)", it.pid.as_raw_pid());
        let left = Vec::from_iter(self.world.processes.iter().map(name)).join(", ");
        let expected = Vec::from_iter((!is_silent && !left.is_empty()).then_some(&left));
        assert_eq!(Vec::from_iter(warnings), expected, "seed {}", self.seed);
    }

    /// Checks the signals since the last check. `are_ordered` means that `lockd` asked for them.
    fn check_signals(&mut self, are_ordered: bool) {
        let (seed, rule) = (self.seed, self.rule);
        for (it, signal) in std::mem::take(&mut self.world.sent) {
            let is_unasked_work = !self.asked[self.asked_earlier..].contains(&it.pid)
                && it.started() < self.clean_up_from;
            let is_allowed = match rule {
                _ if are_ordered => true,
                _ if signal == Signal::KILL => self.is_killing || rule == Rule::Lost,
                Rule::Stopped | Rule::Survived => is_unasked_work && it.parent == KEEPER,
                Rule::Orphaned => {
                    is_unasked_work
                        && self.do_orphans_get_sigterm()
                        && self.since_end() >= 10 * SECOND
                }
                _ => false,
            };
            assert!(
                is_allowed && self.is_work(&it),
                "seed {seed}, {rule:?}: {signal:?} to {it:?}"
            );
            if signal != Signal::HUP && !it.ignores(signal) {
                self.asked.push(it.pid);
            }
        }
    }
}
