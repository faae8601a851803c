//! Describes the code changes that inject the deliberate bugs of `lockd_protocol::planted` into
//! this crate. Read by the crate `planted`.

RetryExecutedTwice in State::request { session.replay(sequence) } => { Replay::New }

DedupEvicted in Session::answer { sequence > self.floor } => {
    self.answers = SmallMap::new();
    sequence > self.floor
}

ReleaseWithoutToken in State::release {
    named.is_none_or(|named| named.token() != Some(token))
} => { false }
ReleaseWithoutToken in State::release {
    self.quit_and_settle(id, acquire, &Outcome::Over, Change::Released, effects);
} => {
    let held = self.sessions.get(&id).and_then(|session| {
        let acquisitions = session.acquisitions();
        let named = acquisitions.get(&acquire);
        if named.is_some_and(|named| named.token() == Some(token)) {
            return Some(acquire);
        }
        let mut granted = acquisitions.iter().filter(|(_, one)| one.place().is_none());
        granted.next_back().map(|(newest, _)| *newest)
    });
    let Some(newest) = held else {
        return Outcome::NotHeld;
    };
    self.quit_and_settle(id, newest, &Outcome::Over, Change::Released, effects);
}

GrantToEndedSession in State::end_session {
    session.acquisitions().keys().copied().collect()
} => {
    let acquisitions = session.acquisitions().iter();
    let granted = acquisitions.filter(|(_, acquisition)| acquisition.place().is_none());
    granted.map(|(acquire, _)| *acquire).collect()
}
GrantToEndedSession in State::grant_waiter { return self.unpark(&left); } => {}

UnfairQueue in State::settle_lock { lock.next_candidate(from) } => {
    let last = lock.queue().ranks(0..lock.queue().len()).next_back();
    last.filter(|(place, mode)| *place >= from && lock.has_room(**mode)).map(|(place, _)| place)
}
UnfairQueue in State::settle_lock { self.choose(&waiter.acquire.wants, place, false) } => {
    self.choose(&waiter.acquire.wants, place, true)
}

NonDeterministicApply in State::take_tokens { self.last_token = last; } => {
    self.last_token = last;
    if crate::planted::is_odd_node() {
        self.last_place += 1;
    }
}

TokenPerSession in State::give { self.take_tokens(wants.len())? } => { Token(waiter.sequence.0) }

MetadataOfAnyVersion in State::set_metadata {
    expect.is_some_and(|expected| expected != present)
} => { false }

ExpiryOfAnyLeadership in State::apply {
    self.leadership == Some(leadership) && self.sessions.contains_key(&session)
} => { self.sessions.contains_key(&session) }

RenewedAfterTheEnd in Core::answer_renewal {
    return self.tell_ended(connection, session, EndReason::Unknown)
} => {}

NoConfirmRound in Core::keep_alive { self.clients.count_renewal(connection) } => {
    self.clients.send(connection, &NodeFrame::KeptAlive { session, number });
    self.clients.count_renewal(connection)
}

RenewedWhileExpiring in Leases::renew {
    self.timers.get(&session).is_some_and(|timer| timer.ending)
} => { false }

TimersNotRestarted in Core::role_changed { leases.start(now, id, ttl); } => {
    leases.start(now, id, lockd_protocol::Millis(ttl.0 / 2));
}

FollowerAnswers in Core::client_frame { self.leading.is_none() } => {
    if let ClientFrame::KeepAlive { session, number } = frame {
        self.clients.send(connection, &NodeFrame::KeptAlive { session, number });
    }
    self.leading.is_none()
}

WatchSkipsAfterReconnect in Watching::start { next: after.map(EventNumber::next) } => { next: None }

GapUntold in AtWork::miss { self.send(News::Missed { after }); } => {
    self.watch.next = Some(self.history.first());
    return self.go_through_events();
}

TimerFromAnswer in Leases::renew { self.restart(now, session); } => {}
TimerFromAnswer in Core::drain_replica { self.confirmed(leadership, number) } => {
    if let Some(leading) = &mut self.leading {
        leading.leases.restart_confirmed(now, number);
    }
    self.confirmed(leadership, number)
}

ExpiredTooSoon in Leases::restart { after(now, timer.ttl) } => { after(now, timer.ttl / 2) }

QueueOutlivesLeadership in Core::role_changed {
    self.proposals.clear();
    self.watching.end_all();
} => { self.watching.end_all(); }
QueueOutlivesLeadership in Core::role_changed {
    self.proposals.clear();
    self.clients.forget_pending();
} => { self.clients.forget_pending(); }
QueueOutlivesLeadership in Core::propose { self.replica.idle_for_proposals() } => {
    self.is_established() && self.replica.idle_for_proposals()
}
QueueOutlivesLeadership in Core::propose { self.replica.propose(now, payload.clone()) } => {
    let proposed = self.replica.propose(now, payload.clone());
    proposed.map_err(|_| paxos::ProposeError::Busy)
}

AnsweredUnconfirmed in Core::query {
    self.confirm_first(now, connection, Asked::Query { id, query });
} => {
    if self.replica.confirm(now).is_ok() {
        let answer = self.answer(now, &query);
        return self.tell(connection, id, answer);
    }
    self.confirm_first(now, connection, Asked::Query { id, query });
}

SilentRenewed in Leases::admit { timer.noted.is_none() } => { true }

SilenceNotNoted in Leases::judge { self.note_silent(now, &mut judged); } => {}
