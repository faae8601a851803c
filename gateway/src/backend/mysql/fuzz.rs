//! MariaDB's parsers, fed by fuzzers: see [`crate::fuzz`].

use super::relay::dialog::Dialog;
use super::wire::handshake::{Answer, Greeting, is_ssl_request};
use super::wire::response::Dialect;
use super::wire::statement::{TRANSACTION_VARIABLE, VARIABLE, Verdict, effects, judge};
use crate::backend::fuzz_input::{Flow, two_sides};

/// Fuzzes a session. The input is an options byte, then records: one byte (the highest bit selects
/// the side, the others give a length) and that side's data.
pub(crate) fn dialog(input: &[u8]) {
    let Some((&options, records)) = input.split_first() else {
        return;
    };
    let dialect = Dialect {
        no_eof: options & 1 != 0,
        may_omit_columns: options & 2 != 0,
        query_attributes: options & 4 != 0,
    };
    let mut dialog = Dialog::new(dialect, b"", b"");
    let (said, pieces) = two_sides(records);
    let [client, server] = &said;
    let (mut up, mut down) = (Flow::new(client), Flow::new(server));
    for (side, count) in pieces {
        match side {
            0 => up.read(&mut dialog.from_client.buffer, count),
            _ => down.read(&mut dialog.from_server.buffer, count),
        };
        if drive(&mut dialog, &mut up, &mut down, options & 8 != 0).is_none() {
            return;
        }
    }
}

/// Drives the fuzzed session until more input is needed. Returns `None` if client or server
/// violated the protocol.
fn drive(
    dialog: &mut Dialog,
    up: &mut Flow<'_>,
    down: &mut Flow<'_>,
    forwards: bool,
) -> Option<()> {
    loop {
        // The scan discards refused commands, so count the bytes that it removes.
        let before = dialog.from_client.buffer.filled().len();
        dialog.scan().ok()?;
        up.gone += before - dialog.from_client.buffer.filled().len();
        let sent = up.write(&mut dialog.from_client.buffer);
        let answered = down.write(&mut dialog.from_server.buffer);
        if sent || answered || dialog.refused().is_some() {
            continue;
        }
        let Some((held, _)) = dialog.held() else {
            return Some(());
        };
        if !forwards {
            down.gone += held.total;
        }
        match forwards {
            true => dialog.forward_held(),
            false => dialog.discard_held(),
        }
    }
}

/// Fuzzes the parser of the server's greeting. The greeting that is re-encoded for the client must
/// parse again.
pub(crate) fn greeting(input: &[u8]) {
    let Ok(greeting) = Greeting::parse(input) else {
        return;
    };
    for tls in [false, true] {
        let encoded = Greeting::parse(&greeting.for_client(tls)).expect("what is told is one too");
        assert_eq!(encoded.offers_tls(), tls);
        assert_eq!(encoded.connection, greeting.connection);
    }
}

/// Fuzzes a handshake response. The input is the greeting's length, the greeting, and the response.
pub(crate) fn answer(input: &[u8]) {
    let Some((&length, rest)) = input.split_first() else {
        return;
    };
    let (greeting, answer) = rest.split_at(usize::from(length).min(rest.len()));
    let Ok(greeting) = Greeting::parse(greeting) else {
        return;
    };
    let _ = is_ssl_request(answer);
    let Ok(read) = Answer::parse(answer, &greeting) else {
        return;
    };
    for tls in [false, true] {
        let encoded = read.for_server(tls);
        let again = Answer::parse(&encoded, &greeting).expect("what is told is one too");
        assert_eq!(again.tickets, read.tickets);
        assert_eq!(again.dialect, read.dialect);
    }
}

/// Fuzzes a statement's text. A ticket may be found only in a text that names a ticket variable.
pub(crate) fn statement(input: &[u8]) {
    if !matches!(judge(input), Verdict::Pass | Verdict::Xa) {
        let is_named = |variable: &str| {
            let mut parts = input.windows(variable.len());
            parts.any(|part| part.eq_ignore_ascii_case(variable.as_bytes()))
        };
        assert!(is_named(VARIABLE) || is_named(TRANSACTION_VARIABLE));
    }
    assert!(effects(input).count() <= input.len());
}
