//! Tests of the scanner for a server's replies.

use super::*;

fn feed(from_server: &mut FromServer, bytes: &[u8], step: usize) -> Vec<u8> {
    let mut out = Vec::new();
    for mut chunk in bytes.chunks(step) {
        while !chunk.is_empty() {
            let taken = from_server.buffer.push(chunk);
            chunk = &chunk[taken..];
            from_server.scan();
            out.extend_from_slice(from_server.buffer.cleared());
            from_server.buffer.sent(from_server.buffer.cleared().len());
            if from_server.stopped().is_some() && taken == 0 {
                return out;
            }
        }
    }
    out
}

/// Returns one reply of each kind that a server sends.
fn all_kinds() -> Vec<u8> {
    let mut bytes = b"+OK\r\n-ERR no such key\r\n:1\r\n$-1\r\n*-1\r\n$0\r\n\r\n".to_vec();
    bytes.extend(b"*2\r\n*1\r\n$3\r\na\r\n\r\n%1\r\n+k\r\n~2\r\n#t\r\n_\r\n,1.5\r\n(123\r\n");
    bytes.extend(b"|1\r\n+ttl\r\n:3\r\n*1\r\n|1\r\n+a\r\n+b\r\n+c\r\n=7\r\ntxt:abc\r\n");
    bytes.extend(b">2\r\n+message\r\n$4\r\nnope\r\n");
    bytes.extend(format!("-ERR {}\r\n", "x".repeat(50_000)).bytes());
    bytes.extend(format!("+{}\r\n", "y".repeat(50_000)).bytes());
    bytes.extend(
        format!(
            "$100000\r\n{}\r\n",
            "-NOPERM key ".repeat(10_000).get(..100_000).unwrap()
        )
        .bytes(),
    );
    bytes
}

#[test]
fn replies_pass_unchanged_in_any_chunk_size() {
    let bytes = all_kinds();
    for step in [1, 3, 7, 4096, bytes.len()] {
        let mut from_server = FromServer::new();
        assert!(
            feed(&mut from_server, &bytes, step) == bytes,
            "in steps of {step}"
        );
        assert!(!from_server.blind && from_server.elements == 0 && !from_server.line);
    }
}

#[test]
fn an_echo_matches_only_a_top_level_reply() {
    let mut bytes = all_kinds();
    bytes.extend(b"*1\r\n$4\r\nnope\r\n");
    let before = bytes.len();
    bytes.extend(b"$4\r\nnope\r\n:7\r\n");
    for step in [1, 5, bytes.len()] {
        let mut from_server = FromServer::new();
        from_server.wait_for(Awaited::Echo("nope".into()));
        let out = feed(&mut from_server, &bytes, step);
        assert_eq!(out.len(), before);
        assert_eq!(from_server.take_out(), Some(Stop::Echoed));
        from_server.wait_for(Awaited::Next);
        from_server.scan();
        assert_eq!(from_server.take_out(), Some(Stop::Reply(Value::Number(7))));
    }
}

#[test]
fn a_push_is_not_the_awaited_reply() {
    let mut from_server = FromServer::new();
    from_server.wait_for(Awaited::Next);
    from_server
        .buffer
        .push(b">2\r\n+invalidate\r\n*1\r\n+k\r\n+OK\r\n");
    from_server.scan();
    assert_eq!(from_server.buffer.cleared().len(), 25);
    from_server.buffer.sent(25);
    assert_eq!(
        from_server.take_out(),
        Some(Stop::Reply(Value::Text(b"OK".to_vec())))
    );
}

#[test]
fn refusals_of_keys_are_found_at_any_depth_and_counted() {
    let mut from_server = FromServer::new();
    let denied = b"-NOPERM this user has no permissions to access one of the keys\r\n";
    from_server
        .buffer
        .push(&[b"*2\r\n", &denied[..], b"+OK\r\n", &denied[..]].concat());
    from_server.scan();
    from_server.buffer.sent(4);
    assert_eq!(from_server.take_out(), Some(Stop::Denied));
    from_server.scan();
    assert_eq!(from_server.buffer.cleared(), b"+OK\r\n");
    from_server.buffer.sent(5);
    assert_eq!(from_server.take_out(), Some(Stop::Denied));
    assert!(from_server.elements == 0);
    from_server.wait_for(Awaited::Echo("abc".into()));
    from_server
        .buffer
        .push(b"-ERR unknown command 'FENCE', with args\r\n-ERR unknown 'abc'\r\n");
    from_server.scan();
    assert_eq!(from_server.take_out(), Some(Stop::NotTaken));
    from_server.scan();
    assert_eq!(from_server.take_out(), Some(Stop::Refused));
}

#[test]
fn a_redirection_is_found_in_any_chunk_size() {
    for order in ["-MOVED 1 :6379\r\n", "!9\r\nASK 1 a:1\r\n"] {
        let before = "*3\r\n!7\r\nERR a:1\r\n";
        for step in [1, 4096] {
            let mut from_server = FromServer::new();
            let bytes = format!("{before}{order}:1\r\n");
            let passed = feed(&mut from_server, bytes.as_bytes(), step);
            assert_eq!(passed, before.as_bytes());
            assert_eq!(from_server.take_out(), Some(Stop::Redirect));
            assert_eq!(from_server.buffer.filled(), b":1\r\n");
        }
    }
}

#[test]
fn only_replies_to_the_client_are_counted() {
    let mut from_server = FromServer::new();
    assert!(from_server.has_answered(0) && !from_server.has_answered(1));
    feed(
        &mut from_server,
        b"+OK\r\n*2\r\n:1\r\n:2\r\n>2\r\n+message\r\n+x\r\n",
        5,
    );
    assert!(from_server.has_answered(2) && !from_server.has_answered(3));
    // The scanner does not count the reply to the gateway's own command among the client's
    // replies.
    from_server.wait_for(Awaited::Next);
    feed(&mut from_server, b":7\r\n", 5);
    assert_eq!(from_server.take_out(), Some(Stop::Reply(Value::Number(7))));
    assert!(!from_server.has_answered(3));
}

#[test]
fn a_forbidden_command_keeps_the_servers_error() {
    let forbidden = b"-NOPERM this user has no permissions to run the 'flushall' command\r\n";
    let mut from_server = FromServer::new();
    from_server.wait_for(Awaited::Echo("abc".into()));
    from_server
        .buffer
        .push(&[&forbidden[..], b"$3\r\nabc\r\n"].concat());
    from_server.scan();
    let line = forbidden[..forbidden.len() - 2].to_vec();
    assert_eq!(from_server.take_out(), Some(Stop::Forbidden(line)));
    from_server.scan();
    assert_eq!(from_server.take_out(), Some(Stop::Echoed));
}

#[test]
fn deep_nesting_and_huge_lengths_take_no_memory() {
    let mut from_server = FromServer::new();
    let nested = b"*1\r\n".repeat(1_000_000);
    assert_eq!(feed(&mut from_server, &nested, 4096).len(), nested.len());
    for bomb in [
        &b"*9223372036854775807\r\n"[..],
        b"$9223372036854775807\r\n",
        b"%9223372036854775807\r\n",
    ] {
        let mut from_server = FromServer::new();
        assert_eq!(
            feed(&mut from_server, &bomb.repeat(3), 7).len(),
            bomb.len() * 3
        );
    }
    let mut from_server = FromServer::new();
    assert_eq!(feed(&mut from_server, b"HTTP/1.1 400\r\n", 4).len(), 14);
    assert!(from_server.is_blind());
}
