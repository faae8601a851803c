//! The code changes that implement the bugs listed in `src/planted.rs`. The crate `planted` reads
//! this file.

// An extra field for planted bugs: the ballot that an acceptor promised on request, and not
// implicitly by accepting.
struct Acceptor { decided: Vec<Entry>, } => { decided: Vec<Entry>, pub(crate) floor: Ballot, }
Acceptor::new { decided: Vec::new(), } => { decided: Vec::new(), floor: Ballot::NONE, }

// An extra field for planted bugs: the number of promises that a candidate received, duplicates
// included.
struct Candidate { next_resend: Time, } => { next_resend: Time, messages: usize, }
Candidate::begin { fetching: None, } => { fetching: None, messages: 0, }

PromiseNotSynced in Acceptor::hold { self.durable.hold(held) } => {
    match held.1 {
        crate::message::Body::Promise(_) => Some(held),
        _ => Durable::hold(&mut self.durable, held),
    }
}
PromiseNotSynced in Replica::admit { self.core.acceptor.promise(ballot); } => {
    let durable = self.core.acceptor.durable().clone();
    self.core.acceptor.promise(ballot);
    *self.core.acceptor.durable_mut() = durable;
}

AcceptWithoutPromise in Acceptor::promise { ballot > self.promised } => { true }
AcceptWithoutPromise in Acceptor::adopt_own {
    ballot == self.promised && ballot > self.accepted
} => { true }
AcceptWithoutPromise in Replica::admit { ballot < promised } => {
    ballot < self.core.acceptor.floor
}
AcceptWithoutPromise in Candidate::begin { core.acceptor.describe() } => {
    core.acceptor.floor = core.acceptor.floor.max(ballot);
    core.acceptor.describe()
}
AcceptWithoutPromise in Replica::on_prepare { self.core.acceptor.describe() } => {
    self.core.acceptor.floor = self.core.acceptor.floor.max(prepare.ballot);
    self.core.acceptor.describe()
}

AckOfOlderBallot in Leader::on_accepted { accepted.ballot != self.ballot() } => {
    let other = self.ballot != accepted.ballot;
    if other
        && let Some(progress) = self.peers.get_mut(&from)
        && let SyncState::Synced { persisted, .. } = accepted.standing
        && persisted <= core.acceptor.log().end()
    {
        progress.persisted = progress.persisted.max(persisted);
        self.advance(core);
    }
    other
}

EchoOfOlderBallot in Leader::on_accepted { accepted.ballot != self.ballot() } => {
    let other = self.ballot != accepted.ballot;
    if other
        && let Some(progress) = self.peers.get_mut(&from)
        && accepted.confirm <= self.confirm.sent()
    {
        progress.echoed = progress.echoed.max(accepted.confirm);
        self.advance(core);
    }
    other
}

EchoOutlivesBallot in Acceptor::promise { self.confirm = ConfirmNumber(0); } => {}

AckNotSynced in Acceptor::hold { self.durable.hold(held) } => {
    match held.1 {
        crate::message::Body::Accepted(_) => Some(held),
        _ => Durable::hold(&mut self.durable, held),
    }
}

LongestLog in Candidate::choose { (promise.accepted, promise.end) } => {
    (Ballot::NONE, promise.end)
}

ConfirmBeforeNewLeader in Leader::advance {
    self.new_leader.is_some_and(|first| first <= decided)
} => { true }

PartialFirstAccept in Leader::send_entries { end: last } => { end: sent }

TailKept in Acceptor::adopt_stage { self.replace_from(end.next()); } => {}

BallotReused in Candidate::begin { prepared: false } => { prepared: true }
BallotReused in Candidate::begin { core.acceptor.promise(ballot); } => {
    let durable = core.acceptor.durable().clone();
    core.acceptor.promise(ballot);
    *core.acceptor.durable_mut() = durable;
}

OldEchoes in Leader::confirm { self.confirm.ask() } => { ConfirmNumber(self.confirm.ask().0 - 1) }

AcceptQuorumTooSmall in Quorum::of { accept: membership.quorums.accept.into() } => {
    accept: usize::from(membership.quorums.accept).saturating_sub(1).max(1)
}

PrepareQuorumTooSmall in Quorum::of { prepare: membership.quorums.prepare.into() } => {
    prepare: usize::from(membership.quorums.prepare).saturating_sub(1).max(1)
}

MessagesCounted in Candidate::on_promise { self.promises.insert(from, promise); } => {
    self.promises.insert(from, promise);
    self.messages = self.messages.max(1) + 1;
}
MessagesCounted in Candidate::choose { self.promises.len() } => {
    self.promises.len().max(self.messages)
}

AppendUnmatched in Acceptor::on_accept { self.saw_confirm(accept.confirm, stops) } => {
    let news = self.saw_confirm(accept.confirm, stops);
    if accept.first == self.log.end().next() && self.accepted < accept.ballot {
        self.adopt_own(accept.ballot);
    }
    news
}

DecidedUnmatched in Acceptor::on_accept { self.accepted != accept.ballot } => {
    self.decide(accept.decided.min(self.log.end()));
    self.accepted != accept.ballot
}

DecidedBeyondLog in Acceptor::decide { to.min(self.log.end()) } => { to }

PromiseApart in Acceptor::begin_write {
    (self.promised != was.0).then_some(self.promised)
} => {
    let alone = entries_from.is_none_or(|from| self.log.suffix(from).is_empty());
    (alone && self.promised != was.0).then_some(self.promised)
}

BallotApart in Acceptor::begin_write {
    (self.accepted != was.1).then_some(self.accepted)
} => {
    let alone = entries_from.is_none_or(|from| self.log.suffix(from).is_empty());
    (alone && self.accepted != was.1).then_some(self.accepted)
}

PromiseAcrossCut in Replica::on_message { self.step_down(); } => {
    let leader = candidate.lead(core);
    return self.lead(Some(leader));
}

Duel in Replica::admit { self.step_down(); } => {
    let outbid = matches!(self.state, State::Candidate(_));
    self.step_down();
    if outbid {
        self.election.start_over();
        self.core.acceptor.promise(ballot);
        self.campaign();
        return false;
    }
}

CampaignUnanswered in Election::evaluate {
    core.quorum.is_prepared_by(able) && core.quorum.is_accepted_by(able)
} => { true }

CampaignAgainstHappy in Election::evaluate {
    self.answers().all(|pong| !pong.happy)
} => { true }

ConfirmAfterStop in Leader::confirm { core.acceptor.log().stop().is_some() } => { false }
ConfirmAfterStop in Acceptor::saw_confirm { stops || self.log.stop().is_some() } => { false }

ProposalAfterStop in Leader::begin { core.acceptor.log().stop().is_some() } => { false }
ProposalAfterStop in Leader::propose { log.stop().is_some() } => { false }

StopForgotten in Acceptor::new { acceptor.forget_old_stop(); } => { acceptor.log.forget_stop(); }

EpochOnUndecidedStop in Acceptor::append { self.durable.appended(entry.slot); } => {
    self.durable.appended(entry.slot);
    if entry.kind == EntryKind::Stop {
        let next = Membership::decode(&entry.payload);
        self.stopped = next.map(|next| (entry.slot, next));
    }
}

EpochWithoutState in Replica::handle { self.on_message(from, message); } => {
    if let Body::Offer(offer) = &message.body
        && offer.meta.membership.epoch > self.core.epoch()
    {
        self.enter_epoch(offer.meta.membership.clone());
    }
    self.on_message(from, message);
}

MembershipForgotten in Acceptor::begin_write { self.news.membership.take() } => {
    self.news.membership = None;
    None
}

StopTwice in Acceptor::decide { next.epoch > self.promised.epoch } => { true }

DeposedGoesOn in Acceptor::promise_origin { origin > self.promised } => { false }

SplicedFetch in Acceptor::still_serves { self.is_as_promised } => { true }
SplicedFetch in Acceptor::install_snapshot { self.log.drop_up_to(slot); } => {
    let _ = self.log.decide(slot);
}

FetchAfterRestart in Acceptor::new { is_as_promised: false } => { is_as_promised: true }

SplicedRepair in Acceptor::on_accept { self.damaged().is_some() } => { false }
SplicedRepair in Acceptor::standing { self.damaged() } => { None::<Slot> }

ContradictedTailKept in Acceptor::install_snapshot { !contradicts } => { true }

ContradictedGoesOn in Replica::step_down_if_contradicted { self.step_down(); } => {}

RemovalNotDurable in tell { core.acceptor.durable().promised().epoch >= core.epoch() } => { true }

LearnerUnheard in Learning::on_learned { !core.is_member() && long } => { false }

OlderSnapshot in Learning::on_offer { offer.meta.slot > decided } => { true }
OlderSnapshot in Replica::on_snapshot_ready {
    meta.slot > self.core.acceptor.log().decided()
} => { true }

SnapshotKeepsTail in Acceptor::install_snapshot {
    self.log.origin(slot) == Some(meta.origin)
} => {
    self.log.origin(slot) == Some(meta.origin) || self.log.end() >= slot
}

RepairCuts in Acceptor::begin_write { batch.keep_from = Slot::NONE; } => {}

RepairUndecided in on_learn { learn.last.min(log.decided()) } => { learn.last.min(log.end()) }

DamagedPromises in Replica::on_prepare { !self.core.is_whole() } => { false }

DamageTaken in Replay::segment { self.frame(number, &name, &header, parts); } => {
    if newest && parts.damaged {
        torn = true;
        break;
    }
    self.frame(number, &name, &header, parts);
}

TornTaken in Replay::segment { next.is_none() } => { false }

SyncRetried in Writer::append_frame { self.segment.sync()?; } => {
    if self.segment.sync().is_err() {
        self.segment.sync()?;
    }
}

RestoredDiskVotes in FileStore::open_in { marker.ok().flatten() } => { None }

AskedAfterStop in Leader::confirm { core.acceptor.log().stop().is_some() } => { false }

EchoAfterStop in Acceptor::saw_confirm { stops || self.log.stop().is_some() } => { false }

EchoBelowPromise in Replica::on_message { self.admit_leader(from, accept.ballot) } => {
    if accept.ballot < self.core.acceptor.promised() {
        let echo = crate::message::Accepted {
            ballot: accept.ballot,
            standing: crate::message::SyncState::Unsynced {
                received: Slot::NONE,
            },
            gap: false,
            confirm: accept.confirm,
        };
        self.core.send(from, Body::Accepted(echo));
    }
    self.admit_leader(from, accept.ballot)
}

EpochNotDurable in Acceptor::stopped { *stop <= durable } => { true }

SlowLeaderStays in Monitor::ask { core.send(follower, request); } => {}

TakeOverUnverified in Comparison::is_faster { voters.count() >= core.quorum.peers_needed() } => {
    true
}

NoProbation in Monitor::new { replaces_slow_leader.then_some(now) } => { None }

AsksEveryFollower in Monitor::nearest_followers { core.quorum.spare().max(1) } => { usize::MAX }
