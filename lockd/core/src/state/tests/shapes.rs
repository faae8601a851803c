//! The shapes into which a program's bug can grow the state, and the things that then happen to it.

use lockd_protocol::client::Labels;
use lockd_protocol::client::runs::{JobChange, Schedule, Timestamp};
use lockd_protocol::limits::{PERMITS_MAX, REENTRIES_MAX};

use super::log::{Log, SESSIONS};
use super::*;

/// A name, and a function that builds the shape with a given number of items.
pub(super) struct Shape(pub(super) &'static str, pub(super) fn(&mut Log, u64));

/// A name, and a function that reads, changes or ends every item of a shape.
pub(super) struct Phase(pub(super) &'static str, pub(super) fn(&mut Log));

pub(super) const SHAPES: [Shape; 19] = [
    Shape("locks", locks),
    Shape("readers", readers),
    Shape("sessions", sessions),
    Shape("jobs", jobs),
    Shape("interleaved readers", |log, size| {
        each(log, size, |_| read("hot"))
    }),
    Shape("readers with owners", |log, size| {
        each(log, size, |n| by(n, read("hot")))
    }),
    Shape("reentries", |log, size| {
        for _ in 0..size {
            log.acquire(1, owned("main", REENTRIES_MAX, write("hot")));
        }
    }),
    Shape("permits", |log, size| {
        each(log, size, |_| permit("hot", PERMITS_MAX, WAIT))
    }),
    Shape("queue", |log, size| {
        each(log, size, |n| by(n, write("hot")))
    }),
    Shape("semaphore's queue", |log, size| {
        each(log, size, |n| by(n, permit("hot", size as u32 / 2, WAIT)));
    }),
    Shape("permits behind writers", |log, size| {
        each(log, size / 2, |_| write("hot"));
        each(log, size / 2, |_| permit("hot", 2, WAIT));
    }),
    Shape("writers behind readers", |log, size| {
        each(log, size / 2, |n| by(n, read("hot")));
        each(log, size / 2, |n| by(size + n, write("hot")));
    }),
    Shape("sets", |log, size| each(log, size, |n| by(n, pair(n)))),
    Shape("sets with outer locks", |log, size| {
        nested_sets(log, size, by)
    }),
    Shape("any of two", |log, size| {
        each(log, size, |n| by(n, any_of(&["hot", "other"], WAIT)))
    }),
    Shape("sets that share a lock", |log, size| {
        each(log, size, |_| together([read("config"), write("hot")]));
    }),
    Shape("sets granted at once", |log, size| {
        log.acquire(1, write("hot"));
        each(log, size, |n| together([read("hot"), write(&own(n))]));
    }),
    Shape("chain", |log, size| {
        each(log, size / 2, |n| by(n, write(&own(n))));
        each(log, size / 2, |n| by(n, write(&own(n.wrapping_sub(1)))));
    }),
    Shape("owner of many locks", |log, size| {
        log.acquire(2, write("hot"));
        for n in 0..size / 2 {
            log.acquire(1, by(0, write(&own(n))));
            log.acquire(1, by(0, write("hot")));
            let (session, acquire) = log.requested.pop().expect("the wait");
            log.end(session, acquire);
        }
    }),
];

pub(super) const PHASES: [Phase; 9] = [
    Phase("queries", queries),
    Phase("snapshot", Log::restart),
    Phase("restore", |log| {
        let restored = std::mem::take(&mut log.state).restored(0, Some(Millis(1000)));
        log.state = restored.expect("numbers are left");
    }),
    Phase("changes", changes),
    Phase("oldest first", |log| {
        for (session, acquire) in log.requested.clone() {
            log.end(session, acquire);
        }
    }),
    Phase("newest first", |log| {
        for (session, acquire) in log.requested.clone().into_iter().rev() {
            log.end(session, acquire);
        }
    }),
    Phase("expiry", expiry),
    Phase("break each", break_each),
    Phase("break and close", |log| {
        let (lock, reason, at_once) = (name("hot"), "stuck".to_owned(), true);
        log.request(
            1,
            Operation::Break {
                lock,
                reason,
                at_once,
            },
        );
        for session in 1..=log.state.last_session.0 {
            log.request(session, Operation::Close);
        }
    }),
];

const WAIT: Wait = Wait::For(Millis(60_000));

pub(super) fn locks(log: &mut Log, size: u64) {
    for n in 0..size {
        log.acquire(1, read(&own(n)));
    }
}

pub(super) fn readers(log: &mut Log, size: u64) {
    for _ in 0..size {
        log.acquire(1, read("hot"));
    }
}

fn sessions(log: &mut Log, size: u64) {
    for n in (SESSIONS + 1..).take(size as usize) {
        log.apply(open(n.into()));
        log.acquire(
            n,
            Acquire {
                delay: Millis(n % 2),
                ..read(&own(n / 2))
            },
        );
    }
}

fn jobs(log: &mut Log, size: u64) {
    for n in 0..size {
        log.acquire(1, write(&own(n)));
        let change = Box::new(JobChange::Start {
            token: log.state.last_token(),
            schedule: Schedule::regular(Millis(60_000)),
            tick: Timestamp(0),
            host: "host".to_owned(),
            at: Timestamp(0),
            has_login: false,
        });
        log.request(
            1,
            Operation::Job {
                lock: name(&own(n)),
                change,
            },
        );
    }
}

/// Queues sets whose requests hold an outer lock, for some of which another client waits. The hot
/// lock's holder waits too, and there is an unrelated deadlock.
pub(super) fn nested_sets(log: &mut Log, size: u64, by: fn(u64, Acquire) -> Acquire) {
    undetected_cycle(log, "left", "right");
    log.acquire(1, write("inner"));
    log.acquire(2, by(size, write("hot")));
    log.acquire(2, by(size, write("inner")));
    for n in 0..size {
        let (session, outer) = (1 + n % SESSIONS, format!("outer/{n}"));
        log.acquire(session, by(n, write(&outer)));
        if n % 4 == 0 {
            log.acquire(1, write(&outer));
        }
        log.acquire(session, by(n, pair(n)));
    }
}

/// Builds a deadlock that no search sees, because an owner has two waits until one is cancelled.
pub(super) fn undetected_cycle(log: &mut Log, left: &str, right: &str) {
    log.acquire(1, owned("left", 1, write(left)));
    log.acquire(2, owned("right", 1, write(right)));
    log.acquire(1, owned("left", 1, write(right)));
    log.acquire(1, owned("left", 1, write(right)));
    let (session, second) = log.requested.pop().expect("the second wait");
    log.acquire(2, owned("right", 1, write(left)));
    log.end(session, second);
}

pub(super) fn queries(log: &mut Log) {
    log.record_effects(&log.state.pending_timers());
    for (n, (session, acquire)) in (0..).zip(log.requested.clone()).step_by(5) {
        let (lock, token) = log
            .held(session, acquire)
            .unwrap_or((name("hot"), Token(0)));
        let state = &log.state;
        let answers = (
            state.describe_lock(&lock, (n, n), 1, &Unobserved),
            state.holder_index(&lock, token),
            state.list_locks("", Some(&lock), 1, &Unobserved),
            state.list_sessions(Some(SessionId(session)), &Labels::new(), 1, &Unobserved),
            state.list_jobs(lock.as_str(), None),
        );
        log.record(&answers);
        // A request with an acquisition's sequence number gets its present answer.
        log.apply(request(
            session,
            acquire.0,
            0,
            Operation::Cancel { acquire },
        ));
    }
    let mut cursor = None;
    loop {
        let page = log
            .state
            .holders_page(&Scope::Prefix(String::new()), cursor.as_ref());
        log.record(&page.holders);
        cursor = page.next;
        if cursor.is_none() {
            return;
        }
    }
}

fn changes(log: &mut Log) {
    for (session, acquire) in log.requested.clone().into_iter().step_by(3) {
        change(log, session, acquire);
    }
}

/// Sets the metadata of a grant and downgrades it, or times a wait out.
pub(super) fn change(log: &mut Log, session: u64, acquire: Sequence) {
    if let Some((_, token)) = log.held(session, acquire) {
        let value = Value::new(b"value").expect("short");
        log.request(
            session,
            Operation::SetMetadata {
                acquire,
                token,
                expect: None,
                value,
            },
        );
        log.request(
            session,
            Operation::Downgrade {
                acquire,
                token,
                ticket: true,
            },
        );
    }
    let (session, leadership) = (SessionId(session), leadership(1));
    log.apply(Command::TimeOut {
        session,
        acquire,
        leadership,
    });
    log.apply(Command::Silent {
        session,
        spent: Millis(1),
        leadership,
    });
    log.apply(Command::Heard {
        session,
        leadership,
    });
}

pub(super) fn expiry(log: &mut Log) {
    for session in 1..=log.state.last_session.0 {
        log.expire(SessionId(session));
    }
    log.reopen_all();
}

fn break_each(log: &mut Log) {
    for (session, acquire) in log.requested.clone().into_iter().step_by(5) {
        if let Some((lock, token)) = begin_break(log, session, acquire) {
            log.apply(Command::FinishBreak {
                lock,
                token,
                leadership: leadership(1),
            });
            log.end(session, acquire);
        }
    }
}

/// Begins to break an acquisition's grant, and reads the notices that each renewal carries.
pub(super) fn begin_break(
    log: &mut Log,
    session: u64,
    acquire: Sequence,
) -> Option<(LockName, Token)> {
    let (lock, token) = log.held(session, acquire)?;
    let reason = "stuck".to_owned();
    log.request(
        session,
        Operation::BreakGrant {
            lock: lock.clone(),
            token,
            reason,
            at_once: false,
        },
    );
    log.record_effects(&log.state.breaks_of(SessionId(session)));
    Some((lock, token))
}

/// Requests `count` acquisitions, from all sessions in turn.
pub(super) fn each(log: &mut Log, count: u64, acquire: impl Fn(u64) -> Acquire) {
    for n in 0..count {
        log.acquire(1 + n % SESSIONS, acquire(n));
    }
}

pub(super) fn by(owner: u64, acquire: Acquire) -> Acquire {
    owned(&owner.to_string(), 2, acquire)
}

pub(super) fn read(lock: &str) -> Acquire {
    shared(lock, WAIT)
}

pub(super) fn write(lock: &str) -> Acquire {
    exclusive(lock, WAIT)
}

pub(super) fn pair(n: u64) -> Acquire {
    all_of(&["hot", &own(n)], WAIT)
}

pub(super) fn together(parts: [Acquire; 2]) -> Acquire {
    let wants = parts.map(|part| part.wants.each()[0].clone());
    Acquire {
        wants: Wants::All(wants.into()),
        ..write("hot")
    }
}

fn own(n: u64) -> String {
    format!("own/{n:06}")
}
