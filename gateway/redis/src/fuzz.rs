//! Redis' parsers, fed by fuzzers: see `gateway/fuzz`.

use gateway_core::fuzz_input::{Flow, PIECES_BYTES_MAX, Target};
use gateway_core::limits::RELAY_BUFFER_BYTES;
use gateway_core::net::buffer::Buffer;

use super::fence::data::table::{Table, blocking_timeout};
use super::relay::from_client::FromClient;
use super::relay::from_server::{Awaited, FromServer, Stop};
use super::relay::intercept::{Filter, Intercepted};
use super::wire::request::{Reader, Request, Unreadable};
use super::wire::resp;

/// The fuzz targets of this crate, each with its name.
pub const TARGETS: [Target; 3] = [
    ("redis_client", client),
    ("redis_reply", reply),
    ("redis_server", server),
];

/// Scans a client's bytes: the result must not depend on how they are split.
fn client(input: &[u8]) {
    let whole = presented(input, usize::MAX);
    if input.len() <= PIECES_BYTES_MAX {
        assert_eq!(presented(input, 1), whole, "byte by byte");
        assert_eq!(presented(input, 1 + input.len() % 7), whole, "in pieces");
        assert_eq!(requests(input, 1), requests(input, usize::MAX));
    }
    for request in requests(input, usize::MAX).0 {
        Table::default().effect(&request);
        blocking_timeout(&request);
        let again = requests(request.bytes(), usize::MAX);
        assert_eq!(again, (vec![request], None), "encoded again");
    }
}

/// Parses a client's bytes in pieces. Returns the complete commands, and the error that stopped the
/// parser, if any.
pub(super) fn requests(mut input: &[u8], step: usize) -> (Vec<Request>, Option<Unreadable>) {
    let (mut reader, mut buffer) = (Reader::default(), Buffer::new(RELAY_BUFFER_BYTES));
    let mut requests = Vec::new();
    loop {
        match reader.read(&mut buffer) {
            Ok(Some(request)) => requests.push(request),
            Ok(None) if input.is_empty() => return (requests, None),
            Ok(None) => {
                let read = buffer.push(input.get(..step).unwrap_or(input));
                assert!(read > 0, "the buffer is full, and nothing goes on");
                input = input.get(read..).unwrap_or_default();
            }
            Err(Unreadable::NeedsRoom(_)) => reader.enlarge(),
            Err(error) => return (requests, Some(error)),
        }
    }
}

/// Scans a client's bytes, and returns the commands that the gateway would intercept, with their
/// offsets.
fn presented(input: &[u8], step: usize) -> Vec<(usize, Intercepted)> {
    let (mut from_client, mut flow) = (FromClient::new(Filter::new("gw")), Flow::new(input));
    let mut presented = Vec::new();
    loop {
        from_client.scan();
        if flow.write(&mut from_client.buffer) {
            continue;
        }
        if let Some(stop) = from_client.stopped() {
            presented.push((flow.gone, stop.command.clone()));
            if stop.command == Intercepted::Unreadable {
                return presented;
            }
            flow.gone += stop.total;
            from_client.take_out();
        } else if flow.is_read() {
            if from_client.is_empty() {
                return presented;
            }
            from_client.end();
        } else {
            let read = flow.read(&mut from_client.buffer, step);
            assert!(read > 0, "the buffer is full, and nothing goes on");
        }
    }
}

/// Scans a server's bytes. The first byte selects the reply that the gateway awaits.
fn server(input: &[u8]) {
    let Some((&awaited, input)) = input.split_first() else {
        return;
    };
    let awaited = match awaited % 5 {
        0 => Awaited::Nothing,
        1 => Awaited::Next,
        3 => Awaited::Executed,
        4 => Awaited::Found,
        _ => Awaited::Echo("0123".to_owned()),
    };
    let whole = found(input, usize::MAX, &awaited);
    if input.len() <= PIECES_BYTES_MAX {
        assert_eq!(found(input, 1, &awaited), whole, "byte by byte");
        let step = 1 + input.len() % 7;
        assert_eq!(found(input, step, &awaited), whole, "in pieces");
    }
}

/// Scans a server's bytes. Returns the replies at which the scanner stopped, with their offsets,
/// and whether it has lost the framing.
fn found(input: &[u8], step: usize, awaited: &Awaited) -> (Vec<(usize, Stop)>, bool) {
    let (mut from_server, mut flow) = (FromServer::new(), Flow::new(input));
    from_server.wait_for(awaited.clone());
    let mut found = Vec::new();
    loop {
        from_server.scan();
        if flow.write(&mut from_server.buffer) {
            continue;
        }
        let before = from_server.buffer.filled().len();
        if let Some(stop) = from_server.take_out() {
            found.push((flow.gone, stop));
            flow.gone += before - from_server.buffer.filled().len();
        } else if flow.is_read() {
            return (found, from_server.is_blind());
        } else {
            let read = flow.read(&mut from_server.buffer, step);
            assert!(read > 0, "the buffer is full, and nothing goes on");
        }
    }
}

/// Parses a reply to the gateway. No proper prefix of a complete reply may parse as complete.
fn reply(input: &[u8]) {
    let Ok(Some((value, used))) = resp::parse(input) else {
        return;
    };
    let whole = input.get(..used).expect("no longer than what there is");
    assert_eq!(resp::parse(whole), Ok(Some((value, used))));
    for end in 0..used.min(PIECES_BYTES_MAX) {
        let part = input.get(..end).unwrap_or_default();
        assert_eq!(resp::parse(part), Ok(None), "after {end} bytes");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_parser_survives_its_corpus_and_mutants_of_it() {
        lockd_testbed::fuzz::replay(&super::TARGETS);
    }
}
