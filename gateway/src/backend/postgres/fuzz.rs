//! PostgreSQL's parsers, fed by fuzzers: see [`crate::fuzz`].

use super::relay::from_client::{Form, FromClient, Stop};
use super::relay::from_server::FromServer;
use super::relay::idle::{Idle, Transaction};
use super::relay::read_only::ReadOnly;
use super::relay::ticket_injection::TicketInjection;
use super::wire::messages;
use super::wire::startup::Startup;
use super::wire::statement::{SETTING, Verdict, judge};
use crate::backend::fuzz_input::{Flow, PIECES_BYTES_MAX, two_sides};

/// Fuzzes a start-up packet without its length. The packet encoded for the server must parse again
/// and contain no ticket.
pub(crate) fn startup(input: &[u8]) {
    let Some((version, rest)) = input.split_first_chunk::<4>() else {
        return;
    };
    let Ok(startup) = Startup::parse(*version, rest) else {
        return;
    };
    let _ = startup.database();
    let encoded = startup.encode();
    let rest = encoded.get(8..).expect("a length and a version");
    let again = Startup::parse(*version, rest).expect("what is told is one too");
    assert_eq!(again.tickets, None, "a ticket goes to the server");
    assert_eq!(again.encode(), encoded);
}

/// Fuzzes a statement's text. A ticket may be found only in a text that contains `fence`.
pub(crate) fn statement(input: &[u8]) {
    if let Verdict::Ticket(_) = judge(input) {
        let named = |part: &[u8]| part.eq_ignore_ascii_case(b"fence");
        assert!(input.windows(SETTING.len() - 7).any(named));
    }
}

/// Fuzzes a session. The input is an options byte, then records: one byte (the highest bit selects
/// the side, the others give a length) and that side's data. Ordinary messages must pass unchanged,
/// the same messages must be intercepted however the input is chunked, and a session with an
/// unanswered query must not be idle.
pub(crate) fn dialog(input: &[u8]) {
    let whole = talk(input, usize::MAX);
    if input.len() <= PIECES_BYTES_MAX {
        assert_eq!(talk(input, 1), whole, "byte by byte");
    }
}

/// A fuzzed session: both directions as the relay drives them, with a fake fence whose answer is
/// fixed.
struct Talk<'a> {
    from_client: FromClient,
    from_server: FromServer,
    idle: Idle,
    injection: TicketInjection,
    read_only: ReadOnly,
    up: Flow<'a>,
    down: Flow<'a>,
    /// Whether the fake fence admits all tickets or refuses them all.
    takes: bool,
    carried: String,
    /// Counts the queries sent to the server; `readies` counts the server's ReadyForQuery messages.
    queries: Count,
    readies: Count,
    /// For each message that the gateway intercepted, its offset in the client's bytes and a
    /// description.
    stops: Vec<(usize, String)>,
}

/// Runs a fuzzed session, and returns the client's messages that the gateway intercepted.
fn talk(input: &[u8], step: usize) -> Vec<(usize, String)> {
    let Some((&options, records)) = input.split_first() else {
        return Vec::new();
    };
    let (said, pieces) = two_sides(records);
    let [client, server] = &said;
    let mut talk = Talk {
        from_client: FromClient::new(b""),
        from_server: FromServer::new(b""),
        idle: Idle::default(),
        injection: TicketInjection::default(),
        read_only: ReadOnly::new(options & 4 != 0),
        up: Flow::new(client),
        down: Flow::new(server),
        takes: options & 2 == 0,
        carried: String::new(),
        queries: Count::of(b"QF"),
        readies: Count::of(b"Z"),
        stops: Vec::new(),
    };
    if options & 1 != 0 {
        talk.injection.carry("{a} 1:ff");
    }
    for (side, count) in pieces {
        if talk.say(side, count, step).is_none() {
            break;
        }
    }
    talk.stops
}

impl Talk<'_> {
    /// Delivers `count` bytes from one side, `step` at a time. Returns `None` if the session ends.
    fn say(&mut self, side: usize, mut count: usize, step: usize) -> Option<()> {
        while count > 0 {
            let most = count.min(step);
            count -= most;
            if side == 0 {
                self.up.read(&mut self.from_client.buffer, most);
                self.settle()?;
            } else {
                self.down.read(&mut self.from_server.buffer, most);
                self.hear()?;
            }
        }
        // Let the relay act only after a whole record of fuzzed server data. Its next step depends
        // on the server's progress, and must not depend on chunking.
        self.settle()
    }

    /// Forwards the server's output to the client.
    fn hear(&mut self) -> Option<()> {
        loop {
            self.scan_server()?;
            self.readies.walk(self.from_server.buffer.cleared());
            if !self.down.write(&mut self.from_server.buffer) {
                return Some(());
            }
        }
    }

    /// Drives the fuzzed session until more input is needed from client or server. Returns `None`
    /// if the session ends.
    fn settle(&mut self) -> Option<()> {
        loop {
            self.scan_client();
            self.scan_server()?;
            self.queries.walk(self.from_client.buffer.cleared());
            self.readies.walk(self.from_server.buffer.cleared());
            let sent = self.up.write(&mut self.from_client.buffer);
            let answered = self.down.write(&mut self.from_server.buffer);
            if self.idle.is_idle() {
                assert!(
                    self.queries.seen <= self.readies.seen,
                    "idle with a query unanswered"
                );
            }
            if self.injection.sync_due() && self.from_client.is_between_messages() {
                self.injection.synced();
            }
            if !self.stop()? && !sent && !answered {
                return Some(());
            }
        }
    }

    fn scan_client(&mut self) {
        let (client, idle) = (&mut self.from_client, &mut self.idle);
        let before = client.buffer.filled().len();
        client.scan(idle, &self.carried, &self.injection, &mut self.read_only);
        // Count the bytes that the scan has discarded, which are the remainder of a removed
        // message.
        self.up.gone += before - client.buffer.filled().len();
    }

    fn scan_server(&mut self) -> Option<()> {
        let (server, idle) = (&mut self.from_server, &mut self.idle);
        let before = server.buffer.filled().len();
        let scanned = server.scan(idle, &mut self.injection, &mut self.read_only);
        // Count the bytes that the scan has removed, which are answers to the gateway's own
        // messages.
        self.down.gone += before - server.buffer.filled().len();
        scanned.ok()
    }

    /// Handles the client's message at which the scan has stopped. Returns whether there was one to
    /// handle.
    fn stop(&mut self) -> Option<bool> {
        let is_idle = self.idle.is_idle() && self.from_server.buffer.filled().is_empty();
        let (total, form, tickets) = match self.from_client.stopped() {
            None => return Some(false),
            // Only the relay makes the scan stop at a `BEGIN`.
            Some(Stop::Violation(_) | Stop::Begin(_) | Stop::BehindBegin) => return None,
            Some(&Stop::Inject { kind, total, .. }) => {
                if !self.idle.is_idle() {
                    return Some(false);
                }
                let transaction = self.idle.transaction();
                self.injection.put_in_front(transaction, kind);
                self.from_client.let_through(total, kind, &mut self.idle);
                return Some(true);
            }
            Some(Stop::Reset) => {
                if !is_idle {
                    return Some(false);
                }
                self.carried.clear();
                self.from_client.finish_reset();
                return Some(true);
            }
            Some(Stop::Defer(statement, total)) => {
                let (statement, total) = (statement.clone(), *total);
                self.stops.push((self.up.gone, format!("{statement:?}")));
                self.up.gone += total;
                self.from_client.defer(statement, total);
                return Some(true);
            }
            Some(&Stop::Describe(_, total)) => {
                self.take_out(total);
                return Some(true);
            }
            Some(Stop::Present(message)) => {
                let passes = vec!["{}".to_owned(); message.tickets.len()];
                let rewritten = message.rewrite(&passes, "", &[], None);
                self.stops.push((self.up.gone, format!("{rewritten:?}")));
                let (total, kind) = (message.total, message.kind());
                self.from_client.let_through(total, kind, &mut self.idle);
                return Some(true);
            }
            Some(Stop::Settle) => {
                if !is_idle {
                    return Some(false);
                }
                let transaction = self.idle.transaction();
                if transaction == Transaction::None {
                    self.read_only.decide(!self.carried.is_empty());
                }
                self.read_only.settle(transaction == Transaction::Failed);
                self.from_client.look_again();
                return Some(true);
            }
            Some(Stop::Refuse(refused)) => (refused.total, refused.form.clone(), None),
            Some(Stop::Show(presented)) if self.idle.is_unit_boundary() => {
                if !is_idle {
                    return Some(false);
                }
                (
                    presented.total,
                    presented.form.clone(),
                    Some(presented.tickets.clone()),
                )
            }
            Some(Stop::Show(presented)) => (presented.total, presented.form.clone(), None),
        };
        self.stops
            .push((self.up.gone, format!("{form:?} {tickets:?}")));
        match (tickets.filter(|_| self.takes), form) {
            (Some(tickets), Form::Query) => {
                self.carried = tickets;
                self.take_out(total);
            }
            (Some(tickets), form) => {
                let kind = match form {
                    Form::Parse(name) if self.from_client.can_remember(&name) => {
                        self.from_client.remember(&name, &tickets);
                        b'P'
                    }
                    _ => b'B',
                };
                self.carried = tickets;
                self.from_client.let_through(total, kind, &mut self.idle);
            }
            (None, Form::Bind(_)) => return None,
            // A refused ticket is replaced by a message of the same type, which makes the server
            // raise the refusal.
            (None, form) => {
                self.take_out(total);
                let is_query = form == Form::Query;
                self.queries.seen += usize::from(is_query);
                self.idle.sent(if is_query { b'Q' } else { b'P' });
            }
        }
        Some(true)
    }

    fn take_out(&mut self, total: usize) {
        let before = self.from_client.buffer.filled().len();
        self.from_client.take_out(total);
        self.up.gone += before - self.from_client.buffer.filled().len();
    }
}

/// Counts messages of some types in a stream.
struct Count {
    of: &'static [u8],
    seen: usize,
    header: Vec<u8>,
    passing: usize,
}

impl Count {
    fn of(of: &'static [u8]) -> Count {
        Count {
            of,
            seen: 0,
            header: Vec::new(),
            passing: 0,
        }
    }

    fn walk(&mut self, mut bytes: &[u8]) {
        while let Some((&first, rest)) = bytes.split_first() {
            if self.passing > 0 {
                let here = self.passing.min(bytes.len());
                self.passing -= here;
                bytes = &bytes[here..];
                continue;
            }
            self.header.push(first);
            bytes = rest;
            if let Ok(Some(header)) = messages::header(&self.header) {
                self.seen += usize::from(self.of.contains(&header.kind));
                self.passing = header.total - self.header.len();
                self.header.clear();
            }
        }
    }
}
