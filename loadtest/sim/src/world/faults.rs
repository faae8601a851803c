//! Schedules faults. Each affected component implements their effects.

use super::World;
use super::streams::end_of;
use crate::clock::SLEW_PPM;
use crate::event::Event;
use crate::fault::Kind;
use crate::invariants::{Verdict, Violation, expiry, must};
use crate::node::Node;

impl World {
    pub(super) fn schedule_fault(&mut self) {
        let delay = self.dice.around(self.plan.fault_every);
        self.after(delay, Event::Fault);
    }

    pub(super) fn inject_fault(&mut self) -> Result<(), Violation> {
        self.schedule_fault();
        let Some(kind) = self.dice.weighted(&self.plan.weights) else {
            return Ok(());
        };
        let kind = Kind::ALL[kind];
        let ttl = self.plan.ttl();
        let short = self.dice.around(self.plan.timing.leader_timeout_micros);
        let long = self.dice.between(ttl / 2, 3 * ttl);
        let node = self.draw_node();
        let client = self.dice.index(self.plan.users);
        let gateway = self.dice.index(self.gateways.len());
        let (soon, late) = (self.now + short, self.now + long);
        self.story.landmark(self.now, || {
            format!(
                "fault: {} (node {node}, client {client}, gateway {gateway})",
                kind.words()
            )
        });
        self.coverage.fault(kind.words());
        match kind {
            Kind::NodeCrash => self.crash_node(node, soon),
            Kind::AllCrash => {
                for node in 0..self.nodes.len() {
                    self.crash_node(node, soon);
                }
            }
            Kind::NodePause => self.pause_node(node, soon),
            Kind::LongNodePause => self.pause_node(node, late),
            Kind::ClientPause => self.pause_client(client, late, false),
            Kind::ClientSuspend => self.pause_client(client, late, true),
            Kind::ClientCrash => self.crash_client(client, Some(late)),
            Kind::ClientCut => self.cut_client(client),
            Kind::ConnectionDrop => self.lose_link_of(client)?,
            Kind::OneWayCut => {
                let (nodes, until) = (self.nodes.len(), self.now + 2 * short);
                self.network.cut_some(&mut self.dice, nodes, node, until);
            }
            Kind::Partition => {
                let side = |_: &Node| self.dice.chance(0.5);
                let sides: Vec<bool> = self.nodes.iter().map(side).collect();
                let apart = |from: usize, to: usize| sides[from] != sides[to];
                self.network
                    .separate(sides.len(), self.now + 2 * short, apart);
            }
            Kind::SlowDisk => self.nodes[node].storage.slow_until = late,
            Kind::StuckDisk => self.nodes[node].storage.stuck_until = late,
            Kind::GatewayCrash => self.crash_gateway(gateway, soon),
            Kind::GatewayPause => self.pause_gateway(gateway, late),
            Kind::AdminLinkBreak => self.gateways[gateway].breaks_in_a_call = true,
            Kind::DatabaseCrash => self.crash_database(soon)?,
            Kind::MembershipChange => self.change_members()?,
            Kind::DiskDamage => self.damage_disk(node, soon),
            Kind::DiskError => self.fail_disk(node),
            Kind::ClockSlew => self.slew_clock(node, client),
            Kind::DiskRollback => self.roll_disk_back(node, soon),
            Kind::HandOver => self.hand_over(soon),
        }
        Ok(())
    }

    /// Cuts the leader off from its peers, or stops it, just long enough for another leader to be
    /// elected.
    pub(super) fn flap(&mut self) {
        if self.healed_at.is_some() {
            return;
        }
        let lasts = 2 * self.plan.timing.leader_timeout_micros;
        if let Some(leader) = self.leader() {
            if self.dice.per_mille(500) {
                self.pause_node(leader, self.now + lasts);
            } else {
                let apart = |from, to| (from == leader) != (to == leader);
                let (nodes, until) = (self.nodes.len(), self.now + lasts);
                self.network.separate(nodes, until, apart);
            }
        }
        self.after(self.plan.flap_every, Event::Flap);
    }

    /// Ends all faults and restarts stopped processes, except that one client stays silent for
    /// ever.
    pub(super) fn heal(&mut self) -> Verdict {
        self.story
            .landmark(self.now, || "all faults end".to_owned());
        self.forget(|event| matches!(event, Event::Fault | Event::Flap));
        self.healed_at = Some(self.now);
        self.network.heal();
        let newest = self.members.iter().max().copied().unwrap_or(0);
        let (now, clients) = (self.now, self.clients.iter_mut());
        let clocks = self.nodes.iter_mut().map(|node| &mut node.clock);
        let clocks = clocks.chain(clients.map(|client| &mut client.clock));
        clocks.for_each(|clock| clock.slew(now, 0));
        // If the cell has a single member, the node that it replaced may have the only copy of the
        // last entries. In a cell of two, only that node may know that the change is decided.
        let knows_epoch = |node: &usize| {
            let core = self.nodes[*node].core.as_ref();
            core.is_some_and(|core| core.membership().epoch.0 == self.epoch)
        };
        let needs_removed = match self.members.len() {
            1 => true,
            2 => !self.members.iter().any(knows_epoch),
            _ => false,
        };
        for node in 0..self.nodes.len() {
            if node < newest && !self.members.contains(&node) && !needs_removed {
                // Operators switch off a removed node, which may not know of its removal.
                self.nodes[node].gone = true;
                self.crash_node(node, self.now);
            }
            self.heal_node(node)?;
        }
        self.heal_database()?;
        for client in 0..self.clients.len() {
            // A client that knows none of the present members is given their addresses.
            self.learn_members(client);
            self.clients[client].paused_until = 0;
            self.start_client(client)?;
            self.wake_client(client, false)?;
        }
        let open = |client: &usize| self.clients[*client].session().is_some();
        let silenced = (0..self.plan.users)
            .find(open)
            .filter(|_| self.plan.users > 1);
        if let Some(client) = silenced {
            self.silenced = self.clients[client].session();
            self.crash_client(client, None);
        }
        Ok(())
    }

    /// Whether the session of the client that stopped sending for good has ended. It must have, if
    /// there was a leader for long enough.
    pub(super) fn silenced_is_gone(&self) -> bool {
        let ended = |session| self.judge.expiry.ended(session).is_some();
        self.silenced.is_none_or(ended)
    }

    /// Checks that a session without renewals does not outlive its TTL by long, under one leader
    /// and without faults.
    pub(super) fn look_at_silenced(&mut self) -> Verdict {
        let (Some(session), Some(healed)) = (self.silenced, self.healed_at) else {
            return Ok(());
        };
        let Some(led_since) = self.led_since else {
            return Ok(());
        };
        // Add a margin of 10 ms, within which any frame that was in flight when the faults ended
        // has arrived.
        let silent_since = healed.max(self.last_heard) + 10_000;
        let from = silent_since.max(led_since);
        let bound = self.plan.ttl() * 1010 / 1000 + expiry::OUTLIVES_BY;
        let lives = self.judge.expiry.ended(session).is_none() && self.leader().is_some();
        must(!lives || self.now <= from + bound, expiry::OUTLIVED, || {
            format!(
                "session {session} is silent since {from} us and lives at {}",
                self.now
            )
        })
    }

    /// Slews the clock of a node or a client, fast or slow, until the next slew.
    fn slew_clock(&mut self, node: usize, client: usize) {
        let ppm = self.dice.pick(&[-SLEW_PPM, SLEW_PPM]);
        if self.dice.per_mille(500) {
            self.nodes[node].clock.slew(self.now, ppm);
            self.turn_soon(node);
        } else {
            self.clients[client].clock.slew(self.now, ppm);
            self.set_client_timer(client);
        }
    }

    fn lose_link_of(&mut self, client: usize) -> Verdict {
        if self.clients[client].paused_until > self.now {
            return Ok(());
        }
        self.lose_link(client)
    }

    /// Picks a node for a fault, preferring the leader.
    fn draw_node(&mut self) -> usize {
        match self.leader() {
            Some(leader) if self.dice.per_mille(600) => leader,
            _ => self.dice.index(self.nodes.len()),
        }
    }

    /// Cuts a client off, with separate durations for each direction. In some cuts, answers are
    /// merely delayed and outgoing frames are blocked soon after.
    fn cut_client(&mut self, client: usize) {
        let (now, ttl) = (self.now, self.plan.ttl());
        let (mut since, mut said) = (now, now + self.dice.between(ttl / 8, 3 * ttl));
        let mut heard = now + self.dice.between(ttl / 8, 3 * ttl);
        match self.dice.below(5) {
            0 => said = now,
            1 => heard = now,
            2 | 3 => {
                heard = now + self.dice.between(ttl / 20, ttl / 3);
                since = now + self.dice.below(heard - now);
                // Half of a client's network partitions end at about the time when its session
                // expires.
                said = since
                    + match self.dice.per_mille(500) {
                        true => self.dice.between(2 * ttl / 3, ttl + 100_000),
                        false => self.dice.between(ttl, 3 * ttl),
                    };
            }
            _ => {}
        }
        for node in 0..self.nodes.len() {
            let end = end_of(client);
            self.network.cut_from(end, node, since, said);
            self.network.cut(node, end, heard);
        }
    }
}
