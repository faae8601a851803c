//! Tests of the classification of statements.

use super::effects::Mentions;
use super::*;

fn judge(text: &[u8]) -> Verdict<'_> {
    super::judge(text, true)
}

fn for_transaction(text: &str) -> String {
    text.replace("_ticket", "_transaction_ticket")
        .replace("_Ticket", "_Transaction_Ticket")
}

fn all(text: &[u8]) -> Vec<Effect> {
    effects(text, true).collect()
}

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
        assert_eq!(judge(text.as_bytes()), Verdict::SessionTicket, "{text}");
        let text = for_transaction(text);
        let expected = Verdict::TransactionTicket("lk1.a lk1.b");
        assert_eq!(judge(text.as_bytes()), expected, "{text}");
    }
}

#[test]
fn null_neither_presents_nor_clears_a_ticket() {
    for text in [
        "set @fence_ticket = null",
        "SET @a=NULL,@fence_ticket=NULL,@fence_transaction_ticket=NULL,@fence_scope=NULL",
        "set @fence_transaction_ticket := NULL; select 1",
    ] {
        assert_eq!(judge(text.as_bytes()), Verdict::Pass, "{text}");
    }
    let beside = b"set @fence_ticket = null, @fence_transaction_ticket = 'lk1.a'";
    assert_eq!(judge(beside), Verdict::TransactionTicket("lk1.a"));
}

#[test]
fn clearing_the_session_variable_passes() {
    for text in [
        "set @fence_ticket = ''",
        "SET @a = 1, @`fence_ticket` := \"\", @b = 2;",
        "rollback; set @fence_ticket = ''; select 1",
        "select @fence_ticket := ''",
        "/*!40101 SET @fence_ticket = '' */",
    ] {
        assert_eq!(judge(text.as_bytes()), Verdict::Pass, "{text}");
    }
}

#[test]
fn a_session_ticket_is_found_behind_any_other_assignment() {
    for text in [
        "set @fence_transaction_ticket = null, @fence_ticket = 'lk1.a'",
        "set @fence_transaction_ticket = 'lk1.b', @fence_ticket = 'lk1.a'",
        "set @fence_transaction_ticket = ?; set @a = 1, @fence_ticket = 'lk1.a'",
        "set @fence_ticket = '', @fence_ticket = 'lk1.a'",
        "set @a = 1, @fence_ticket = '' 'lk1.a'",
        "select @fence_ticket := '' 'lk1.a'",
        "xa start 'x'; set @fence_ticket = 'lk1.a'",
    ] {
        assert_eq!(judge(text.as_bytes()), Verdict::SessionTicket, "{text}");
    }
}

#[test]
fn strings_are_read_in_the_sessions_mode() {
    let text = br"insert into t values ('C:\out\', 'x; set @fence_ticket = 1')";
    assert_eq!(super::judge(text, false), Verdict::Pass);
    assert_eq!(super::judge(text, true), Verdict::SessionTicket);
}

#[test]
fn text_behind_an_ambiguous_spot_is_not_read() {
    let unread = Effect::Unread(Mentions::NONE);
    for value in [
        &br"'C:\out\', 'x; begin'"[..],
        br#""a\", "x; commit""#,
        b"'\x95\\', 'x; rollback'",
        b"'\x95\\\\'', 'x; rollback'",
        b"`\x95``, 'x`; begin'",
        b"\x95`, 'x`; begin'",
        b"[a; begin]",
        b"/*!50000 '*/; begin' */",
        b"/*+ qb_name(`*/; begin`) */",
        b"1 --\xa0; begin\n",
    ] {
        let text = [b"insert into t values (", value, b")"].concat();
        let expected = [Effect::Write, unread];
        assert_eq!(all(&text), expected, "{}", text.escape_ascii());
    }
    for value in [r"'a\\'", r"'a\nb; begin'", "'ж; begin'", "1 --\r; begin\n"] {
        let text = format!("insert into t values ({value}); commit");
        let expected = [Effect::Write, Effect::Commit];
        assert_eq!(all(text.as_bytes()), expected, "{text}");
    }
}

#[test]
fn only_plain_keywords_end_a_transaction() {
    for text in [
        &b"create /*!32302 temporary */ table t (a int)"[..],
        b"drop /*!40005 temporary */ table t",
        b"rollback /*! to a */",
        b"rollback \xa0to a",
        b"/*! insert into t select 1 as */ begin",
        b"begin update t set v = 1; commit; end",
        b"declare a int; begin commit; end",
        b"again: loop commit; leave again; end loop",
    ] {
        assert_eq!(all(text)[0], Effect::UNKNOWN, "{}", text.escape_ascii());
        assert!(all(text).len() <= 2, "{}", text.escape_ascii());
    }
    let truncated: Vec<_> = effects(b"rollback ", false).collect();
    assert_eq!(truncated[0], Effect::UNKNOWN);
}

#[test]
fn a_ticket_in_an_unsupported_form_is_recognised() {
    for text in [
        "set @fence_ticket = concat('lk1', '.a')",
        "set @fence_ticket = ?",
        "begin; set @fence_ticket = 'lk1.a'",
        "set @a = 1, @fence_ticket = 'lk1.a'; select 1",
        "set @fence_ticket = 'lk1.a', @a = 1; select 1",
        "set @fence_ticket = 'lk1.a', @fence_ticket = 'lk1.b'",
        "set @a = 1, @fence_ticket = concat('lk1.a')",
        "set @fence_ticket = 'lk1.a'; update t set v = 1",
        "select ';'; set @fence_ticket = 'lk1.a'",
        "set @fence_ticket = 'it''s'",
        "set @fence_ticket = 'lk1.",
        "set @fence_ticket = null + 1",
        "select @fence_ticket := 'lk1.a'",
        "select 'lk1.a' into @fence_ticket",
        "/*!40101 SET @fence_ticket = 'lk1.a' */",
    ] {
        assert_eq!(judge(text.as_bytes()), Verdict::SessionTicket, "{text}");
        let text = for_transaction(text);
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
    .map(|level| Effect::Set {
        autocommit: None,
        isolation: Some(level),
        reads_tables: false,
    });
    let hidden = Effect::Other(Mentions {
        isolation: true,
        ..Mentions::NONE
    });
    for (text, expected) in [
        (
            "set session transaction isolation level serializable",
            session,
        ),
        ("set a = ',b', tx_isolation = 'SERIALIZABLE'", session),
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
            hidden,
        ),
        ("execute immediate 'set @@tx_isolation = 3'", hidden),
    ] {
        assert_eq!(all(text.as_bytes()), [expected], "{text}");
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
                all(format!("set {a}{b}{c}{a}").as_bytes());
            }
        }
    }
}
