//! The grants of one lock, in order of tokens.
//!
//! A program that leaks read locks can give one lock a million grants, so no lookup scans them.
//! Most locks have one grant, and take no memory for indexes.

use std::collections::BTreeSet;

use lockd_protocol::{Mode, SessionId, Token};

use super::lock::Hold;
use super::ranked_map::RankedMap;
use super::steps;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum Holds {
    #[default]
    None,
    One(Box<Hold>),
    Many(Box<Indexed>),
}

/// At least two grants.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Indexed {
    holds: RankedMap<Token, Hold>,
    owners: BTreeSet<(SessionId, Box<str>, Token)>,
    /// One bit for each taken permit of a semaphore. The last word is not zero.
    permits: Vec<u64>,
}

impl Holds {
    pub(super) fn len(&self) -> usize {
        match self {
            Holds::None => 0,
            Holds::One(_) => 1,
            Holds::Many(many) => many.holds.len(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Holds::None)
    }

    pub(super) fn first(&self) -> Option<&Hold> {
        self.nth(0)
    }

    pub(super) fn last(&self) -> Option<&Hold> {
        self.nth(self.len().checked_sub(1)?)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Hold> {
        self.skip(0)
    }

    pub(super) fn skip(&self, count: usize) -> impl Iterator<Item = &Hold> {
        (count..self.len()).filter_map(|rank| self.nth(rank))
    }

    pub(super) fn get(&self, token: Token) -> Option<&Hold> {
        match self {
            Holds::One(hold) if hold.token == token => Some(hold),
            Holds::Many(many) => many.holds.get(token),
            _ => None,
        }
    }

    /// The caller must not change the grant's token, session, owner or permit, which are indexed.
    pub(super) fn get_mut(&mut self, token: Token) -> Option<&mut Hold> {
        match self {
            Holds::One(hold) if hold.token == token => Some(hold),
            Holds::Many(many) => many.holds.get_mut(token),
            _ => None,
        }
    }

    /// Returns the number of grants whose tokens are at most `token`.
    pub(super) fn count_through(&self, token: Token) -> usize {
        match self {
            Holds::None => 0,
            Holds::One(hold) => usize::from(hold.token <= token),
            Holds::Many(many) => many.holds.count_through(token),
        }
    }

    /// Returns the tokens of an owner's grants, in order.
    pub(super) fn of_owner(&self, session: SessionId, owner: &str) -> impl Iterator<Item = Token> {
        let key = |token| (session, Box::<str>::from(owner), Token(token));
        let (one, many) = match self {
            Holds::One(it) if (it.session, it.owner()) == (session, Some(owner)) => {
                (Some(it.token), None)
            }
            Holds::Many(many) => (None, Some(many.owners.range(key(0)..=key(u64::MAX)))),
            _ => (None, None),
        };
        many.into_iter()
            .flatten()
            .map(|(_, _, token)| *token)
            .chain(one)
    }

    /// Returns the number of the semaphore's lowest free permit.
    pub(super) fn free_slot(&self) -> u32 {
        let Holds::Many(many) = self else {
            return u32::from(self.is_slot_taken(0));
        };
        // The largest semaphore has 157 words.
        let full = many
            .permits
            .iter()
            .take_while(|word| **word == u64::MAX)
            .count();
        full as u32 * u64::BITS
            + many
                .permits
                .get(full)
                .map_or(0, |word| word.trailing_ones())
    }

    pub(super) fn is_slot_taken(&self, slot: u32) -> bool {
        let (word, bit) = bit_of(slot);
        match self {
            Holds::None => false,
            Holds::One(hold) => matches!(hold.mode, Mode::Permit { .. }) && hold.slot == slot,
            Holds::Many(many) => many.permits.get(word).is_some_and(|word| word & bit != 0),
        }
    }

    /// Adds a grant, whose token must be the newest.
    pub(super) fn push(&mut self, hold: Hold) {
        *self = match std::mem::take(self) {
            Holds::None => Holds::One(Box::new(hold)),
            Holds::One(first) => {
                let mut many = Box::<Indexed>::default();
                many.push(*first);
                many.push(hold);
                Holds::Many(many)
            }
            Holds::Many(mut many) => {
                many.push(hold);
                Holds::Many(many)
            }
        };
    }

    pub(super) fn remove(&mut self, token: Token) -> Option<Hold> {
        steps::count(1);
        let (rest, removed) = match std::mem::take(self) {
            Holds::One(hold) if hold.token == token => (Holds::None, Some(*hold)),
            Holds::Many(mut many) => {
                let removed = many.remove(token);
                match many.take_only() {
                    Some(only) => (Holds::One(Box::new(only)), removed),
                    None => (Holds::Many(many), removed),
                }
            }
            other => (other, None),
        };
        *self = rest;
        removed
    }

    fn nth(&self, rank: usize) -> Option<&Hold> {
        match self {
            Holds::One(hold) if rank == 0 => {
                steps::count(1);
                Some(hold)
            }
            Holds::Many(many) => many.holds.nth(rank).map(|(_, hold)| hold),
            _ => None,
        }
    }
}

impl Indexed {
    fn push(&mut self, hold: Hold) {
        if let Some(owner) = hold.owner() {
            self.owners.insert((hold.session, owner.into(), hold.token));
        }
        if matches!(hold.mode, Mode::Permit { .. }) {
            let (word, bit) = bit_of(hold.slot);
            self.permits.resize(self.permits.len().max(word + 1), 0);
            self.permits[word] |= bit;
        }
        self.holds.push(hold.token, hold);
    }

    fn remove(&mut self, token: Token) -> Option<Hold> {
        let hold = self.holds.remove(token)?;
        if let Some(owner) = hold.owner() {
            self.owners.remove(&(hold.session, owner.into(), token));
        }
        let (word, bit) = bit_of(hold.slot);
        if let Some(word) = self.permits.get_mut(word) {
            *word &= !bit;
            while self.permits.pop_if(|word| *word == 0).is_some() {}
        }
        Some(hold)
    }

    fn take_only(&mut self) -> Option<Hold> {
        if self.holds.len() > 1 {
            return None;
        }
        let (token, _) = self.holds.nth(0)?;
        self.holds.remove(token)
    }
}

/// Returns the word and the mask of a permit's bit.
fn bit_of(slot: u32) -> (usize, u64) {
    ((slot / u64::BITS) as usize, 1 << (slot % u64::BITS))
}
