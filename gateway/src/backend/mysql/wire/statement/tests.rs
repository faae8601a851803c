//! Tests of the classification of statements.

use super::*;

#[test]
fn a_ticket_alone_is_taken_however_it_is_written() {
    for text in [
        "SET @fence_ticket = 'lk1.a lk1.b'",
        "set @Fence_Ticket='lk1.a lk1.b';",
        " /* orm */ set\n@`fence_ticket` := \"lk1.a lk1.b\" -- done",
        "# first\nset @'fence_ticket' = 'lk1.a lk1.b' ; ;",
        "SET sql_mode = 'a,b', @fence_ticket = 'lk1.a lk1.b'",
        "set @fence_ticket = 'lk1.a lk1.b', @a = concat('x', 'y');",
    ] {
        assert_eq!(
            judge(text.as_bytes()),
            Verdict::Ticket("lk1.a lk1.b"),
            "{text}"
        );
    }
    for text in ["set @fence_ticket = ''", "set @fence_ticket = null"] {
        assert_eq!(judge(text.as_bytes()), Verdict::Ticket(""), "{text}");
    }
}

#[test]
fn a_ticket_in_an_unsupported_form_is_misplaced() {
    for text in [
        "set @fence_ticket = concat('lk1', '.a')",
        "set @fence_ticket = ?",
        "set @fence_transaction_ticket = ?",
        "begin; set @fence_transaction_ticket = 'lk1.a'",
        "set @fence_ticket = 'lk1.a', @fence_transaction_ticket = 'lk1.b'",
        "set @a = 1, @fence_ticket = 'lk1.a'; select 1",
        "set @fence_ticket = 'lk1.a', @a = 1; select 1",
        "set @fence_ticket = 'lk1.a', @fence_ticket = 'lk1.b'",
        "set @a = 1, @fence_ticket = concat('lk1.a')",
        "set @fence_ticket = 'lk1.a'; update t set v = 1",
        "select ';'; set @fence_ticket = 'lk1.a'",
        "set @fence_ticket = 'it''s'",
        "set @fence_ticket = 'lk1.",
    ] {
        assert_eq!(judge(text.as_bytes()), Verdict::Misplaced, "{text}");
    }
}

#[test]
fn statements_that_only_mention_tickets_pass() {
    for text in [
        "select @fence_ticket",
        "set @a = @fence_ticket",
        "set @a = concat('x', @fence_ticket)",
        "set @a = if(1, @fence_ticket = 'x', 2)",
        "set @a = 'x, @fence_ticket = 1'",
        "insert into notes values ('set @fence_ticket = 1; set @fence_ticket = 2')",
        "set names utf8mb4",
        "set @fence_tickets = 'x'",
        "update t set v = 'xa start'",
        "",
        "/* never closed",
        "'",
    ] {
        assert_eq!(judge(text.as_bytes()), Verdict::Pass, "{text}");
    }
}

#[test]
fn only_an_assignment_to_the_sessions_level_cancels_a_one_shot_level() {
    let [session, committed, snapshot] = [
        Isolation::OfSession,
        Isolation::ReadCommitted,
        Isolation::MayKeepSnapshot,
    ]
    .map(Effect::Isolation);
    for (text, expected) in [
        (
            "set session transaction isolation level serializable",
            session,
        ),
        (
            "set a = concat(@@a, ',b'), tx_isolation = 'SERIALIZABLE'",
            session,
        ),
        ("set @@session.`transaction_isolation` = 2", session),
        (
            "set transaction read write, isolation level read committed",
            committed,
        ),
        ("set @@tx_isolation = 'READ-COMMITTED'", committed),
        (
            "set transaction isolation level serializable /* committed */",
            snapshot,
        ),
        ("set @a = 'committed', @@tx_isolation = @b", snapshot),
        (
            "set global transaction isolation level read committed",
            Effect::Neutral,
        ),
        ("set global a = 1, tx_isolation = 1", Effect::Neutral),
        ("set @old = @@session.tx_isolation", Effect::Neutral),
        ("set transaction read only", Effect::Neutral),
        (
            "/*!40101 set transaction isolation level serializable */",
            Effect::HiddenIsolation,
        ),
        (
            "execute immediate 'set @@tx_isolation = 3'",
            Effect::HiddenIsolation,
        ),
    ] {
        assert_eq!(effect(text.as_bytes()), expected, "{text}");
    }
}

#[test]
fn xa_is_seen_at_the_beginning_of_a_statement_only() {
    assert_eq!(judge(b"XA START 'x'"), Verdict::Xa);
    assert_eq!(judge(b"select 1; /* */ xa prepare 'x'"), Verdict::Xa);
    assert_eq!(judge(b"select xa from t"), Verdict::Pass);
    assert_eq!(judge(b"xation"), Verdict::Pass);
}

#[test]
fn no_text_makes_the_scanner_fail() {
    let pieces = [
        "set ",
        "@fence_ticket",
        "=",
        "'",
        "\\",
        "`",
        ";",
        ",",
        "/*",
        "*/",
        "--",
        "#",
    ];
    for a in pieces {
        for b in pieces {
            for c in pieces {
                judge(format!("set {a}{b}{c}{a}").as_bytes());
                judge(format!("{a}{b}{c}").as_bytes());
            }
        }
    }
}
