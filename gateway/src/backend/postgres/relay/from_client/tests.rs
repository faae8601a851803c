//! Tests of how a PostgreSQL client's messages are classified, in chunks of any size.

use super::*;
use crate::backend::postgres::wire::messages::{message, parse, query};
use crate::limits::{STATEMENT_LOOK_BYTES, TICKET_STATEMENTS_MAX};

/// Feeds the client's bytes `step` at a time, and returns the bytes forwarded before the first
/// message that the gateway intercepts.
fn feed(from_client: &mut FromClient, idle: &mut Idle, bytes: &[u8], step: usize) -> Vec<u8> {
    let mut out = Vec::new();
    for mut chunk in bytes.chunks(step) {
        while !chunk.is_empty() {
            let taken = from_client.buffer.push(chunk);
            chunk = &chunk[taken..];
            from_client.scan(
                idle,
                "",
                &TicketInjection::default(),
                &mut ReadOnly::default(),
            );
            out.extend_from_slice(from_client.buffer.cleared());
            from_client.buffer.sent(from_client.buffer.cleared().len());
            if from_client.stopped().is_some() && taken == 0 {
                return out;
            }
        }
    }
    out
}

#[test]
fn ordinary_messages_pass_unchanged() {
    let mut bytes = query("select 1");
    bytes.extend(parse(b"s", "update t set a = $1"));
    bytes.extend(message(b'B', b"\0s\0\0\0\0\0\0\0"));
    bytes.extend(message(b'?', &[7; 100_000]));
    bytes.extend(query(&"x".repeat(200_000)));
    bytes.extend(message(b'S', b""));
    for step in [1, 3, 7, 4096, bytes.len()] {
        let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
        let out = feed(&mut from_client, &mut idle, &bytes, step);
        assert!(out == bytes, "in steps of {step}");
    }
}

#[test]
fn a_ticket_holds_back_later_messages() {
    let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
    let mut bytes = query("select 1");
    let before = bytes.clone();
    bytes.extend(query("set fence.ticket = 'lk1.a'"));
    bytes.extend(query("update t set a = 1"));
    let out = feed(&mut from_client, &mut idle, &bytes, 5);
    assert_eq!(out, before);
    let Some(Stop::Show(SessionTickets {
        tickets,
        form: Form::Query,
        total,
    })) = from_client.stopped()
    else {
        panic!("{from_client:?}");
    };
    assert_eq!(tickets, "lk1.a");
    let total = *total;
    from_client.take_out(total);
    from_client.scan(
        &mut idle,
        "lk1.a",
        &TicketInjection::default(),
        &mut ReadOnly::default(),
    );
    assert_eq!(from_client.buffer.cleared(), query("update t set a = 1"));
}

#[test]
fn an_overlong_statement_name_is_a_violation() {
    let name = [b'n'; STATEMENT_LOOK_BYTES + 1];
    let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
    let out = feed(
        &mut from_client,
        &mut idle,
        &parse(&name, "prepare transaction 'x'"),
        4096,
    );
    assert!(out.is_empty());
    assert!(matches!(from_client.stopped(), Some(Stop::Violation(_))));
}

/// Lets the client execute the prepared statement `s1`, in a session that has another ticket than
/// that statement presents.
fn execute_s1(from_client: &mut FromClient, idle: &mut Idle) {
    let bind = message(b'B', b"\0s1\0\0\0\0\0\0\0");
    from_client.buffer.push(&bind);
    let (injection, read_only) = (TicketInjection::default(), &mut ReadOnly::default());
    from_client.scan(idle, "lk1.b", &injection, read_only);
}

#[test]
fn executing_a_prepared_ticket_presents_it() {
    let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
    from_client.remember(b"s1", "lk1.a");
    execute_s1(&mut from_client, &mut idle);
    assert!(matches!(
        from_client.stopped(),
        Some(Stop::Show(SessionTickets {
            form: Form::Bind(_),
            ..
        }))
    ));
    let mut from_client = FromClient::new(b"");
    from_client.remember(b"s1", "lk1.a");
    from_client.buffer.push(&parse(b"s1", "select 1"));
    execute_s1(&mut from_client, &mut idle);
    assert!(from_client.stopped().is_none());
}

#[test]
fn each_later_bind_presents_a_prepared_ticket_again() {
    let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
    from_client.remember(b"s1", "lk1.a");
    let bind = message(b'B', b"\0s1\0\0\0\0\0\0\0");
    let mut shows = || {
        from_client.buffer.push(&bind);
        let (injection, mut read_only) = (TicketInjection::default(), ReadOnly::default());
        from_client.scan(&mut idle, "lk1.a", &injection, &mut read_only);
        from_client.buffer.sent(from_client.buffer.cleared().len());
        let shows = from_client.stopped().is_some();
        if shows {
            from_client.take_out(bind.len());
        }
        idle.sent(b'S');
        shows
    };
    assert!(!shows(), "it was shown when it was prepared");
    assert!(shows() && shows());
}

#[test]
fn closing_a_ticket_statement_frees_its_slot() {
    let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
    for number in 0..TICKET_STATEMENTS_MAX {
        assert!(from_client.can_remember(b"new"));
        from_client.remember(format!("s{number}").as_bytes(), "lk1.a");
    }
    assert!(!from_client.can_remember(b"new") && from_client.can_remember(b"s1"));
    from_client.buffer.push(&message(b'C', b"Ss1\0"));
    from_client.scan(
        &mut idle,
        "",
        &TicketInjection::default(),
        &mut ReadOnly::default(),
    );
    assert!(from_client.can_remember(b"new"));
}

#[test]
fn an_impossible_length_is_a_violation() {
    let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
    from_client.buffer.push(b"Q\xff\xff\xff\xff");
    from_client.scan(
        &mut idle,
        "",
        &TicketInjection::default(),
        &mut ReadOnly::default(),
    );
    assert!(matches!(from_client.stopped(), Some(Stop::Violation(_))));
}

#[test]
fn a_message_of_maximum_length_is_streamed() {
    let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
    let mut bytes = b"d\x7f\xff\xff\xff".to_vec();
    bytes.resize(300_000, 1);
    assert_eq!(
        feed(&mut from_client, &mut idle, &bytes, 1000).len(),
        bytes.len()
    );
    assert!(from_client.buffer.is_passing());
}

#[test]
fn each_unit_stops_where_its_transaction_may_need_tickets() {
    let mut injection = TicketInjection::default();
    injection.carry("{a} 1:ff");
    let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
    let unit = [parse(b"s", "select 1"), message(b'S', b"")].concat();
    let bytes = [unit, query("vacuum")].concat();
    from_client.buffer.push(&bytes);
    for wanted in [b'P', b'Q'] {
        from_client.scan(&mut idle, "", &injection, &mut ReadOnly::default());
        from_client.buffer.sent(from_client.buffer.cleared().len());
        let Some(&Stop::Inject { kind, total, .. }) = from_client.stopped() else {
            panic!("{from_client:?}");
        };
        assert_eq!(kind, wanted);
        from_client.let_through(total, kind, &mut idle);
    }
    assert!(!from_client.is_between_messages());
}

#[test]
fn a_ticket_bound_to_an_unknown_statement_is_refused() {
    let bind = |values: &[&str]| {
        let mut body = b"\0s1\0\0\0".to_vec();
        body.extend(u16::try_from(values.len()).unwrap().to_be_bytes());
        for value in values {
            body.extend(u32::try_from(value.len()).unwrap().to_be_bytes());
            body.extend(value.as_bytes());
        }
        message(b'B', &[&body, &b"\0\0"[..]].concat())
    };
    for (values, is_refused) in [
        (&["fence.ticket", "lk1.a"][..], true),
        (&["lk1.a", "Fence.Ticket"], true),
        (&["fence.ticket", "a"], false),
        (&["lk1.a"], false),
        (&["search_path", "x"], false),
        (&[], false),
    ] {
        let (mut from_client, mut idle) = (FromClient::new(b""), Idle::default());
        let message = bind(values);
        let out = feed(&mut from_client, &mut idle, &message, 3);
        assert_eq!(out.is_empty(), is_refused, "{values:?}");
        let is_stopped = matches!(
            from_client.stopped(),
            Some(Stop::Refuse(Refused {
                why: Why::Misplaced,
                form: Form::Bind(_),
                ..
            }))
        );
        assert_eq!(is_stopped, is_refused, "{values:?}");
    }
}
