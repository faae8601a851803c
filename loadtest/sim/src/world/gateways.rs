//! Events at gateways, and how gateways handle requests from applications.

use std::collections::VecDeque;

use lockd_fence::admission::Event as Came;

use super::World;
use crate::database::Call;
use crate::event::{Answer, Event, FromApp, SessionKey};
use crate::gateway::Session;
use crate::invariants::Verdict;

impl World {
    pub(super) fn start_gateway(&mut self, gateway: usize) -> Verdict {
        let it = &mut self.gateways[gateway];
        if std::mem::replace(&mut it.up, true) {
            return Ok(());
        }
        it.life += 1;
        it.link += 1;
        self.story
            .landmark(self.now, || format!("gateway {gateway} starts"));
        let client = self.gateways[gateway].client;
        self.start_client(client)
    }

    /// Crashes a gateway. Statements already sent still arrive, and then its backends end.
    pub(super) fn crash_gateway(&mut self, gateway: usize, until: u64) {
        if !std::mem::replace(&mut self.gateways[gateway].up, false) {
            return;
        }
        self.story
            .landmark(self.now, || format!("gateway {gateway} crashes"));
        let it = &mut self.gateways[gateway];
        it.paused_until = 0;
        it.held.clear();
        it.calls.clear();
        it.current = None;
        it.marks.clear();
        let client = it.client;
        for (key, session) in std::mem::take(&mut it.sessions) {
            let at = session.last_down.max(self.now) + self.dice.between(1, 50_000);
            self.schedule(at, Event::HungUp { pid: session.pid });
            self.tell(session.user, key, Answer::Broken);
        }
        self.crash_client(client, None);
        self.schedule(until, Event::GatewayStarts { gateway });
    }

    pub(super) fn pause_gateway(&mut self, gateway: usize, until: u64) {
        let it = &mut self.gateways[gateway];
        if it.up && it.paused_until < until {
            it.paused_until = until;
            let client = it.client;
            self.schedule(until, Event::GatewayWakes { gateway });
            self.pause_client(client, until, false);
        }
    }

    pub(super) fn wake_gateway(&mut self, gateway: usize) -> Verdict {
        if self.gateways[gateway].paused_until > self.now || !self.gateways[gateway].up {
            return Ok(());
        }
        for event in std::mem::take(&mut self.gateways[gateway].held) {
            self.at_gateway(event)?;
        }
        Ok(())
    }

    pub(super) fn at_gateway(&mut self, event: Event) -> Verdict {
        let (gateway, life) = match &event {
            Event::AtGateway { gateway, life, .. }
            | Event::AdminAnswer { gateway, life, .. }
            | Event::AdminBreaks { gateway, life }
            | Event::CellTimeout { gateway, life, .. } => (*gateway, *life),
            Event::BackendGone { gateway, .. } | Event::StatementDone { gateway, .. } => {
                (*gateway, self.gateways[*gateway].life)
            }
            _ => return Ok(()),
        };
        let it = &mut self.gateways[gateway];
        if it.up && it.life == life && it.paused_until > self.now {
            it.held.push_back(event);
            return Ok(());
        }
        let alive = it.up && it.life == life;
        match event {
            Event::AtGateway {
                session,
                message: FromApp::Open { client, life, task },
                ..
            } => {
                self.open_session(gateway, alive, session, (client, life, task));
                Ok(())
            }
            _ if !alive => Ok(()),
            Event::AtGateway {
                session, message, ..
            } => {
                if let Some(it) = self.gateways[gateway].sessions.get_mut(&session) {
                    it.inbox.push_back(message);
                }
                self.serve(gateway, session)
            }
            Event::StatementDone {
                session, answer, ..
            } => {
                if let Some(it) = self.gateways[gateway].sessions.get_mut(&session) {
                    it.busy = false;
                    self.say(gateway, session, answer);
                }
                self.serve(gateway, session)
            }
            Event::BackendGone { session, .. } => {
                if let Some(gone) = self.gateways[gateway].sessions.remove(&session) {
                    self.tell(gone.user, session, Answer::Broken);
                }
                Ok(())
            }
            Event::AdminAnswer {
                link,
                number,
                answer,
                ..
            } => self.admin_answered(gateway, link, number, answer),
            Event::AdminBreaks { .. } => self.break_admin_link(gateway),
            Event::CellTimeout { session, round, .. } => {
                let late = Came::Failed("the cell does not answer".to_owned());
                self.came_from_cell(gateway, session, round, late)
            }
            _ => Ok(()),
        }
    }

    fn open_session(
        &mut self,
        gateway: usize,
        alive: bool,
        key: SessionKey,
        user: (usize, u64, usize),
    ) {
        let mut session = Session {
            user,
            pid: 0,
            inbox: VecDeque::new(),
            admitting: None,
            refusing: None,
            busy: false,
            registration: 0,
            round: 0,
            last_down: 0,
        };
        if !alive || !self.database_up {
            return self.tell(session.user, key, Answer::Broken);
        }
        session.pid = self.database.connect();
        self.gateways[gateway].sessions.insert(key, session);
    }

    pub(super) fn tell(
        &mut self,
        (client, life, task): (usize, u64, usize),
        session: SessionKey,
        answer: Answer,
    ) {
        let delay = 100 + self.dice.around(self.plan.delay / 2);
        let told = Event::FromDatabase {
            client,
            life,
            task,
            session,
            answer,
        };
        self.after(delay, told);
    }

    pub(super) fn say(&mut self, gateway: usize, key: SessionKey, answer: Answer) {
        let Some(session) = self.gateways[gateway].sessions.get(&key) else {
            return;
        };
        let user = session.user;
        self.story.step(self.now, || {
            format!("gateway {gateway} tells {key}: {answer:?}")
        });
        self.tell(user, key, answer);
    }

    /// Processes a session's messages in order. Messages after a ticket wait for its admission, and
    /// a ticket is accepted only while the session is idle.
    pub(super) fn serve(&mut self, gateway: usize, key: SessionKey) -> Verdict {
        loop {
            let Some(session) = self.gateways[gateway].sessions.get_mut(&key) else {
                return Ok(());
            };
            if session.busy || session.admitting.is_some() || session.refusing.is_some() {
                return Ok(());
            }
            let Some(message) = session.inbox.pop_front() else {
                return Ok(());
            };
            match message {
                FromApp::Show { set, tickets } => self.show_to(gateway, key, set, tickets)?,
                FromApp::Close => {
                    let (pid, registration) = (session.pid, session.registration);
                    self.gateways[gateway].sessions.remove(&key);
                    let delay = self.dice.around(self.plan.delay);
                    self.after(delay, Event::HungUp { pid });
                    if registration > 0 {
                        self.call(gateway, key, Call::Forget { pid, registration });
                    }
                }
                FromApp::Open { .. } => {}
                message @ (FromApp::Write { .. } | FromApp::Commit) => {
                    session.busy = true;
                    let pid = session.pid;
                    let delay = 50 + self.dice.around(self.plan.delay / 2);
                    let at = session.last_down.max(self.now + delay);
                    session.last_down = at;
                    self.schedule(
                        at,
                        Event::Statement {
                            pid,
                            gateway,
                            session: key,
                            message,
                        },
                    );
                }
            }
        }
    }
}
