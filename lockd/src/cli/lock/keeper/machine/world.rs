//! A simulated process tree around the keeper's machine, under a virtual clock. Processes die only
//! of SIGKILL, or when a test says so.

use super::*;

pub(super) const KEEPER: i32 = 2;
pub(super) const COMMAND: i32 = 3;

/// The id of the session and of the process group of `lockd lock`.
pub(super) const LOCKD: i32 = 1;

pub(super) struct World {
    pub(super) now: Duration,
    pub(super) machine: Machine,
    pub(super) processes: Vec<Process>,
    pub(super) reports: Vec<Report>,
    /// The signals that the keeper has sent.
    pub(super) sent: Vec<(Process, Signal)>,
    last_id: i32,
}

impl World {
    pub(super) fn new(has_terminal: bool) -> World {
        let shared_group = has_terminal.then_some(LOCKD);
        let command = Process {
            pid: pid(COMMAND),
            name: "job".to_owned(),
            group: shared_group.unwrap_or(COMMAND),
            session: LOCKD,
            parent: KEEPER,
            state: 'S',
            threads: 1,
            terminal: 0,
            start_ticks: 0,
            ignored: 0,
        };
        World {
            now: Duration::from_secs(1),
            machine: Machine::new(Placement {
                keeper: pid(KEEPER),
                command: command.pid,
                shared_group,
                session: LOCKD,
            }),
            processes: vec![command],
            reports: Vec::new(),
            sent: Vec::new(),
            last_id: COMMAND,
        }
    }

    pub(super) fn process(&mut self, id: i32) -> &mut Process {
        let found = self.processes.iter_mut().find(|it| it.pid == pid(id));
        found.expect("it runs")
    }

    pub(super) fn fork(&mut self, parent: i32) -> i32 {
        self.last_id += 1;
        let mut child = self.process(parent).clone();
        (child.pid, child.parent) = (pid(self.last_id), parent);
        child.start_ticks = u64::try_from(self.now.as_millis() / 10).expect("it fits");
        self.processes.push(child);
        self.last_id
    }

    pub(super) fn setsid(&mut self, id: i32) {
        let process = self.process(id);
        (process.session, process.group) = (id, id);
    }

    pub(super) fn start_daemon(&mut self, parent: i32) -> i32 {
        let id = self.fork(parent);
        self.setsid(id);
        id
    }

    pub(super) fn exit(&mut self, id: i32, how: HowEnded) {
        self.processes.retain(|it| it.pid != pid(id));
        for orphan in self.processes.iter_mut().filter(|it| it.parent == id) {
            orphan.parent = KEEPER;
        }
        if id == COMMAND {
            self.handle(Event::CommandEnded(how));
        }
    }

    pub(super) fn signal(&mut self, signal: Signal, typed: bool) {
        let (number, at) = (signal.as_raw(), self.now);
        self.order(Order::Signal { number, typed, at });
    }

    pub(super) fn order(&mut self, order: Order) {
        self.handle(Event::Order(order));
    }

    /// Lets time pass, and polls as often as the machine asks. Returns early once the job is over.
    pub(super) fn wait(&mut self, span: Duration) {
        let until = self.now + span;
        loop {
            let living = self.processes.len();
            self.handle(match self.processes.is_empty() {
                true => Event::NoChildren,
                false => Event::Poll,
            });
            // SIGCHLD wakes the keeper after a kill.
            if self.processes.len() < living {
                continue;
            }
            if self.now == until || self.is_over() {
                return;
            }
            self.now = until.min(self.now + self.machine.pause(self.now));
        }
    }

    pub(super) fn is_over(&self) -> bool {
        match self.machine.is_lockd_alive() {
            true => self.reports.contains(&Report::JobOver),
            false => self.machine.may_expire_session(),
        }
    }

    pub(super) fn handle(&mut self, event: Event) {
        let is_listed = self.machine.needs_listing(self.now, &event)
            || matches!(event, Event::GroupSignalled { .. });
        let listing = if is_listed { &self.processes[..] } else { &[] };
        for action in self.machine.handle(self.now, event, listing) {
            match action {
                Action::Report(report) => self.reports.push(report),
                Action::Signal(process, signal) => self.sent.push((process, signal)),
                Action::SignalGroup(group, received) => {
                    let members = self.processes.iter().filter(|it| pid(it.group) == group);
                    self.sent
                        .extend(members.map(|it| (it.clone(), received.signal)));
                    let is_sent = true;
                    self.handle(Event::GroupSignalled { received, is_sent });
                }
                Action::Kill(victims) => {
                    for victim in victims {
                        self.exit(victim.pid.as_raw_pid(), HowEnded::Killed(9));
                        self.sent.push((victim, Signal::KILL));
                    }
                }
                Action::WarnOutOfReach { .. } => panic!("every process can be killed"),
            }
        }
    }
}

fn pid(id: i32) -> Pid {
    Pid::from_raw(id).expect("it is positive")
}
