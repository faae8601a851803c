//! The SQL from which [plans](super::plan) are drawn.
//!
//! `{n}` stands for the number of a table and its procedures, `{row}` for the id of a new row, and
//! `{note}` for a value that looks like further statements to a reader with the wrong SQL mode or
//! encoding. `{padding}` makes a statement longer than the gateway inspects. A statement can be
//! blocked at each row that it inserts, and some also at the named lock `gate{row}`.

use gateway_fixtures::mysql::is_mysql;

const SCHEMA: [&str; 8] = [
    "create table log_{n} (id bigint primary key, note blob)",
    "create procedure if not exists idle() do 1",
    "create function put_{n}(r bigint) returns int deterministic begin \
     insert into log_{n} values (r, ''); return 1; end",
    "create procedure results_{n}(r bigint) begin select 1; insert into log_{n} values (r, ''); \
     select 2, 3; {gate}; insert into log_{n} values (r + 1, ''); end",
    "create procedure fetches_{n}(r bigint) begin {cursor}; select one; {gate}; \
     insert into log_{n} values (r, ''); select 2; insert into log_{n} values (r + 1, ''); end",
    "create procedure fails_{n}(r bigint) begin insert into log_{n} values (r, ''); select 1; \
     {gate}; insert into log_{n} values (r + 1, ''); signal sqlstate '45000'; end",
    "create procedure opens_{n}(r bigint) begin start transaction; select 1; {gate}; \
     insert into log_{n} values (r, ''), (r + 1, ''); end",
    "create procedure commits_{n}(r bigint) begin {cursor}; insert into log_{n} values (r, ''); \
     commit and no chain no release; select one; {gate}; start transaction; \
     insert into log_{n} values (r + 1, ''); commit and no chain no release; end",
];

const GATE: &str = "do get_lock(concat('gate', r), 60), release_lock(concat('gate', r))";
const CURSOR: &str = "declare one int; declare c cursor for select id from free; \
                      open c; fetch c into one; close c";

/// Returns the statements that create a table and its procedures.
pub(super) fn schema(number: usize) -> [String; 8] {
    SCHEMA.map(|sql| {
        let sql = sql.replace("{gate}", GATE).replace("{cursor}", CURSOR);
        sql.replace("{n}", &number.to_string())
    })
}

#[derive(Clone, Copy)]
pub(super) struct Statement {
    pub(super) text: &'static str,
    /// The number of rows that the statement inserts, even if it fails.
    pub(super) rows: u64,
    pub(super) fails: bool,
    pub(super) is_preparable: bool,
}

impl Statement {
    pub(super) fn has_named_gate(&self) -> bool {
        self.text.contains("call ") || self.text.contains("get_lock")
    }

    const fn failing(mut self) -> Statement {
        self.fails = true;
        self
    }

    pub(super) const fn preparable(mut self) -> Statement {
        self.is_preparable = true;
        self
    }
}

pub(super) const fn plain(text: &'static str) -> Statement {
    writes(0, text)
}

pub(super) const fn writes(rows: u64, text: &'static str) -> Statement {
    Statement {
        text,
        rows,
        fails: false,
        is_preparable: false,
    }
}

pub(super) const INSERT: Statement =
    writes(1, "insert into log_{n} values ({row}, {note})").preparable();

/// Single statements that write, and neither begin nor end a transaction.
pub(super) const WRITES: &[Statement] = &[
    INSERT,
    INSERT,
    INSERT,
    writes(1, "insert into log_{n} values ({row}, '')").preparable(),
    writes(
        1,
        "insert into log_{n} select {row}, get_lock('gate{row}', 60) + release_lock('gate{row}')",
    ),
    writes(1, "load data local infile '{row}' into table log_{n} (id)"),
    writes(1, "select put_{n}({row})").preparable(),
    writes(2, "call results_{n}({row})").preparable(),
    writes(2, "call fetches_{n}({row})").preparable(),
    writes(2, "call fetches_{n}({row})").preparable(),
    writes(2, "call fails_{n}({row})").preparable().failing(),
];

/// Like [`WRITES`], in MariaDB unless it imitates Oracle.
pub(super) const MARIADB_WRITES: &[Statement] = &[
    writes(
        1,
        "begin not atomic select 1; insert into log_{n} values ({row}, ''); end",
    ),
    writes(
        1,
        "execute immediate 'insert into log_{n} values ({row}, null)'",
    ),
];

pub(super) const READ: Statement = plain("select id from free order by id").preparable();

/// Messages that leave an open transaction open, although many look as if they did not.
pub(super) const INSIDE: &[Statement] = &[
    READ,
    plain("select {note}").preparable(),
    plain("select 1; select id from free; do 1"),
    writes(1, "select 1; insert into log_{n} values ({row}, {note})"),
    writes(2, "call fetches_{n}({row}); select {note}"),
    plain("insert into log_{n} (id) values (-1), (-1)").failing(),
    plain("select id, (select 1 union select id + 1) from free").failing(),
    plain("select * from missing; commit").failing(),
    plain("select * from missing; start transaction").failing(),
    plain("rollback to missing").failing(),
    // The error of a deadlock, without its rollback.
    writes(
        1,
        "insert into log_{n} values ({row}, ''); signal sqlstate '40001' set mysql_errno = 1213",
    )
    .failing(),
    writes(1, "insert into log_{n} values ({row},{padding}{note})"),
    plain("select repeat('x', 100000)"),
    plain("do 1 /*!99999 ; commit and chain */"),
    plain("prepare never_run from 'commit'"),
    plain("unlock tables"),
    plain("set @fence_ticket = null"),
    writes(1, "set @n = put_{n}({row})"),
    writes(1, "do put_{n}({row})"),
    plain("create temporary table if not exists scratch (id int)"),
    plain("drop temporary table if exists scratch"),
];

/// Like [`INSIDE`]. With autocommit off, the server reports no transaction after most of these.
pub(super) const BEFORE_ANY_TABLE: &[Statement] = &[
    plain("create /*!32302 temporary */ table if not exists scratch (id int)"),
    plain("drop /*!40005 temporary */ table if exists scratch"),
    plain("create table broken (").failing(),
    plain("insert into missing values (1); commit").failing(),
    plain("select now() > 0"),
    plain("call idle()").preparable(),
    plain("call missing()").failing(),
    plain("set @fence_scope = null, @fence_ticket = null"),
    plain("show tables like 'free'"),
];

pub(super) const FAILING_ENDS: &[Statement] = &[
    plain("commit nonsense").failing(),
    plain("rollback and chain nonsense").failing(),
    plain("start transaction nonsense").failing(),
];

/// DDL that fails after it has committed the open transaction, if there is one.
pub(super) const FAILING_DDL: Statement = plain("drop table missing_{n}").failing();

/// Messages that open a transaction and write in it.
pub(super) const OPENINGS: &[Statement] = &[
    writes(2, "call opens_{n}({row})").preparable(),
    writes(
        1,
        "start transaction; insert into log_{n} values ({row}, {note})",
    ),
];

/// Statements that commit without saying so, and leave no transaction open.
pub(super) const IMPLICIT_COMMITS: &[Statement] = &[
    plain("drop table if exists missing_{n}"),
    FAILING_DDL,
    plain("prepare hidden from 'commit and no chain no release'; execute hidden"),
    writes(2, "call commits_{n}({row})").preparable(),
];

/// Stands for the first byte of a character whose second byte is a backslash or a backtick.
const LEAD: char = '\u{1}';

/// The settings that decide where a quoted text ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Syntax {
    pub(crate) mode: &'static str,
    pub(crate) encoding: &'static str,
}

impl Syntax {
    pub(super) const DEFAULT: Syntax = Syntax {
        mode: "",
        encoding: "utf8mb4",
    };

    pub(crate) const ENCODINGS: [&str; 4] = ["utf8mb4", "sjis", "gbk", "big5"];

    pub(crate) fn modes() -> &'static [&'static str] {
        let all = &["", "NO_BACKSLASH_ESCAPES", "ANSI_QUOTES", "ORACLE"];
        &all[..if is_mysql() { 3 } else { 4 }]
    }

    pub(crate) fn statement(self) -> String {
        format!("set names {}, sql_mode = '{}'", self.encoding, self.mode)
    }

    /// Returns expressions in which `text` is quoted, but in another syntax would not be.
    pub(crate) fn disguises(self, text: &str) -> Vec<String> {
        let mut all = vec![match self.mode {
            "NO_BACKSLASH_ESCAPES" => format!(r"concat('C:\', '{text}')"),
            "ANSI_QUOTES" | "ORACLE" => format!(r#"concat((select 'x' as "a\"), '"{text}')"#),
            _ => format!(r"'it\'s{text}'"),
        }];
        if self.encoding != "utf8mb4" {
            all.push(format!(r"concat('{LEAD}\', '{text}')"));
            all.push(format!("concat((select 'x' as `{LEAD}``), '`{text}')"));
        }
        all
    }

    pub(crate) fn encode(self, text: &str) -> Vec<u8> {
        let lead = if self.encoding == "big5" { 0xb3 } else { 0x83 };
        let encode = |byte| if char::from(byte) == LEAD { lead } else { byte };
        text.bytes().map(encode).collect()
    }
}

/// Texts that would end a transaction if they were not quoted.
pub(crate) const FALSE_ENDS: [&str; 7] = [
    "; begin again",
    "; commit it",
    "; rollback all",
    "; begin -- ",
    "; commit and chain -- ",
    "; rollback; -- ",
    "; commit; delete from free -- ",
];
