//! The sequential model of a lock.

use std::collections::BTreeMap;

/// A lock owner within a session. An acquisition that names no owner is an owner by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner {
    pub session: u64,
    pub who: u64,
}

/// A request to a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Acquires the lock, or one of its permits.
    Acquire {
        owner: Owner,
        /// Whether other shared holders are allowed.
        shared: bool,
    },
    /// Releases one acquisition.
    Release { owner: Owner },
    /// Turns an exclusive hold into a shared one.
    Downgrade { owner: Owner },
    /// Ends a session and all its holds.
    End { session: u64 },
}

/// The result of an [`Op`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ret {
    /// The lock was granted with this token; `None` if no client saw the token.
    Granted(Option<u64>),
    Done,
    /// An acquire was not granted, or a release found that the lock was not held.
    Not,
}

/// The kind of a lock. Three parameters give the five models of Hazelcast's tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockModel {
    /// How many times one owner may hold the lock at once.
    pub entries: u32,
    /// Each grant has a higher token than all earlier ones; a reentrant acquire keeps its token.
    pub fenced: bool,
    /// Maximum number of concurrent holders.
    pub permits: u32,
}

impl LockModel {
    /// The model of a plain mutex: it has one owner at a time, and only that owner can release it.
    pub const MUTEX: LockModel = LockModel {
        entries: 1,
        fenced: false,
        permits: 1,
    };
    /// A mutex that its owner may acquire twice.
    pub const REENTRANT_MUTEX: LockModel = LockModel {
        entries: 2,
        ..LockModel::MUTEX
    };
    /// A mutex whose grants have rising tokens.
    pub const FENCED_MUTEX: LockModel = LockModel {
        fenced: true,
        ..LockModel::MUTEX
    };
    /// A fenced mutex that its owner may acquire twice, under the same token.
    pub const REENTRANT_FENCED_MUTEX: LockModel = LockModel {
        entries: 2,
        fenced: true,
        permits: 1,
    };

    /// Returns the model of a semaphore with `permits` permits.
    #[must_use]
    pub fn semaphore(permits: u32) -> LockModel {
        LockModel {
            permits,
            ..LockModel::MUTEX
        }
    }
}

/// The lock's current holders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LockState {
    holders: BTreeMap<Owner, Holder>,
    /// The highest fencing token that any client has seen for this lock so far.
    highest: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Holder {
    times: u32,
    shared: bool,
    fence: Option<u64>,
}

impl LockState {
    /// Describes the holders, using `name` for each owner.
    #[must_use]
    pub fn describe(&self, name: &dyn Fn(Owner) -> String) -> String {
        if self.holders.is_empty() {
            return format!("free (highest token so far: {})", self.highest);
        }
        let holders = self.holders.iter().map(|(owner, holder)| {
            let token = match holder.fence {
                Some(fence) => format!(" under token {fence}"),
                None => String::new(),
            };
            let shared = if holder.shared { ", as shared" } else { "" };
            let times = match holder.times {
                1 => String::new(),
                times => format!(", {times} times"),
            };
            format!("held by {}{token}{shared}{times}", name(*owner))
        });
        holders.collect::<Vec<_>>().join(" and ")
    }
}

impl LockModel {
    /// Returns the state after `op` returned `ret`, or `None` if that result is impossible.
    #[must_use]
    pub fn step(&self, state: &LockState, op: Op, ret: Ret) -> Option<LockState> {
        match (op, ret) {
            (Op::Acquire { owner, shared }, Ret::Granted(fence)) => {
                self.grant(state, owner, shared, fence)
            }
            // A failed acquire is always valid, because another client may be waiting or the wait
            // may have timed out.
            (Op::Acquire { .. }, Ret::Not) => Some(state.clone()),
            (Op::Release { owner }, Ret::Done) => {
                let mut state = state.clone();
                let holder = state.holders.get_mut(&owner)?;
                holder.times -= 1;
                if holder.times == 0 {
                    state.holders.remove(&owner);
                }
                Some(state)
            }
            (Op::Downgrade { owner }, Ret::Done) => {
                let mut state = state.clone();
                state.holders.get_mut(&owner)?.shared = true;
                Some(state)
            }
            (Op::Release { owner } | Op::Downgrade { owner }, Ret::Not) => {
                (!state.holders.contains_key(&owner)).then(|| state.clone())
            }
            (Op::End { session }, Ret::Done) => {
                let mut state = state.clone();
                state.holders.retain(|owner, _| owner.session != session);
                Some(state)
            }
            _ => None,
        }
    }

    fn grant(
        &self,
        state: &LockState,
        owner: Owner,
        shared: bool,
        fence: Option<u64>,
    ) -> Option<LockState> {
        let mut state = state.clone();
        if let Some(holder) = state.holders.get_mut(&owner) {
            let same = match (holder.fence, fence) {
                (Some(held), Some(fence)) => held == fence || !self.fenced,
                _ => true,
            };
            if holder.times >= self.entries || !same {
                return None;
            }
            holder.times += 1;
            holder.fence = holder.fence.or(fence);
            return Some(state);
        }
        let beside = state.holders.values().all(|holder| holder.shared && shared);
        let room = state.holders.len() < self.permits as usize;
        let later = fence.is_none_or(|fence| fence > state.highest);
        if !(beside || room) || (self.fenced && !later) {
            return None;
        }
        state.highest = state.highest.max(fence.unwrap_or(0));
        let holder = Holder {
            times: 1,
            shared,
            fence,
        };
        state.holders.insert(owner, holder);
        Some(state)
    }
}

impl Op {
    /// The result to assume if the operation took effect but no client saw the answer.
    #[must_use]
    pub fn unseen(self) -> Ret {
        match self {
            Op::Acquire { .. } => Ret::Granted(None),
            _ => Ret::Done,
        }
    }

    /// Describes the request, using `name` for its owner.
    #[must_use]
    pub fn describe(self, name: &dyn Fn(Owner) -> String) -> String {
        match self {
            Op::Acquire { owner, shared } => {
                let shared = if shared { " it as shared" } else { "" };
                format!("{} acquires{shared}", name(owner))
            }
            Op::Release { owner } => format!("{} releases", name(owner)),
            Op::Downgrade { owner } => format!("{} downgrades", name(owner)),
            Op::End { session } => {
                format!("the session of {} ends", name(Owner { session, who: 0 }))
            }
        }
    }
}

impl Ret {
    /// Describes the operation's result in words.
    #[must_use]
    pub fn describe(self) -> String {
        match self {
            Ret::Granted(Some(fence)) => format!("granted under token {fence}"),
            Ret::Granted(None) => "granted".to_owned(),
            Ret::Done => "done".to_owned(),
            Ret::Not => "not granted, or not held".to_owned(),
        }
    }
}
