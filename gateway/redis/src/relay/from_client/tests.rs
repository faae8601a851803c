//! Tests of the scanner for a Redis client's commands.

use super::*;
use crate::wire::resp::command;

/// Feeds the client's bytes `step` at a time, and returns the bytes forwarded before the first
/// command that the gateway intercepts.
fn feed(from_client: &mut FromClient, bytes: &[u8], step: usize) -> Vec<u8> {
    let mut out = Vec::new();
    for mut chunk in bytes.chunks(step) {
        while !chunk.is_empty() {
            let taken = from_client.buffer.push(chunk);
            chunk = &chunk[taken..];
            from_client.scan();
            out.extend_from_slice(from_client.buffer.cleared());
            from_client.buffer.sent(from_client.buffer.cleared().len());
            assert!(from_client.buffer.filled().len() <= RELAY_BUFFER_BYTES);
            if from_client.stopped().is_some() && taken == 0 {
                return out;
            }
        }
    }
    out
}

#[test]
fn commands_pass_unchanged_in_any_chunk_size() {
    let mut bytes = command(&["SET", "k", "v"]);
    bytes.extend(b"PING\r\nget \"a b\"\r\n\r\n*0\r\n*-1\r\n");
    bytes.extend(command(&["SET", "k", &"x".repeat(100_000)]));
    bytes.extend(command(&["FENCE"]));
    bytes.extend(command(&["FENCE", "TICKET", &"x".repeat(50_000)]));
    bytes.extend(command(&["CLIENT", "SETNAME", "FENCE"]));
    bytes.extend(command(&["", ""]));
    bytes.extend(vec![b'x'; 50_000]);
    bytes.extend(b"\nPING\r\n");
    for step in [1, 3, 7, 4096, bytes.len()] {
        let mut from_client = FromClient::new(Filter::new("gw"));
        assert!(
            feed(&mut from_client, &bytes, step) == bytes,
            "in steps of {step}"
        );
        assert!(!from_client.blind);
    }
}

#[test]
fn a_ticket_is_seen_after_a_million_arguments() {
    const COUNT: usize = 1_100_000;
    let mut bytes = format!("*{COUNT}\r\n").into_bytes();
    bytes.extend(b"$1\r\nx\r\n".repeat(COUNT));
    let before = bytes.len();
    bytes.extend(command(&["FENCE", "TICKET", "lk1.a"]));
    let mut from_client = FromClient::new(Filter::new("gw"));
    assert_eq!(feed(&mut from_client, &bytes, 4096).len(), before);
    assert_eq!(
        from_client.stopped().unwrap().command,
        Intercepted::Tickets("lk1.a".into())
    );
}

#[test]
fn a_ticket_holds_back_later_commands() {
    for show in [
        command(&["FENCE", "TICKET", "lk1.a"]),
        command(&["fence", "Ticket", "lk1.a"]),
        b"fence ticket lk1.a\r\n".to_vec(),
    ] {
        let before = command(&["GET", "k"]);
        let after = command(&["SET", "k", "v"]);
        let mut from_client = FromClient::new(Filter::new("gw"));
        let bytes = [before.clone(), show, after.clone()].concat();
        assert_eq!(feed(&mut from_client, &bytes, 5), before);
        assert_eq!(
            from_client.stopped().unwrap().command,
            Intercepted::Tickets("lk1.a".into())
        );
        from_client.take_out();
        from_client.scan();
        assert_eq!(from_client.buffer.cleared(), after);
    }
}

#[test]
fn ticket_arguments_are_joined_into_one_set() {
    for (words, tickets) in [
        (&["FENCE", "TICKET", "lk1.a", "lk1.b"][..], "lk1.a lk1.b"),
        (&["FENCE", "TICKET", "lk1.a lk1.b"], "lk1.a lk1.b"),
        (&["FENCE", "TICKET"], ""),
        (&["FENCE", "TICKET", ""], ""),
    ] {
        let mut from_client = FromClient::new(Filter::new("gw"));
        from_client.buffer.push(&command(words));
        from_client.scan();
        assert_eq!(
            from_client.stopped().unwrap().command,
            Intercepted::Tickets(tickets.into())
        );
    }
}

#[test]
fn transactions_and_muted_replies_are_noted() {
    let mut from_client = FromClient::new(Filter::new("gw"));
    let mut after = |words: &[&str]| {
        from_client.buffer.push(&command(words));
        from_client.scan();
        from_client.buffer.sent(from_client.buffer.cleared().len());
        (from_client.in_multi(), from_client.is_muted())
    };
    assert_eq!(after(&["multi"]), (true, false));
    assert_eq!(after(&["EXEC", "x"]), (true, false));
    assert_eq!(after(&["EXEC"]), (false, false));
    assert_eq!(after(&["CLIENT", "REPLY", "off"]), (false, true));
    assert_eq!(after(&["CLIENT", "REPLY", "skip"]), (false, true));
    assert_eq!(after(&["CLIENT", "REPLY", "ON"]), (false, false));
    after(&["MULTI"]);
    assert_eq!(after(&["RESET"]), (false, false));
}

#[test]
fn malformed_or_huge_input_is_streamed_unread() {
    for hostile in [
        &b"*1\r\n:5\r\n"[..],
        b"*99999999999\r\n",
        b"*1\r\n$-5\r\n",
        b"*+1\r\n",
        b"*11111111111111111111111111111111111111111",
        b"*1\r\n$99999999999999999999999999999999999",
        b"*2\r\n$3\r\nGET\r\n$x\r\n",
    ] {
        let mut from_client = FromClient::new(Filter::new("gw"));
        let bytes = [hostile, &command(&["FENCE", "TICKET", "x"])].concat();
        assert_eq!(feed(&mut from_client, &bytes, 3), bytes);
        assert!(from_client.blind);
    }
    let mut from_client = FromClient::new(Filter::new("gw"));
    let bomb = [
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$536870912\r\n".to_vec(),
        vec![1; 300_000],
    ];
    let bomb = bomb.concat();
    assert_eq!(feed(&mut from_client, &bomb, 1000).len(), bomb.len());
    assert!(from_client.buffer.is_passing());
}

#[test]
fn no_spelling_of_the_gateways_own_login_is_forwarded() {
    let padding = " ".repeat(COMMAND_LOOK_BYTES + 1);
    let (own, unreadable) = (Intercepted::OwnCredentials, Intercepted::Unreadable);
    for (bytes, expected) in [
        (command(&["auth", "gw", "pw"]), &own),
        (
            command(&["HELLO", "3", "SETNAME", "x", "AUTH", "gw", "pw"]),
            &own,
        ),
        (b"AUTH gw pw\r\n".to_vec(), &own),
        (b"\x0bAU\"TH\" \"\\x67w\" 'pw'\n".to_vec(), &own),
        (format!("{padding}AUTH gw pw\n").into_bytes(), &unreadable),
        (
            command(&["HELLO", "3", "SETNAME", &padding, "AUTH", "gw", "pw"]),
            &unreadable,
        ),
        (
            b"*3\rx$4\r\nAUTH\r\n$2\r\ngw\r\n$2\r\npw\r\n".to_vec(),
            &unreadable,
        ),
        (
            b"*3\r\n$4\r\nAUTH\r\n$2\rxgw\r\n$2\r\npw\r\n".to_vec(),
            &unreadable,
        ),
    ] {
        let mut from_client = FromClient::new(Filter::new("gw"));
        assert_eq!(feed(&mut from_client, &bytes, 1), b"");
        assert_eq!(&from_client.stopped().unwrap().command, expected);
    }
    for bytes in [command(&["AUTH", "app", "gw"]), command(&["AUTH", "gw"])] {
        let mut from_client = FromClient::new(Filter::new("gw"));
        assert_eq!(feed(&mut from_client, &bytes, 1), bytes);
    }
}
