//! Tests of the scanner for MariaDB and MySQL sessions, which is fed with the bytes of client and
//! server.

use super::*;
use crate::backend::mysql::wire::packet::packet;

fn dialog() -> Dialog {
    Dialog::new(Dialect::default(), b"", b"")
}

fn query(text: &str) -> Vec<u8> {
    packet(0, &[b"\x03", text.as_bytes()].concat())
}

fn ok(sequence: u8) -> Vec<u8> {
    packet(sequence, &[0, 0, 0, 2, 0, 0, 0])
}

/// Feeds the bytes of the client or the server, `step` at a time, and returns the bytes forwarded
/// to the other side.
fn feed(dialog: &mut Dialog, client: bool, bytes: &[u8], step: usize) -> Vec<u8> {
    let mut out = Vec::new();
    for mut chunk in bytes.chunks(step) {
        loop {
            let taken = if client {
                dialog.from_client.buffer.push(chunk)
            } else {
                dialog.from_server.buffer.push(chunk)
            };
            chunk = &chunk[taken..];
            dialog.scan().unwrap();
            let from = if client {
                &mut dialog.from_client
            } else {
                &mut dialog.from_server
            };
            out.extend_from_slice(from.buffer.cleared());
            from.buffer.sent(from.buffer.cleared().len());
            if chunk.is_empty() || taken == 0 {
                break;
            }
        }
    }
    out
}

#[test]
fn a_command_waits_until_the_one_before_is_answered() {
    for step in [1, 3, 1000] {
        let mut dialog = dialog();
        let (first, second) = (query("select 1"), query("select 2"));
        let both = [first.clone(), second.clone()].concat();
        assert_eq!(feed(&mut dialog, true, &both, step), first);
        assert!(dialog.is_answering());
        assert_eq!(feed(&mut dialog, false, &ok(1), step), ok(1));
        assert_eq!(dialog.from_client.buffer.cleared(), second);
    }
}

#[test]
fn commands_without_an_answer_do_not_block() {
    let mut dialog = dialog();
    let bytes = [
        packet(0, b"\x19\x01\0\0\0"),
        packet(0, b"\x18data"),
        packet(0, b"\x0e"),
    ];
    assert_eq!(feed(&mut dialog, true, &bytes.concat(), 2), bytes.concat());
    assert!(dialog.is_answering());
}

#[test]
fn a_ticket_goes_to_the_server_and_its_answer_is_held() {
    let mut dialog = dialog();
    let show = query("set @fence_ticket = 'lk1.a'");
    assert_eq!(feed(&mut dialog, true, &show, 1), show);
    assert_eq!(feed(&mut dialog, false, &ok(1), 1), b"");
    let (held, special) = dialog.held().unwrap();
    assert_eq!(special, &Special::Show("lk1.a".into()));
    assert_eq!((held.sequence, held.done), (1, Some(2)));
    dialog.forward_held();
    assert_eq!(dialog.from_server.buffer.cleared(), ok(1));
    assert!(!dialog.is_answering());
}

#[test]
fn a_refused_command_is_discarded_and_answered() {
    for text in ["xa start 'x'", "select 1; set @fence_ticket = 'lk1.a'"] {
        let mut dialog = dialog();
        let ping = packet(0, b"\x0e");
        let bytes = [query(text), ping.clone()].concat();
        assert_eq!(feed(&mut dialog, true, &bytes, 5), b"");
        let (_, sequence) = dialog.refused().unwrap();
        assert_eq!(sequence, 1);
        dialog.scan().unwrap();
        assert_eq!(dialog.from_client.buffer.cleared(), ping);
    }
    for code in [0x12, 0x15, 0x1e] {
        let mut dialog = dialog();
        feed(&mut dialog, true, &packet(0, &[code, 1, 2, 3]), 9);
        assert_eq!(dialog.refused(), Some((Refused::Replication, 1)));
    }
}

#[test]
fn a_refusal_keeps_an_earlier_unsent_command() {
    let mut dialog = dialog();
    let (close, ping) = (packet(0, b"\x19\x01\0\0\0"), packet(0, b"\x0e"));
    let bytes = [close.clone(), query("xa start 'x'"), ping.clone()].concat();
    assert_eq!(feed(&mut dialog, true, &bytes, bytes.len()), close);
    dialog.scan().unwrap();
    assert_eq!(dialog.refused(), Some((Refused::Xa, 1)));
    dialog.scan().unwrap();
    assert_eq!(dialog.from_client.buffer.cleared(), ping);
}

#[test]
fn execute_after_a_refused_prepare_is_refused() {
    let mut dialog = dialog();
    let prepare = |text: &str| packet(0, &[b"\x16", text.as_bytes()].concat());
    let last = |code: u8| packet(0, &[code, 0xff, 0xff, 0xff, 0xff, 0, 1, 0, 0, 0]);
    let refused = [prepare("set @fence_ticket = 'lk1.a'"), last(0x17)].concat();
    assert_eq!(feed(&mut dialog, true, &refused, 3), b"");
    assert_eq!(dialog.refused(), Some((Refused::Misplaced, 1)));
    dialog.scan().unwrap();
    assert_eq!(dialog.refused(), Some((Refused::NotPrepared, 1)));
    assert_eq!(feed(&mut dialog, true, &last(0xfa), 3), b"");
    assert_eq!(dialog.refused(), Some((Refused::NotPrepared, 1)));
    let right = [last(0x18), last(0x19), prepare("select 1")].concat();
    assert_eq!(feed(&mut dialog, true, &right, 3), prepare("select 1"));
    let prepared = packet(1, &[0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    feed(&mut dialog, false, &prepared, 100);
    assert_eq!(feed(&mut dialog, true, &last(0x17), 3), last(0x17));
}

#[test]
fn a_refusal_follows_the_commands_last_packet() {
    let mut dialog = dialog();
    let mut text = b"\x03xa start '".to_vec();
    text.resize(PAYLOAD_MAX, b'x');
    let mut bytes = vec![0xff, 0xff, 0xff, 0];
    bytes.extend_from_slice(&text);
    bytes.extend(packet(1, b"tail'"));
    assert_eq!(feed(&mut dialog, true, &bytes, 20_000), b"");
    assert_eq!(dialog.refused(), Some((Refused::Xa, 2)));
}

#[test]
fn a_multi_packet_statement_is_forwarded_whole() {
    let mut dialog = dialog();
    let mut text = b"\x03insert into t values ('".to_vec();
    text.resize(PAYLOAD_MAX, b'x');
    let mut bytes = vec![0xff, 0xff, 0xff, 0];
    bytes.extend_from_slice(&text);
    // This packet continues a long query, although it looks like a new command that presents a
    // ticket.
    bytes.extend(packet(1, b"\x03set @fence_ticket = 'lk1.a'"));
    assert_eq!(feed(&mut dialog, true, &bytes, 20_000), bytes);
    assert!(dialog.held().is_none() && dialog.is_answering());
}

#[test]
fn a_file_is_forwarded_until_its_empty_packet() {
    let mut dialog = dialog();
    feed(
        &mut dialog,
        true,
        &query("load data local infile 'f' into table t"),
        100,
    );
    let ask = packet(1, b"\xfbf");
    assert_eq!(feed(&mut dialog, false, &ask, 1), ask);
    // An uploaded file may contain anything, even bytes that look like a command with sequence
    // number 0.
    let file = [
        packet(2, b"\x03set @fence_ticket = 'x'"),
        packet(0, b"\x01"),
        packet(4, b""),
    ];
    let next = packet(0, b"\x0e");
    let sent = feed(
        &mut dialog,
        true,
        &[file.concat(), next.clone()].concat(),
        3,
    );
    assert_eq!(sent, file.concat());
    assert_eq!(feed(&mut dialog, false, &ok(5), 1), ok(5));
    assert_eq!(dialog.from_client.buffer.cleared(), next);
}

#[test]
fn an_empty_packet_behind_a_full_one_does_not_end_a_file() {
    let mut dialog = dialog();
    let load = query("load data local infile 'f' into table t");
    feed(&mut dialog, true, &load, 100);
    feed(&mut dialog, false, &packet(1, b"\xfbf"), 100);
    let mut file = vec![0xff, 0xff, 0xff, 2];
    file.resize(HEADER_BYTES + PAYLOAD_MAX, b'x');
    file.extend([packet(3, b""), packet(4, b"")].concat());
    assert_eq!(feed(&mut dialog, true, &file, 20_000), file);
    assert_eq!(feed(&mut dialog, false, &ok(5), 1), ok(5));
    assert!(!dialog.is_answering());
}

#[test]
fn a_change_of_user_is_a_login_whose_end_is_held() {
    let mut dialog = dialog();
    let change = packet(0, b"\x11app\0");
    assert_eq!(feed(&mut dialog, true, &change, 4), change);
    let ask = packet(1, b"\xfemysql_native_password\0nonce\0");
    assert_eq!(feed(&mut dialog, false, &ask, 4), ask);
    let proof = packet(2, b"\x03proof");
    // A pipelined command waits for the end of the login.
    let ahead = [proof.clone(), query("update t set v = 1")].concat();
    assert_eq!(feed(&mut dialog, true, &ahead, 4), proof);
    assert_eq!(feed(&mut dialog, false, &ok(3), 4), b"");
    assert_eq!(dialog.held().unwrap().1, &Special::ChangeUser);
}

#[test]
fn unsolicited_server_packets_are_forwarded() {
    let mut dialog = dialog();
    let bye = packet::error(0, 1927, "70100", "Connection was killed");
    assert_eq!(feed(&mut dialog, false, &bye, 2), bye);
}

#[test]
fn ticket_is_found_after_query_attributes() {
    let dialect = Dialect {
        query_attributes: true,
        ..Dialect::default()
    };
    let mut dialog = Dialog::new(dialect, b"", b"");
    // A query with one attribute, such as tracing adds. The attributes' types and names come before
    // their values.
    let attributes = b"\x03\x01\x01\x00\x01\xfe\x00\x0btraceparent\x0300-";
    let show = [&attributes[..], b"set @fence_ticket = 'lk1.a'"].concat();
    let show = packet(0, &show);
    assert_eq!(feed(&mut dialog, true, &show, 7), show);
    assert_eq!(feed(&mut dialog, false, &ok(1), 7), b"");
    let special = dialog.held().unwrap().1;
    assert_eq!(special, &Special::Show("lk1.a".to_owned()));
}

#[test]
fn a_lock_wait_timeout_is_reported_once() {
    let mut dialog = dialog();
    for (code, noticed) in [(1205, true), (3572, true), (1213, false)] {
        feed(&mut dialog, true, &query("update t set v = 1"), 100);
        let before = dialog.answers();
        feed(
            &mut dialog,
            false,
            &packet::error(1, code, "HY000", "no"),
            3,
        );
        assert_ne!(dialog.answers(), before);
        assert_eq!(dialog.take_gave_up(), noticed, "{code}");
        assert!(!dialog.take_gave_up());
    }
}
