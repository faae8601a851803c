//! The true time, the schedulers, the network and the faults.

use std::collections::BTreeSet;

use lockd_protocol::client::runs::RunResult;
use lockd_protocol::{Millis, Nonce};
use paxos::sim::{Dice, Queue, Story, Violation};

use crate::Options;
use crate::cell::Cell;
use crate::judge::{Judge, Seen};
use crate::plan::{Fault, Host, LONG_RUN, MINUTE, Plan, SECOND, TICKS};
use crate::process::{Bug, Exit, Launch, Process, Request, Step, Wake};

/// Bounds a seed whose commands never end.
const EVENTS_MAX: u32 = 1_000_000;

/// The longest time that a message travels.
const LATENCY_MAX: u64 = 20;

/// The time from a lost message to the next connection.
const RECONNECT_DELAY: u64 = 2 * SECOND;

#[derive(Debug)]
enum Event {
    AtCell(Request),
    AtProcess(Wake),
    Fault(Fault, Step),
    /// `lockd lock` pauses the job until this time. The event belongs to no process.
    Deploy(u64),
}

/// The surroundings of one process.
#[derive(Default)]
struct Link {
    latency: u64,
    frozen_until: u64,
    loses_answers_until: u64,
    loses_requests_until: u64,
    reconnects_at: u64,
    timer: Option<u64>,
}

pub(crate) struct World {
    now: u64,
    dice: Dice,
    plan: Plan,
    /// Each event with the index of its process.
    queue: Queue<(usize, Event)>,
    cell: Cell,
    processes: Vec<Process>,
    links: Vec<Link>,
    judge: Judge,
    story: Story,
}

impl World {
    pub(crate) fn new(options: Options, story: Story) -> World {
        let mut dice = Dice::new(options.seed);
        let plan = Plan::draw(&mut dice);
        story.landmark(0, || format!("{plan:?}"));
        let mut world = World {
            now: 0,
            dice,
            queue: Queue::default(),
            cell: Cell::new(plan.declines_until),
            plan,
            processes: Vec::new(),
            links: Vec::new(),
            judge: Judge::default(),
            story,
        };
        for tick in 0..TICKS {
            if world.dice.per_mille(world.plan.deploys_per_mille) {
                let time = world.plan.deploy_at(tick, &mut world.dice);
                world.queue.push(time.start, (0, Event::Deploy(time.end)));
            }
            for host in world.plan.hosts {
                world.schedule(tick, host, options.bug);
            }
        }
        world
    }

    pub(crate) fn run(mut self) -> Result<BTreeSet<Seen>, Violation> {
        while let Some((now, (id, event))) = self.queue.pop() {
            assert!(self.queue.pushed() < EVENTS_MAX, "a command never ends");
            self.now = now;
            self.cell.expire_sessions(now);
            match event {
                Event::AtCell(request) => self.serve(id, request),
                Event::Deploy(until) => self.deploy(until),
                _ if self.processes[id].exit.is_some() => {}
                Event::AtProcess(wake) => self.wake(id, wake),
                Event::Fault(fault, step) => self.strike(id, fault, step),
            }
        }
        self.cell.expire_sessions(u64::MAX);
        self.judge.check(&self.processes, &self.cell.runs)
    }

    /// Schedules a command for the time at which its host's clock shows the tick, or later.
    fn schedule(&mut self, tick: u64, host: Host, bug: Option<Bug>) {
        let (dice, plan) = (&mut self.dice, &self.plan);
        let at = tick * plan.every + host.clock_behind + dice.below(plan.lateness);
        let usual = dice.pick(&[0, (plan.every / 10).min(MINUTE)]);
        let bad = [
            (usual, RunResult::Failed(1)),
            (3 * MINUTE, RunResult::TimedOut),
        ];
        let (job_length, job_result) = match dice.per_mille(plan.failures_per_mille) {
            true => dice.pick(&bad),
            false => (usual, RunResult::Succeeded),
        };
        let (seed, every) = (dice.any(), Millis(plan.every));
        let launch = Launch {
            seed,
            every,
            tick,
            at,
            host,
            attempts: if host.has_calendar { plan.attempts } else { 1 },
            is_long: plan.long_tick == Some(tick),
            job_length,
            job_result,
            bug,
        };
        let id = self.processes.len();
        self.processes.push(Process::new(launch));
        self.links.push(Link {
            latency: dice.between(1, LATENCY_MAX),
            ..Link::default()
        });
        self.queue.push(at, (id, Event::AtProcess(Wake::Start)));
    }

    fn serve(&mut self, id: usize, request: Request) {
        let (now, link) = (self.now, &mut self.links[id]);
        let arrives = now >= self.cell.down_until.max(link.loses_requests_until);
        let answer = arrives.then(|| match request {
            Request::Read(action) => {
                Wake::Read(action, self.cell.job().map(Box::new), self.cell.is_held())
            }
            Request::Frame(nonce, frame) => Wake::Frame(nonce, self.cell.answer(now, frame)),
        });
        let (at, wake) = match answer {
            Some(answer) if now >= link.loses_answers_until => (now + link.latency, answer),
            _ if now < link.reconnects_at => return,
            _ => {
                link.reconnects_at = now + RECONNECT_DELAY;
                (link.reconnects_at, Wake::Reconnected)
            }
        };
        self.queue.push(at, (id, Event::AtProcess(wake)));
    }

    fn wake(&mut self, id: usize, wake: Wake) {
        let (now, process, link) = (self.now, &mut self.processes[id], &mut self.links[id]);
        let mut push = |at, event| self.queue.push(at, (id, event));
        if now < link.frozen_until {
            return push(link.frozen_until, Event::AtProcess(wake));
        }
        let known_steps = process.steps.len();
        process.wake(now, wake);
        for &step in &process.steps[known_steps..] {
            let line = || format!("command {id} of tick {}: {step:?}", process.launch.tick);
            self.story.landmark(now * 1_000, line);
            if step == Step::RunJob && process.has_long_run() {
                push(now + LONG_RUN, Event::Fault(Fault::Crash, step));
            }
            if self.dice.per_mille(self.plan.faults_per_mille) {
                // The fault strikes before or after the step's request has reached the cell.
                let at = now + self.dice.pick(&[0, link.latency + 1]);
                push(at, Event::Fault(self.dice.pick(&Fault::ALL), step));
            }
        }
        for request in process.outbox.drain(..) {
            push(now + link.latency, Event::AtCell(request));
        }
        if let Some(at) = process.next_timeout()
            && link.timer.is_none_or(|set| set <= now || at < set)
        {
            link.timer = Some(at);
            push(at.max(now), Event::AtProcess(Wake::Timer));
        }
    }

    fn deploy(&mut self, until: u64) {
        if self.now >= self.cell.down_until {
            self.story
                .landmark(self.now * 1_000, || format!("a deploy until {until} ms"));
            self.cell.hold_plainly(Nonce(self.dice.any().into()), until);
            self.judge.note_deploy(self.now..until);
        }
    }

    fn strike(&mut self, id: usize, fault: Fault, step: Step) {
        let (now, link) = (self.now, &mut self.links[id]);
        let until = now + self.plan.length_of(fault, &mut self.dice);
        match fault {
            Fault::Crash => {
                self.processes[id].exit = Some((now, Exit::Crashed));
                link.loses_requests_until = u64::MAX;
            }
            Fault::Freeze => link.frozen_until = until,
            Fault::LostAnswers => link.loses_answers_until = until,
            Fault::LostRequests => link.loses_requests_until = until,
            Fault::Outage => self.cell.fail_until(until),
            Fault::PlainHolder if now < self.cell.down_until => return,
            Fault::PlainHolder => self.cell.hold_plainly(Nonce(self.dice.any().into()), until),
        }
        let line = || {
            format!(
                "command {id}: {fault:?} at {step:?}, for {} ms",
                until - now
            )
        };
        self.story.landmark(now * 1_000, line);
        self.judge.note_fault(fault, step, now..until);
    }
}
