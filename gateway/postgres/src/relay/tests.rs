//! Tests of the relay's limits, and of the steps that the random conversations do not assert.

use gateway_core::limits::HOLDER_MESSAGE_BYTES_MAX;

use super::conversations::statements::{COMMITS, FAILS_TO_RUN, ISOLATION, LOCK, UNSET};
use super::conversations::{World, passes};
use super::*;
use crate::limits::{
    IDLE_QUEUE_ENTRIES_MAX, REMEMBERED_NAMES_MAX, TICKET_STATEMENTS_MAX, UNANSWERED_MESSAGES_MAX,
};
use crate::wire::messages::{bind, execute, frontend, message, parse, query};

const WRITE: &str = "insert into t default values";
const PRESENT: &[u8] = b"select set_config('fence.ticket', $1, true)";
const LOOSE: &str = "begin; set local fence.ticket = 'a'; savepoint s";

fn world() -> World {
    World::new(1, Options::default())
}

fn sync() -> Vec<u8> {
    message(frontend::SYNC, b"")
}

fn run(name: &[u8], values: &[&str]) -> Vec<u8> {
    [bind(b"", name, values), execute(b"")].concat()
}

fn unnamed(sql: &str) -> Vec<u8> {
    [parse(b"", sql.as_bytes()), run(b"", &[])].concat()
}

/// Sends messages, and returns the codes of the errors that they cause.
fn errors(world: &mut World, messages: &[Vec<u8>]) -> String {
    let answers = world.exchange(&messages.concat(), usize::MAX);
    Vec::from_iter(answers.iter().filter_map(|it| it.strip_prefix('E'))).join(" ")
}

/// Lets a relay read messages, and answers nothing.
fn offer(relay: &mut Relay, messages: &[Vec<u8>]) {
    relay.up.push(&messages.concat());
    relay.advance();
}

#[test]
fn pipelines_without_tickets_pass_unchanged_and_at_once() {
    let unit = [unnamed("begin"), unnamed(WRITE), unnamed("commit"), sync()].concat();
    let (mut world, sent) = (world(), [unit.clone(), query(WRITE), unit]);
    offer(&mut world.relay, &sent);
    assert_eq!(world.relay.up.cleared(), sent.concat());
}

#[test]
fn a_logins_eof_is_withheld_only_after_a_complete_terminate() {
    for (has_login, last, may_close) in [
        (true, &b""[..], true),
        (true, b"X\0\0\0\x04", false),
        (true, b"X\0\0\0\x05", true),
        (false, b"X\0\0\0\x04", true),
    ] {
        let mut relay = world().relay;
        relay.options.has_login = has_login;
        offer(&mut relay, &[query(WRITE), last.to_vec()]);
        assert_eq!(relay.may_close_server(), may_close, "{has_login} {last:?}");
    }
}

fn pooled_world() -> World {
    World::new(
        1,
        Options {
            shares_backend: true,
            route: Route::Pooler,
            ..Options::default()
        },
    )
}

#[test]
fn a_pooler_gets_complete_units_at_once() {
    let unit = [unnamed("begin"), unnamed(WRITE), unnamed("commit"), sync()].concat();
    let (mut world, sent) = (pooled_world(), [unit.clone(), query(WRITE), unit]);
    offer(&mut world.relay, &sent);
    assert_eq!(world.relay.up.cleared(), sent.concat());
}

#[test]
fn a_pooler_gets_no_half_unit_before_the_previous_one_is_answered() {
    let (mut world, first) = (pooled_world(), [unnamed(WRITE), sync()].concat());
    let second = [
        unnamed("begin"),
        parse(b"", PRESENT),
        run(b"", &["a"]),
        sync(),
    ];
    offer(&mut world.relay, &[first.clone(), second.concat()]);
    assert_eq!(world.relay.up.cleared(), first);
    assert_eq!(world.exchange(b"", usize::MAX).last().unwrap(), "ZT");
}

#[test]
fn a_pooler_gets_a_holders_begin_at_once() {
    let mut world = pooled_world();
    assert_eq!(errors(&mut world, &[query(LOOSE), query("commit")]), "");
    offer(&mut world.relay, &[query("begin")]);
    assert!(world.relay.up.cleared() == query("begin") && world.relay.down.all_sent());
}

#[test]
fn a_kept_lock_shares_the_round_trip_of_its_begin_behind_a_proxy() {
    let flush = message(frontend::FLUSH, b"");
    for rest in [flush, [run(b"", &["a"]), sync()].concat()] {
        let mut world = world();
        world.relay.options.route = Route::Proxy;
        assert_eq!(errors(&mut world, &[query(LOOSE), query("commit")]), "");
        offer(&mut world.relay, &[query("begin")]);
        offer(&mut world.relay, &[parse(b"", PRESENT), rest.clone()]);
        world.relay.answer(Answer::Recalled(passes("a").ok()));
        world.relay.advance();
        assert!(world.relay.up.cleared().ends_with(&rest[rest.len() - 5..]));
    }
}

#[test]
fn a_transaction_with_remembered_passes_needs_no_wait_and_no_parse() {
    let mut world = world();
    assert_eq!(
        errors(
            &mut world,
            &[parse(b"p", PRESENT), run(b"p", &["a"]), sync()]
        ),
        ""
    );
    let sent = |ticket| {
        [
            unnamed("begin"),
            run(b"p", &[ticket]),
            sync(),
            query(WRITE),
            query("commit"),
        ]
    };
    offer(&mut world.relay, &sent("b"));
    assert_eq!(
        *world.relay.phase(),
        Phase::Asking(Request::Recall("b".into()))
    );
    world.relay.answer(Answer::Recalled(passes("b").ok()));
    world.relay.advance();
    assert_eq!(world.relay.up.cleared(), sent("{b} 1:ff").concat());
}

#[test]
fn begin_and_a_new_ticket_wait_for_the_next_statement_but_a_remembered_pass_does_not() {
    let literal = query("select set_config('fence.ticket', 'b', true)");
    let unnamed = [parse(b"", PRESENT), run(b"", &["b"]), sync()].concat();
    for presentation in [literal, unnamed, [run(b"p", &["b"]), sync()].concat()] {
        for is_remembered in [false, true] {
            let mut world = world();
            let earlier = [query(LOOSE), query("commit"), parse(b"p", PRESENT), sync()];
            assert_eq!(errors(&mut world, &earlier), "");
            let relay = &mut world.relay;
            offer(relay, &[query("begin")]);
            offer(relay, std::slice::from_ref(&presentation));
            relay.answer(Answer::Recalled(passes("b").ok().filter(|_| is_remembered)));
            relay.advance();
            relay.answer(Answer::Admitted(vec![passes("b").unwrap()], None));
            relay.advance();
            let has_only_flush = relay.up.cleared() == message(frontend::FLUSH, b"");
            assert_eq!(has_only_flush, !is_remembered);
            assert!(!relay.is_at_rest());
            if !is_remembered {
                offer(relay, &[query(WRITE)]);
                assert!(relay.up.cleared().ends_with(&query(WRITE)));
            }
            let forwarded = String::from_utf8_lossy(relay.up.cleared());
            assert!(forwarded.contains("begin") && forwarded.contains(local_tickets::PIN));
        }
    }
}

#[test]
fn a_cancel_during_the_admission_fails_the_transaction() {
    let mut world = world();
    offer(
        &mut world.relay,
        &[query(&format!("{LOOSE}; {WRITE}; commit"))],
    );
    world.relay.cancel();
    assert_eq!(world.exchange(b"", usize::MAX), ["CBEGIN", "E57014", "ZE"]);
}

#[test]
fn a_ticket_for_the_session_closes_the_connection() {
    let by_parameter = parse(b"", b"select set_config('fence.ticket', $1, $2)");
    for statement in [
        query("set fence.ticket = 'secret'"),
        query("begin; select set_config('fence.ticket', 'secret', false)"),
        unnamed("set session fence.ticket to 'secret'"),
        [by_parameter, run(b"", &["secret", "false"])].concat(),
    ] {
        let mut world = world();
        let sent = [query("select 1"), statement, sync(), query(WRITE)];
        assert_eq!(errors(&mut world, &sent), "FN005");
        assert!(matches!(world.relay.phase(), Phase::Dismissed(_)));
        let forwarded = String::from_utf8_lossy(&world.forwarded);
        assert!(!forwarded.contains("secret") && !forwarded.contains(WRITE));
    }
}

#[test]
fn an_unreadable_query_is_refused_only_if_it_could_lose_the_pin() {
    let too_long = " ".repeat(HOLDER_MESSAGE_BYTES_MAX);
    let firm = "begin; select set_config('fence.ticket', 'a', true); savepoint s";
    for comment in [&too_long, "\\'"] {
        for (opening, is_refused) in [(LOOSE, true), (firm, false)] {
            let mut world = world();
            world
                .relay
                .quoting
                .reported(b"standard_conforming_strings\0off\0");
            assert_eq!(errors(&mut world, &[query(opening)]), "");
            offer(
                &mut world.relay,
                &[query(&format!("{WRITE} /*{comment}*/; rollback to s"))],
            );
            let forwarded = String::from_utf8_lossy(world.relay.up.cleared());
            assert_eq!(
                (forwarded.is_empty(), forwarded.contains("FN005")),
                (false, is_refused)
            );
        }
    }
}

#[test]
fn a_forgotten_statement_is_refused_only_if_it_could_lose_the_pin() {
    let mut world = world();
    let names = (0..REMEMBERED_NAMES_MAX).map(|it| parse(it.to_string().as_bytes(), b"begin"));
    let sent = Vec::from_iter(names.chain([parse(b"r", b"rollback to s"), sync()]));
    assert_eq!(errors(&mut world, &sent), "");
    for (opening, expected) in [(LOOSE, "FN005"), ("rollback; begin; savepoint s", "")] {
        let sent = [
            query(opening),
            query(WRITE),
            run(b"r", &[]),
            unnamed(WRITE),
            sync(),
        ];
        assert_eq!(errors(&mut world, &sent), expected);
    }
}

#[test]
fn the_number_of_ticket_statements_is_bounded() {
    let mut world = world();
    for number in 0..=TICKET_STATEMENTS_MAX {
        let refused = errors(
            &mut world,
            &[parse(number.to_string().as_bytes(), PRESENT), sync()],
        );
        assert_eq!(refused == "FN005", number == TICKET_STATEMENTS_MAX);
    }
    let sent = [
        message(frontend::CLOSE, b"S7\0"),
        parse(b"p", PRESENT),
        sync(),
    ];
    assert_eq!(errors(&mut world, &sent), "");
}

#[test]
fn a_full_queue_asks_the_server_for_its_answers() {
    let mut relay = world().relay;
    for _ in 0..=UNANSWERED_MESSAGES_MAX {
        relay.up.sent(relay.up.cleared().len());
        offer(&mut relay, &[execute(b"")]);
    }
    assert_eq!(*relay.phase(), Phase::Waiting);
    assert_eq!(relay.up.cleared(), message(frontend::FLUSH, b""));
}

#[test]
fn an_idle_session_keeps_no_memory_of_its_last_batch() {
    let mut world = world();
    let batch = run(b"", &[]).repeat(10 * IDLE_QUEUE_ENTRIES_MAX);
    offer(&mut world.relay, &[parse(b"", WRITE.as_bytes()), batch]);
    assert!(world.relay.expected.capacity() > IDLE_QUEUE_ENTRIES_MAX);
    assert_eq!(errors(&mut world, &[sync()]), "");
    assert!(world.relay.expected.capacity() <= IDLE_QUEUE_ENTRIES_MAX);
}

#[test]
fn a_logins_long_query_is_streamed_unless_it_may_prepare_or_need_a_pin() {
    let long = query(&format!("{WRITE} /*{}*/", " ".repeat(RELAY_BUFFER_BYTES)));
    for (allows_two_phase, before, is_streamed) in [
        (false, "begin", true),
        (true, "begin", false),
        (false, LOOSE, false),
    ] {
        let options = Options {
            has_login: true,
            allows_two_phase,
            ..Options::default()
        };
        let mut world = World::new(1, options);
        assert_eq!(errors(&mut world, &[query(before)]), "");
        offer(&mut world.relay, std::slice::from_ref(&long));
        let up = &world.relay.up;
        assert_eq!(
            (up.is_passing(), up.is_enlarged()),
            (is_streamed, !is_streamed)
        );
    }
}

#[test]
fn a_holders_query_waits_for_an_unfinished_unit_unless_the_route_is_direct() {
    let present = [parse(b"", PRESENT), run(b"", &["a"])].concat();
    for (route, unit, waits) in [
        (Route::Direct, &present, false),
        (Route::Proxy, &present, true),
        (Route::Proxy, &unnamed(WRITE), false),
    ] {
        let mut world = world();
        world.relay.options.route = route;
        offer(&mut world.relay, &[unit.clone(), query(WRITE)]);
        world.relay.answer(Answer::Recalled(passes("a").ok()));
        world.relay.advance();
        assert_eq!(world.relay.up.cleared().ends_with(&query(WRITE)), !waits);
        assert_eq!(world.exchange(b"", usize::MAX).last().unwrap(), "ZI");
    }
}

#[test]
fn an_impossible_length_or_name_ends_the_session() {
    for sent in [b"Q\0\0\0\0".to_vec(), parse(&vec![b'n'; 100_000], b"")] {
        let mut world = world();
        assert_eq!(errors(&mut world, &[sent]), "08P01");
        assert!(matches!(world.relay.phase(), Phase::Dismissed(_)) && world.forwarded.is_empty());
    }
}

#[test]
fn a_held_unit_is_called_not_run_only_if_none_of_its_statements_has_run() {
    let flush = message(frontend::FLUSH, b"");
    for (answered, code) in [
        ([unnamed(COMMITS), flush.clone()], "08006"),
        ([unnamed(FAILS_TO_RUN), flush.clone()], "08006"),
        ([parse(b"", COMMITS.as_bytes()), flush], "57014"),
        ([unnamed(COMMITS), sync()], "57014"),
    ] {
        let mut world = world();
        errors(&mut world, &answered);
        offer(&mut world.relay, &[sync()]);
        world.relay.cancel_held_input();
        assert_eq!(errors(&mut world, &[]), code);
    }
}

#[test]
fn two_phase_commit_is_refused_only_with_rules_or_tickets() {
    for (has_rules, observes, opening, is_refused) in [
        (false, false, "begin", false),
        (false, false, LOOSE, true),
        (true, false, "begin", true),
        (true, true, "begin", false),
        (true, true, LOOSE, true),
    ] {
        let mut world = World::new(
            1,
            Options {
                has_rules,
                observes,
                ..Options::default()
            },
        );
        assert_eq!(errors(&mut world, &[query(opening)]), "");
        let sent = [query("prepare transaction 'p'")];
        offer(&mut world.relay, &sent);
        assert_eq!(world.relay.up.cleared() != sent[0], is_refused);
    }
}

#[test]
fn two_phase_commit_is_refused_behind_a_pipelined_commit_that_was_skipped() {
    let mut world = world();
    let firm = "begin; select set_config('fence.ticket', 'a', true); savepoint s";
    assert_eq!(errors(&mut world, &[query(firm)]), "");
    let skipped = format!("{FAILS_TO_RUN}; commit");
    let sent = [&skipped, "rollback to s", "prepare transaction 'p'"];
    offer(&mut world.relay, &sent.map(query));
    assert_eq!(errors(&mut world, &[]), "22012 0A000");
}

#[test]
fn a_failed_transaction_refuses_a_ticket_whatever_the_number_of_parameters() {
    for values in [&[][..], &["secret"], &["secret", "secret"]] {
        let mut world = world();
        let failing = query(&format!("begin; {FAILS_TO_RUN}"));
        let sent = [
            parse(b"p", PRESENT),
            sync(),
            failing,
            run(b"p", values),
            sync(),
        ];
        assert_eq!(errors(&mut world, &sent), "22012 25P02");
        assert!(!String::from_utf8_lossy(&world.forwarded).contains("secret"));
    }
}

#[test]
fn reset_all_takes_the_snapshot_only_for_a_ticket_that_follows_a_savepoint() {
    let ticket = "set local fence.ticket = 'a'";
    for (first, second, expected) in [
        (ticket, "savepoint s", ""),
        ("savepoint s", ticket, "25001"),
    ] {
        let sent = ["begin", first, second, "reset all", "release s", ISOLATION];
        assert_eq!(errors(&mut world(), &sent.map(query)), expected, "{sent:?}");
    }
}

#[test]
fn a_pipelined_reset_is_pinned_only_if_its_transaction_still_has_tickets() {
    for (statements, expected) in [
        (&["rollback to s"][..], "25P01"),
        (&[FAILS_TO_RUN, "begin"], "22012"),
        (&["begin"], "25001"),
    ] {
        for reset in ["reset all", UNSET] {
            let simple = query(&format!("{reset}; {ISOLATION}"));
            let extended = [unnamed(reset), unnamed(ISOLATION), sync()].concat();
            for next_unit in [simple, extended] {
                let (mut world, mut sent) = (world(), vec![parse(b"", PRESENT), run(b"", &["a"])]);
                sent.extend(statements.iter().copied().map(unnamed));
                sent.extend([sync(), next_unit]);
                offer(&mut world.relay, &sent);
                world.relay.answer(Answer::Recalled(passes("a").ok()));
                world.relay.advance();
                assert_eq!(errors(&mut world, &[]), expected, "{statements:?}, {reset}");
                let forwarded = String::from_utf8_lossy(&world.forwarded);
                let has_own_pin = forwarded.contains("current_setting('fence.ticket'");
                assert_eq!(has_own_pin, statements == ["begin"]);
            }
        }
    }
}

#[test]
fn a_table_lock_gets_no_block_from_a_pipelined_ticket_that_was_skipped() {
    let mut world = world();
    let failing = query("rollback to s; select set_config('fence.ticket', 'a', true)");
    offer(&mut world.relay, &[failing, query(LOCK)]);
    world.relay.answer(Answer::Recalled(passes("a").ok()));
    world.relay.advance();
    assert_eq!(errors(&mut world, &[]), "25P01 25P01");
}

#[test]
fn a_table_lock_gets_no_block_from_the_check_of_its_snapshot() {
    let unit = [parse(b"", PRESENT), run(b"", &["a"]), query(LOCK)];
    let mut world = world();
    assert_eq!(errors(&mut world, &unit), "25P01");
    assert!(
        world
            .forwarded
            .escape_ascii()
            .to_string()
            .contains("comes too late")
    );
}

#[test]
fn a_withdrawal_waits_for_the_answer_to_an_opening_that_was_sent_alone() {
    let mut world = world();
    assert_eq!(errors(&mut world, &[query(LOOSE), query("commit")]), "");
    let relay = &mut world.relay;
    let present = |ticket| {
        query(&format!(
            "select set_config('fence.ticket', '{ticket}', true)"
        ))
    };
    offer(relay, &[query("begin"), present("b")]);
    relay.answer(Answer::Recalled(None));
    relay.advance();
    relay.answer(Answer::Admitted(vec![passes("b").unwrap()], None));
    relay.advance();
    relay.end_pause();
    offer(relay, &[present("")]);
    assert_eq!(*relay.phase(), Phase::Waiting);
    assert_eq!(errors(&mut world, &[]), "");
}

#[test]
fn a_pin_in_a_savepoint_is_repeated_after_its_release() {
    let present = "select set_config('fence.ticket', 'a', true)";
    for (first, second, pins) in [
        ("savepoint s", present, true),
        (present, "savepoint s", false),
    ] {
        let mut world = world();
        assert_eq!(errors(&mut world, &["begin", first, second].map(query)), "");
        offer(&mut world.relay, &[query(&format!("release s; {WRITE}"))]);
        let forwarded = String::from_utf8_lossy(world.relay.up.cleared());
        assert_eq!(forwarded.contains(local_tickets::PIN), pins);
    }
}

#[test]
fn each_fenced_transaction_is_counted_once() {
    for (has_login, expected) in [(false, 1), (true, 2)] {
        let mut world = World::new(
            1,
            Options {
                has_login,
                ..Options::default()
            },
        );
        let sent = [LOOSE, WRITE, "rollback to s", WRITE, "commit", WRITE];
        assert_eq!(errors(&mut world, &sent.map(query)), "");
        let events = std::iter::from_fn(|| world.relay.poll_event());
        assert_eq!(
            events.filter(|it| matches!(it, Event::Fenced)).count(),
            expected
        );
    }
}
