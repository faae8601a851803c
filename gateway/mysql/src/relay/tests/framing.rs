//! Tests of the packets that the relay forwards, holds back and drops.

use gateway_core::admission::login::UserName;

use super::*;
use crate::wire::messages;
use crate::wire::packet::PAYLOAD_MAX;

fn ok(sequence: u8) -> Vec<u8> {
    packet::ok(sequence, IDLE)
}

/// Builds a packet of the maximum size, which the next one continues.
fn full(sequence: u8, beginning: &[u8]) -> Vec<u8> {
    let mut bytes = [&[0xff, 0xff, 0xff, sequence], beginning].concat();
    bytes.resize(HEADER_BYTES + PAYLOAD_MAX, b'x');
    bytes
}

#[test]
fn a_command_waits_until_the_one_before_is_answered() {
    for step in [1, 3, 1000] {
        let mut bench = Bench::new();
        let (first, second) = (query("select 1"), query("select 2"));
        assert_eq!(bench.client(&[&first[..], &second].concat(), step), first);
        assert_eq!(bench.server(&ok(1), step), ok(1));
        assert_eq!(bench.to_server, second);
    }
}

#[test]
fn commands_without_an_answer_do_not_block() {
    let bytes = [&b"\x19\x01\0\0\0"[..], b"\x18data", b"\x0e"].map(|it| packet(0, it));
    assert_eq!(Bench::new().client(&bytes.concat(), 2), bytes.concat());
}

#[test]
fn a_refused_command_is_dropped_and_answered() {
    let (close, ping) = (packet(0, b"\x19\x01\0\0\0"), packet(0, b"\x0e"));
    for (command, why) in [
        (
            query("do 1; set @fence_transaction_ticket = 'a'"),
            Refused::Misplaced,
        ),
        (packet(0, b"\x16xa start 'x'"), Refused::Xa),
        (packet(0, b"\x12binlog"), Refused::Replication),
    ] {
        for step in [1, 1000] {
            let mut bench = Bench::new();
            let sent = bench.client(&[&close[..], &command, &ping].concat(), step);
            assert_eq!(sent, [&close[..], &ping].concat());
            assert_eq!(bench.to_client, messages::refused(1, why.clone()));
        }
    }
}

#[test]
fn execute_after_a_refused_prepare_is_refused() {
    let mut bench = Bench::new();
    let prepare = |text: &str| packet(0, &[b"\x16", text.as_bytes()].concat());
    let last = |code: u8| packet(0, &[code, 0xff, 0xff, 0xff, 0xff, 0, 1, 0, 0, 0]);
    let refused = [prepare(&present("a")), last(0x17), last(0xfa)];
    assert_eq!(bench.client(&refused.concat(), 3), b"");
    let errors = [
        Refused::Misplaced,
        Refused::NotPrepared,
        Refused::NotPrepared,
    ];
    let errors = errors.map(|why| messages::refused(1, why));
    assert_eq!(bench.to_client, errors.concat());
    let right = [last(0x18), last(0x19), prepare("select 1")].concat();
    assert_eq!(bench.client(&right, 3), prepare("select 1"));
    bench.server(&packet(1, &[0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]), 100);
    assert_eq!(bench.client(&last(0x17), 3), last(0x17));
}

#[test]
fn a_refusal_follows_the_commands_last_packet() {
    for (head, why) in [
        ("\x03set @fence_transaction_ticket = '", Refused::Misplaced),
        ("\x03set @fence_ticket = '", Refused::SessionTicket),
    ] {
        let mut bench = Bench::new();
        let bytes = [full(0, head.as_bytes()), packet(1, b"tail'")].concat();
        assert_eq!(bench.client(&bytes, 1000), b"");
        assert_eq!(bench.to_client, messages::refused(2, why));
    }
}

#[test]
fn a_multi_packet_statement_is_forwarded_whole() {
    let mut bench = Bench::new();
    // The second packet looks like a new command that presents a ticket.
    let tail = packet(1, b"\x03set @fence_ticket = 'a'");
    let bytes = [full(0, b"\x03insert into t values ('"), tail].concat();
    assert!(bench.client(&bytes, 1000) == bytes);
    assert_eq!(bench.server(&ok(2), 1), ok(2));
}

#[test]
fn a_file_is_forwarded_until_its_empty_packet() {
    // A file may contain anything, even bytes that look like a command.
    let command = packet(2, b"\x03set @fence_ticket = 'x'");
    for first in [
        [command, packet(3, b"\x01")].concat(),
        [full(2, b""), packet(3, b"")].concat(),
    ] {
        let mut bench = Bench::new();
        bench.client(&query("load data local infile 'f' into table t"), 100);
        let (ask, ping) = (packet(1, b"\xfbf"), packet(0, b"\x0e"));
        assert_eq!(bench.server(&ask, 1), ask);
        let file = [first, packet(4, b"")].concat();
        assert!(bench.client(&[&file[..], &ping].concat(), 999) == file);
        assert_eq!(bench.server(&ok(5), 1), ok(5));
        assert_eq!(bench.to_server, ping);
    }
}

#[test]
fn a_held_command_is_refused_only_if_the_server_has_not_begun_it() {
    let load = query("load data local infile 'f' into table t");
    for (has_begun, held, code) in [
        (false, load.clone(), "#FN004"),
        (true, packet(3, b""), "#08006"),
    ] {
        let mut bench = Bench::new();
        if has_begun {
            bench.client(&load, 100);
            bench.server(&packet(1, b"\xfbf"), 100);
            bench.client(&packet(2, b"1\n"), 100);
        }
        bench.relay.up.push(&held);
        bench.relay.advance();
        bench.relay.refuse_held_input(&overtaken());
        bench.advance();
        let answer = String::from_utf8_lossy(&bench.to_client);
        assert!(
            answer.contains(code) && bench.to_server.is_empty(),
            "{answer}"
        );
    }
}

#[test]
fn a_change_of_user_is_a_login_whose_end_is_held() {
    let mut bench = Bench::new();
    let change = packet(0, b"\x11app\0");
    let fenced = packet(0, b"\x11lk~17~nightly~app\0");
    assert_eq!(bench.client(&fenced, 4), change);
    let ask = packet(1, b"\xfemysql_native_password\0nonce\0");
    assert_eq!(bench.server(&ask, 4), ask);
    let proof = packet(2, b"\x03proof");
    assert_eq!(
        bench.client(&[proof.clone(), query(WRITE)].concat(), 4),
        proof
    );
    assert_eq!(bench.server(&ok(3), 4), b"");
    let name = UserName::parse(b"lk~17~nightly~app").unwrap();
    assert_eq!(bench.grant(), Request::Welcome(name));
    assert_eq!((bench.to_client, bench.to_server), (ok(3), query(WRITE)));
}

#[test]
fn an_unsolicited_error_is_forwarded_and_ends_the_session() {
    let mut bench = Bench::new();
    let bye = packet::error(0, 1927, "70100", "Connection was killed");
    assert_eq!(bench.server(&bye, 2), bye);
    assert_eq!(bench.client(&query(WRITE), 100), b"");
}

#[test]
fn ticket_is_found_after_query_attributes() {
    let dialect = Dialect {
        query_attributes: true,
        ..Dialect::default()
    };
    let mut bench = Bench::with(Options {
        dialect,
        ..Options::default()
    });
    // A query with one attribute, such as tracing adds. The attributes' types and names come before
    // their values.
    let attributes = b"\x03\x01\x01\x00\x01\xfe\x00\x0btraceparent\x0300-";
    let show = packet(0, &[&attributes[..], present("a").as_bytes()].concat());
    assert_eq!(bench.client(&show, 7), show);
    assert_eq!(bench.server(&ok(1), 7), b"");
    assert!(matches!(bench.grant(), Request::Admit { tickets, .. } if tickets == "a"));
}

#[test]
fn a_client_that_reads_no_refusals_is_not_read_either() {
    let mut relay = Bench::new().relay;
    let command = packet(0, b"\x12");
    let count = (0..RELAY_BUFFER_BYTES).take_while(|_| {
        relay.advance();
        relay.up.push(&command) == command.len()
    });
    assert!(count.count() < RELAY_BUFFER_BYTES);
}

#[test]
fn eof_waits_until_the_last_pipelined_command_is_forwarded() {
    let mut bench = Bench::new();
    bench.client(&query(WRITE).repeat(2), 1000);
    assert!(!bench.relay.may_close_server());
    bench.server(&packet::ok(1, IDLE), 1000);
    assert!(bench.relay.may_close_server() && !bench.relay.is_at_rest());
}
