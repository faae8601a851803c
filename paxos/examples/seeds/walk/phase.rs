//! Chooses the steps of a walk, one phase at a time.
//!
//! A phase begins with one event, such as a campaign or a request for entries. Then a small group
//! of nodes exchanges messages, and the phase ends abruptly. So leaderships are short, fetches
//! stall halfway, and many different logs stay behind.

use paxos::message::Body;
use paxos::sim::{Dice, Violation};
use paxos::{Input, Quorums, Role, Slot};

use super::cell::{Cell, Sent, id};
use super::history::Verdict;

/// The most messages that stay in flight from one phase to the next.
const DELAYED_MAX: usize = 60;

/// The event with which a phase begins.
#[derive(Clone, Copy, Debug)]
enum Event {
    Campaign,
    /// A leader or candidate reaches some nodes again.
    Resume,
    CatchUp,
    Snapshot,
    Restart,
    Damage,
    Reconfigure,
}

const EVENTS: [Event; 7] = [
    Event::Campaign,
    Event::Resume,
    Event::CatchUp,
    Event::Snapshot,
    Event::Restart,
    Event::Damage,
    Event::Reconfigure,
];

/// The probabilities of one walk. Each walk leaves out some kinds of steps, because a rare bug
/// shows only if nothing else intervenes (Groce and others: *Swarm Testing*, ISSTA 2012).
pub(super) struct Habits {
    /// The weight of each of [`EVENTS`].
    events: [u64; EVENTS.len()],
    /// The probability that the `Reject` messages of a phase arrive.
    rejects: f64,
    /// The probability that an undelivered message stays in flight after a phase.
    delays: f64,
    /// The probability that a delivered message stays in flight, and may arrive again.
    repeats: f64,
    /// The probability that the disk of a phase's first node completes no work in that phase.
    stalls: f64,
    /// The probability that a leader is asked to confirm its leadership when it resumes.
    confirms: f64,
    /// The probability that a driver handles another input before it drains the outputs.
    lazy: f64,
    /// The probability that the source of a fetch restarts before its candidate resumes.
    interrupts: f64,
}

impl Habits {
    /// Draws the habits of a walk. `rare` lists the possible weights of each rarer event.
    pub(super) fn draw(dice: &mut Dice, rare: &[u64]) -> Habits {
        let mut sometimes = || dice.pick(rare);
        Habits {
            events: [8, 8, 6, sometimes(), sometimes(), sometimes(), sometimes()],
            rejects: dice.pick(&[0.0, 0.0, 0.0, 0.5]),
            delays: dice.pick(&[0.0, 0.0, 0.5, 0.95]),
            repeats: dice.pick(&[0.03, 0.03, 0.5]),
            stalls: dice.pick(&[0.0, 0.0, 0.4]),
            confirms: dice.pick(&[0.0, 0.0, 0.8]),
            lazy: dice.pick(&[0.0, 0.0, 0.2]),
            interrupts: dice.pick(&[0.0, 0.5, 0.5]),
        }
    }
}

/// Runs one random phase.
pub(super) fn run(cell: &mut Cell, dice: &mut Dice, habits: &Habits) -> Verdict {
    Phase { cell, dice, habits }.run()?;
    cell.check_last_decision()
}

struct Phase<'a> {
    cell: &'a mut Cell,
    dice: &'a mut Dice,
    habits: &'a Habits,
}

impl Phase<'_> {
    fn run(&mut self) -> Verdict {
        let event = EVENTS[self.dice.weighted(&self.habits.events).unwrap_or(0)];
        let Some(node) = self.actor(event) else {
            return Ok(());
        };
        let group = self.group(node, event);
        self.cell.story.landmark(0, || {
            let group: Vec<_> = group.iter().map(|node| id(*node).0).collect();
            format!("{event:?} among {group:?}")
        });
        if matches!(event, Event::Resume) {
            self.interrupt_fetch(node)?;
        }
        let delayed = self.cell.in_flight.len();
        self.begin(event, &group)?;
        let messages = match event {
            Event::Campaign => self.dice.pick(&[8, 60, 60, 60]),
            Event::Resume | Event::Reconfigure => self.dice.pick(&[6, 12, 40]),
            Event::CatchUp => self.dice.pick(&[4, 8, 12]),
            Event::Snapshot | Event::Restart | Event::Damage => 3,
        };
        let messages = self.dice.between(messages / 2, messages);
        let last = self.exchange(&group, messages, delayed)?;
        if self.dice.chance(0.5) {
            self.cell.cut_off.clear();
        }
        if let Some(last) = last.filter(|_| matches!(event, Event::Campaign)) {
            // Leave both ends of the last message as they are, or its receiver, or neither.
            self.cell.cut_off = last[self.dice.pick(&[0, 0, 1, 2])..].to_vec();
        }
        let in_flight = &mut self.cell.in_flight;
        in_flight.retain(|_| self.dice.chance(self.habits.delays));
        in_flight.drain(..in_flight.len().saturating_sub(DELAYED_MAX));
        Ok(())
    }

    /// Chooses the node at which the event happens.
    fn actor(&mut self, event: Event) -> Option<usize> {
        let nodes = self.cell.nodes.iter().enumerate();
        let suits = nodes.filter(|(index, node)| match event {
            _ if node.is_retired => false,
            Event::Resume | Event::Reconfigure => node.is_active(),
            Event::Campaign => {
                node.replica.role() != Role::Learner && !self.cell.cut_off.contains(index)
            }
            _ => true,
        });
        let suitable: Vec<usize> = suits.map(|(index, _)| index).collect();
        (!suitable.is_empty()).then(|| self.dice.pick(&suitable))
    }

    /// Chooses the nodes that take part. `actor` comes first.
    fn group(&mut self, actor: usize, event: Event) -> Vec<usize> {
        let quorums = self.cell.nodes[actor].disk.membership.quorums;
        let quorum = usize::from(quorums.prepare.max(quorums.accept));
        let size = match event {
            Event::Campaign => quorum + self.dice.pick(&[0, 0, 0, 0, 0, 1]),
            Event::Resume | Event::Reconfigure => self.dice.pick(&[1, 2, 2, 2, quorum, quorum]),
            _ => 2,
        };
        // A single partner is mostly one that can make a difference.
        let is_anyone = self.dice.chance(0.2);
        let it = &self.cell.nodes[actor];
        let (decided, promised) = (it.state.slot, it.disk.promised);
        let takes_part = |index: &usize| {
            let node = &self.cell.nodes[*index];
            let is_needed = match event {
                Event::CatchUp => node.state.slot > decided || is_anyone,
                Event::Resume if size == 2 && !is_anyone => node.disk.promised == promised,
                _ => size == 2 || node.replica.role() != Role::Learner,
            };
            *index != actor && !node.is_retired && is_needed
        };
        let mut others: Vec<usize> = (0..self.cell.nodes.len()).filter(takes_part).collect();
        let mut group = vec![actor];
        while group.len() < size && !others.is_empty() {
            let is_reached = |other: &&usize| size == 2 || !self.cell.cut_off.contains(other);
            let reached: Vec<usize> = others.iter().filter(is_reached).copied().collect();
            let other = self.dice.pick(if reached.is_empty() {
                &others
            } else {
                &reached
            });
            others.retain(|index| *index != other);
            group.push(other);
        }
        group
    }

    fn begin(&mut self, event: Event, group: &[usize]) -> Verdict {
        let node = group[0];
        match event {
            Event::Campaign => {
                let own = self.cell.nodes[node].disk.promised.round;
                let round = self.dice.pick(&[own, self.cell.round, self.cell.round]);
                self.cell.campaign(node, round + 1)
            }
            Event::Resume => {
                self.use_leader(node)?;
                self.cell.heartbeat(node)
            }
            Event::CatchUp => self.cell.ask(node, group[group.len() - 1]),
            Event::Snapshot => {
                self.cell.nodes[node].take_snapshot();
                Ok(())
            }
            Event::Restart => self.cell.restart(node, self.dice.chance(0.5)),
            Event::Damage => self.damage(node),
            Event::Reconfigure => self.reconfigure(node),
        }
    }

    /// Sometimes restarts the node from which a candidate fetches. That node's first entry is
    /// damaged and repaired, so that its later entries are in memory again, where a fetch reads.
    fn interrupt_fetch(&mut self, candidate: usize) -> Verdict {
        let nodes = &self.cell.nodes;
        let source = nodes[candidate].source;
        if nodes[candidate].fetched.is_empty()
            || nodes[source].is_retired
            || !self.dice.chance(self.habits.interrupts)
        {
            return Ok(());
        }
        let (first, end) = (nodes[source].disk.first, nodes[source].disk.end());
        let can_repair = |peer: &usize| {
            *peer != source && !nodes[*peer].is_retired && nodes[*peer].state.slot >= first
        };
        let Some(helper) = (0..nodes.len()).find(can_repair).filter(|_| first <= end) else {
            return self.cell.restart(source, true);
        };
        self.cell.damage(source, first);
        self.cell.restart(source, false)?;
        self.cell.drain(source)?;
        let delayed = self.cell.in_flight.len();
        self.cell.ask(source, helper)?;
        self.exchange(&[source, helper], 2, delayed).map(drop)
    }

    /// Makes requests of a node, as the clients of a leader do.
    fn use_leader(&mut self, node: usize) -> Verdict {
        if self.dice.chance(self.habits.confirms) {
            self.cell.confirm(node)?;
        }
        (0..self.dice.below(3)).try_for_each(|_| self.cell.propose(node))
    }

    /// Damages one of a node's last entries, or its snapshot. Only liveness depends on how many
    /// disks are damaged.
    fn damage(&mut self, node: usize) -> Verdict {
        let disk = &self.cell.nodes[node].disk;
        if disk.snapshot.is_some() && self.dice.chance(0.5) {
            return self.cell.lose_snapshot(node);
        }
        let (first, last) = (disk.first.0, disk.end().0);
        if first > last {
            return Ok(());
        }
        let slot = self.dice.between(first.max(last.saturating_sub(4)), last);
        self.cell.damage(node, Slot(slot));
        match self.dice.chance(0.8) {
            true => self.cell.restart(node, false),
            false => Ok(()),
        }
    }

    fn reconfigure(&mut self, node: usize) -> Verdict {
        let mut members = self.cell.nodes[node].disk.membership.members.clone();
        let other = id(self.dice.index(self.cell.nodes.len()));
        if !members.contains(&other) {
            members.push(other);
        } else if members.len() > 3 && self.dice.chance(0.4) {
            members.retain(|member| *member != other);
        } else if self.dice.chance(0.3) {
            members = vec![other];
        }
        let quorums = flexible_quorums(self.dice, members.len());
        self.cell.reconfigure(node, members, quorums)?;
        self.use_leader(node)
    }

    /// Delivers up to `count` messages within the group, mostly in order, and lets its disks work.
    /// The first `delayed` messages in flight are from earlier phases, and arrive at random.
    /// Returns the sender and the receiver of the last message.
    fn exchange(
        &mut self,
        group: &[usize],
        count: u64,
        mut delayed: usize,
    ) -> Result<Option<[usize; 2]>, Violation> {
        // The probability that the phase ends with a part of a fetch or of a catch-up.
        let abruptness = self.dice.pick(&[0.0, 0.3, 0.7]);
        let rejects = self.dice.chance(self.habits.rejects);
        // In some phases no leader reaches a follower, so only catch-up spreads entries.
        let replicates = self.dice.chance(0.75);
        let arrives = |sent: &Sent, is_delayed: bool| {
            let passes = match sent.message.body {
                Body::Reject(_) => rejects,
                Body::Sync(_) | Body::Accept(_) => replicates,
                _ => true,
            };
            passes && group.contains(&sent.to) && (is_delayed || group.contains(&sent.from))
        };
        let working = &group[usize::from(self.dice.chance(self.habits.stalls))..];
        let (mut left, mut last) = (count, None);
        while left > 0 {
            let from = if self.dice.chance(0.2) {
                self.dice.index(delayed)
            } else {
                delayed
            };
            let in_flight = self.cell.in_flight.iter().enumerate().skip(from);
            let mut due = in_flight.filter(|(index, sent)| arrives(sent, *index < delayed));
            let oldest = due.next();
            let skipped = self.dice.pick(&[0, 0, 0, 0, 1, 3]);
            let Some((index, sent)) = due.take(skipped).last().or(oldest) else {
                match self.finish_work(working)? {
                    true => continue,
                    false => break,
                }
            };
            last = Some([sent.from, sent.to]);
            let is_a_part = matches!(sent.message.body, Body::Entries(_) | Body::Learned(_));
            left = match is_a_part && self.dice.chance(abruptness) {
                true => 0,
                false => left - 1,
            };
            let sent = self.cell.in_flight.remove(index);
            delayed -= usize::from(index < delayed);
            if self.dice.chance(self.habits.repeats) {
                self.cell.in_flight.insert(delayed, sent.clone());
                delayed += 1;
            }
            self.deliver(sent)?;
        }
        if self.dice.chance(0.8) {
            while self.finish_work(working)? {}
        }
        Ok(last)
    }

    fn deliver(&mut self, Sent { from, to, message }: Sent) -> Verdict {
        let (from, before) = (id(from), self.cell.nodes[to].replica.role());
        self.cell.input(to, Input::Message { from, message })?;
        let role = self.cell.nodes[to].replica.role();
        if role != before && matches!(role, Role::Leader { .. }) {
            self.use_leader(to)?;
        }
        match self.dice.chance(self.habits.lazy) {
            true => Ok(()),
            false => self.cell.drain(to),
        }
    }

    /// Completes one piece of disk work at each node of the group. Returns whether there was any.
    fn finish_work(&mut self, group: &[usize]) -> Result<bool, Violation> {
        let mut any = false;
        for node in group {
            any |= self.cell.finish_work(*node)?;
        }
        Ok(any)
    }
}

/// Returns quorums other than majorities, or mostly `None`.
pub(super) fn flexible_quorums(dice: &mut Dice, members: usize) -> Option<Quorums> {
    (members > 2 && dice.chance(0.15)).then(|| {
        let accept = dice.between(2, members as u64 - 1) as u8;
        let prepare = members as u8 + 1 - accept;
        Quorums { prepare, accept }
    })
}
