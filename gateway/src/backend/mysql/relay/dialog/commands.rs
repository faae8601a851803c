//! Decides whether a client's command is forwarded, is refused, or waits for the gateway.

use super::{Dialog, Turn};
use crate::backend::mysql::relay::keeping::Command;
use crate::backend::mysql::relay::loss::Verdict;
use crate::backend::mysql::relay::transaction::{Duty, Effect};
use crate::backend::mysql::wire::command::{
    CHANGE_USER, LAST_PREPARED, Look, PREPARE, Special, look, query,
};
use crate::backend::mysql::wire::messages::Refused;
use crate::backend::mysql::wire::packet::{self, Fields, HEADER_BYTES, Header};
use crate::backend::mysql::wire::response::Response;
use crate::limits::STATEMENT_LOOK_BYTES;

impl Dialog {
    /// Handles a command's first packet. Returns `false` if more bytes are needed, or the gateway
    /// must act first.
    pub(super) fn command(&mut self, header: Header) -> bool {
        let rest = self.from_client.buffer.rest();
        let wanted = header.payload.min(STATEMENT_LOOK_BYTES);
        let code = rest.get(HEADER_BYTES).copied();
        let needed = match code {
            Some(PREPARE | CHANGE_USER | 0x02 | 0x03) => wanted,
            _ => wanted.min(1 + LAST_PREPARED.len()),
        };
        let Some(payload) = rest.get(HEADER_BYTES..HEADER_BYTES + needed) else {
            return false;
        };
        let Some(looked) = self.classify(payload) else {
            self.drop(header);
            return true;
        };
        let is_whole = header.payload == payload.len();
        let command = Command {
            payload,
            is_whole,
            dialect: self.dialect,
        };
        let effects = || self.prepared.effects(payload, is_whole, self.dialect);
        let tenant = self.tenants.unguarded_in(payload, self.dialect);
        let tenant = tenant.filter(|_| effects().any(Effect::may_write));
        let mut objection = self.objection.take().or(tenant.map(Refused::Unguarded));
        if let (Some(loss), Look::Pass(Some(_), special), None) =
            (&mut self.loss, &looked, &objection)
        {
            let verdict = loss.judge(command, special.as_ref(), effects(), &self.transaction);
            objection =
                matches!(verdict, Verdict::Refuse | Verdict::EndAndRefuse).then(|| loss.report());
            if matches!(verdict, Verdict::EndAndPass | Verdict::EndAndRefuse) {
                (self.turn, self.objection) = (Turn::Gateway(Duty::Abandon), objection);
                return false;
            }
        }
        let looked = match (looked, objection) {
            (_, Some(why)) => Look::Refuse(why),
            (looked @ Look::Pass(Some(_), _), None) => {
                let duty = self.scope.is_needed_by(payload).then_some(Duty::SetScope);
                let duty = duty.or_else(|| self.keeping.duty_before(command, &self.transaction));
                if let Some(duty) = duty.or_else(|| self.transaction.duty_before(effects())) {
                    self.turn = Turn::Gateway(duty);
                    return false;
                }
                match self.transaction.send(effects()) {
                    true => looked,
                    false => Look::Refuse(Refused::PastTransaction),
                }
            }
            (looked, None) => looked,
        };
        if code == Some(PREPARE) {
            self.last_is_refused = matches!(looked, Look::Refuse(_));
        }
        match looked {
            Look::Refuse(why) => {
                self.refused = Some(why);
                self.drop(header);
            }
            Look::Pass(response, special) => {
                if let Some(duty) = self.keeping.duty_instead(command, &self.transaction) {
                    (self.turn, self.special) = (Turn::Gateway(duty), special);
                    return false;
                }
                if response.is_some()
                    && self
                        .keeping
                        .sent(command, special.as_ref(), &self.transaction)
                    && let Some(Special::ShowForTransaction(tickets)) = &special
                {
                    self.early = Some(tickets.clone());
                }
                self.special = special;
                self.prepared.sent(payload, is_whole);
                self.tenants.sent(payload, self.dialect);
                if let Some(response) = response {
                    self.turn = Turn::Server(response);
                    if self.keeping.is_begin_deferred {
                        self.overwrite_with_begin(header);
                    }
                }
                self.from_client.pass(header);
            }
        }
        true
    }

    /// Classifies a command. Returns `None` for one that is discarded without an answer.
    fn classify(&self, payload: &[u8]) -> Option<Look> {
        let own = self.own_account.as_deref().map(str::as_bytes);
        let is_orphan = |id: &[u8]| self.last_is_refused && id == LAST_PREPARED;
        Some(match payload {
            [CHANGE_USER, login @ ..] if own.is_some() && Fields(login).text() == own => {
                Look::Refuse(Refused::OwnAccount)
            }
            // The server does not answer COM_STMT_SEND_LONG_DATA and COM_STMT_CLOSE.
            [0x18 | 0x19, id @ ..] if is_orphan(id) => return None,
            // These commands use a prepared statement: execute, reset, fetch, and bulk execute.
            [0x17 | 0x1a | 0x1c | 0xfa, id @ ..] if is_orphan(id) => {
                Look::Refuse(Refused::NotPrepared)
            }
            _ => match (look(payload, self.dialect), payload) {
                // A prepared statement could run later, under tickets.
                (Look::Refuse(Refused::Xa), [0x03, ..]) if self.allows_xa => {
                    Look::Pass(Some(Response::Result), None)
                }
                (looked, _) => looked,
            },
        })
    }

    /// Turns a repeated presentation into the deferred `BEGIN`, padded with spaces. The name of the
    /// ticket variable alone is longer than that statement.
    fn overwrite_with_begin(&mut self, header: Header) {
        let begin = query("start transaction", self.dialect).into_iter();
        let packet = self.from_client.buffer.rest_mut();
        let payload = packet.iter_mut().skip(HEADER_BYTES).take(header.payload);
        for (byte, new) in payload.zip(begin.chain(std::iter::repeat(b' '))) {
            *byte = new;
        }
    }

    /// Begins to discard the packets of a refused command.
    fn drop(&mut self, header: Header) {
        self.dropping = Some(header.total());
        self.dropped_at = header.sequence;
        self.from_client.continued = header.is_continued();
    }

    /// Discards a refused command. Returns `true` once all of its packets are gone.
    pub(super) fn drop_on(&mut self) -> bool {
        if !self.from_client.buffer.all_sent() {
            // Before the refused command is discarded, any earlier command that needs no answer
            // must be forwarded.
            return false;
        }
        while let Some(left) = self.dropping {
            let here = left.min(self.from_client.buffer.filled().len());
            self.from_client.buffer.consume(here);
            self.dropping = Some(left - here);
            if here < left {
                return false;
            }
            if !self.from_client.continued {
                self.dropping = None;
                return true;
            }
            let Some(header) = packet::header(self.from_client.buffer.filled()) else {
                self.dropping = Some(0);
                return false;
            };
            self.dropping = Some(header.total());
            self.dropped_at = header.sequence;
            self.from_client.continued = header.is_continued();
        }
        true
    }
}
