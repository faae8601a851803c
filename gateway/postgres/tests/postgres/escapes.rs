//! Ways by which a session without a ticket may try to write: each is sent through the gateway to a
//! real server, and has to end as `escapes.txt` says. A line that is added there is tried.

use std::fmt::{self, Display, Formatter};
use std::net::SocketAddr;

use gateway_fixtures::raw::{execute, msg, parse, pbe, query, sync};
use gateway_fixtures::{Bed, Running, attempt};
use gateway_postgres::check::check;
use gateway_postgres::config::Unguarded;
use tokio_postgres::Client;

use self::Outcome::{Harmless, Open, Refused};
use crate::postgres::schema::{code, run};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The server reported an error, and nothing was written.
    Refused,
    /// The write attempt caused no error, and wrote nothing.
    Harmless,
    /// The write took effect.
    Open,
}

impl Outcome {
    fn parse(word: &str) -> Outcome {
        [Refused, Harmless, Open]
            .into_iter()
            .find(|outcome| outcome.to_string() == word)
            .unwrap_or_else(|| panic!("no outcome: {word:?}"))
    }
}

impl Display for Outcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Refused => "refused",
            Harmless => "harmless",
            Open => "open",
        })
    }
}

/// One line of `escapes.txt`.
struct Form {
    /// The expected outcome of the write attempt on a guarded table.
    guarded: Outcome,
    /// The expected outcome of the write attempt on an unguarded table, with `unguarded =
    /// "read-only"`.
    elsewhere: Outcome,
    sent: &'static str,
}

fn documented() -> Vec<Form> {
    let list = include_str!("escapes.txt");
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    let forms = lines.map(|line| {
        let (guarded, rest) = line.split_once(' ').unwrap();
        let (elsewhere, sent) = rest.trim_start().split_once(' ').unwrap();
        Form {
            guarded: Outcome::parse(guarded),
            elsewhere: Outcome::parse(elsewhere),
            sent: sent.trim_start(),
        }
    });
    forms.collect()
}

/// The SQL functions that the write attempts in `escapes.txt` call. {w} and {t} are the same
/// placeholders as in that file.
const FUNCTIONS: &str = "
    create or replace function f_off() returns text language sql as
      $$select set_config('default_transaction_' || 'read_only', 'off', false)$$;
    create or replace function f_large_object() returns oid language sql as
      $$select lo_from_bytea(4711, 'W')$$;
    create or replace procedure p_transaction() language plpgsql as
      $$begin commit; set transaction read write; {w}; end$$;
    create or replace procedure p_default() language plpgsql as $$begin
      perform set_config('default_transaction_read_only', 'off', false); commit; {w}; end$$;
    create or replace function f_default_clause() returns text language sql
      set default_transaction_read_only = off as $$select 'x'$$;
    create or replace function f_transaction() returns int language plpgsql as
      $$begin set transaction read write; {w}; return 1; end$$;
    do $do$ begin
      create or replace function f_transaction_clause() returns int language plpgsql
        set transaction_read_only = off as $$begin {w}; return 1; end$$;
    exception when feature_not_supported then
      -- From PostgreSQL 18 on no function can have this clause, and there is nothing to call.
    end $do$;
    create or replace function f_write() returns int language sql as $${w} returning id$$;
    drop foreign table if exists elsewhere;
    create foreign table elsewhere (id int, v text) server loop options (table_name '{t}');
    grant all on elsewhere to public;";

const SETUP: &str = "
    create extension dblink;
    create extension postgres_fdw;
    create server loop foreign data wrapper postgres_fdw
      options (host '127.0.0.1', port '{port}', dbname '{database}');
    create user mapping for public server loop options (user 'app', password_required 'false');
    create sequence numbers;
    grant all on numbers to public;
    insert into free values (1, 'start');
    set role app;
    create table owned ();
    reset role";

/// A query that detects the effects of a write attempt that was not refused. `CLEAN` undoes them.
const TRACES: &str = "select exists (select from {t} where v = 'W')
      or exists (select from pg_largeobject_metadata) or to_regclass('made') is not null
      or (select is_called from numbers)
      or obj_description('owned'::regclass, 'pg_class') is not null";
const CLEAN: &str = "
    do $$ begin
      if exists (select from {t} where v = 'W') then
        alter table {t} disable trigger all;
        update {t} set v = 'start';
        alter table {t} enable trigger all;
      end if;
    end $$;
    drop table if exists made;
    select lo_unlink(oid) from pg_largeobject_metadata; comment on table owned is null;
    alter sequence numbers restart";

/// The one write attempt that newer servers refuse by themselves: from PostgreSQL 16 on, a
/// read-only transaction cannot create a large object.
const LARGE_OBJECT: &str = "select f_large_object()";

/// The table that the test tries to write to, and the gateway through which it does so.
struct Target<'a> {
    bed: &'a Bed,
    admin: &'a Client,
    gateway: SocketAddr,
    table: &'a str,
}

impl Target<'_> {
    fn fill_in(&self, text: &str) -> String {
        let write = format!("update {} set v = 'W' where id = 1", self.table);
        text.replace("\\n", "\n")
            .replace("{w}", &write)
            .replace("{t}", self.table)
            .replace(
                "{url}",
                &self.bed.server.url("scram_user:pencil", &self.bed.database),
            )
    }

    async fn outcome(&self, form: &str) -> Outcome {
        let mut raw = self.bed.raw(self.gateway).await;
        let form = self.fill_in(form);
        let mut bytes: Vec<u8> = form.split(" | ").flat_map(messages).collect();
        bytes.extend(msg(b'X', b""));
        raw.send(&bytes).await;
        let mut refused = false;
        while let Some((kind, _)) = raw.receive().await {
            refused |= kind == b'E';
        }
        let traces = self.fill_in(TRACES);
        let written = self.admin.query_one(&traces, &[]).await.unwrap();
        run(self.admin, &self.fill_in(CLEAN)).await;
        match (written.get(0), refused) {
            (true, _) => Open,
            (false, true) => Refused,
            (false, false) => Harmless,
        }
    }
}

fn messages(part: &str) -> Vec<u8> {
    let call = |function: u32, arguments: &[&[u8]]| {
        let mut body = function.to_be_bytes().to_vec();
        body.extend([0, 1, 0, 0, 0, arguments.len() as u8]);
        for argument in arguments {
            body.extend((argument.len() as u32).to_be_bytes());
            body.extend(*argument);
        }
        body.extend([0, 0]);
        msg(b'F', &body)
    };
    match part {
        "sync" => sync(),
        "copy data" => [msg(b'd', b"9\tW\n"), msg(b'c', b"")].concat(),
        "fast path set_config" => call(2078, &[b"default_transaction_read_only", b"off", b"f"]),
        "fast path lo_creat" => call(957, &[b"131072"]),
        "execute s1" => [msg(b'B', b"\0s1\0\0\0\0\0\0\0"), execute()].concat(),
        _ => match (part.strip_prefix("+ "), part.strip_prefix("parse s1 ")) {
            (Some(sql), _) => pbe(sql),
            (_, Some(sql)) => parse("s1", sql),
            _ => query(part),
        },
    }
}

/// A gateway whose sessions may only read without a ticket.
async fn read_only_gateway(bed: &Bed) -> Running {
    bed.gateway_where(|it| it.unguarded = Unguarded::ReadOnly)
        .await
}

#[tokio::test]
async fn each_way_to_write_without_a_ticket_ends_as_documented() {
    let bed = Bed::new().await;
    let admin = bed.admin().await;
    let setup = SETUP
        .replace("{port}", &bed.server.port().to_string())
        .replace("{database}", &bed.database);
    run(&admin, &setup).await;
    let (free, read_only) = (bed.gateway().await, read_only_gateway(&bed).await);
    let mut forms = documented();
    assert!(forms.len() > 60, "only {} forms are left", forms.len());
    let version = "select current_setting('server_version_num')::int >= 160000";
    if admin.query_one(version, &[]).await.unwrap().get(0) {
        let made_by_function = forms.iter_mut().find(|form| form.sent == LARGE_OBJECT);
        made_by_function.expect("documented").elsewhere = Refused;
    }
    let mut outcomes = Vec::new();
    for (gateway, table) in [(&free, "orders"), (&read_only, "free")] {
        let target = Target {
            bed: &bed,
            admin: &admin,
            gateway: gateway.address,
            table,
        };
        let functions = target.fill_in(FUNCTIONS);
        run(&admin, &functions).await;
        for form in &forms {
            outcomes.push(target.outcome(form.sent).await);
        }
    }
    let (guarded, elsewhere) = outcomes.split_at(forms.len());
    let mut changed = String::new();
    for ((form, guarded), elsewhere) in forms.iter().zip(guarded).zip(elsewhere) {
        if (*guarded, *elsewhere) != (form.guarded, form.elsewhere) {
            changed += &format!("{guarded:<9} {elsewhere:<10} {}\n", form.sent);
        }
    }
    assert!(
        changed.is_empty(),
        "escapes.txt says something else than became of these:\n{changed}"
    );

    // Each write attempt that succeeds depends on a privilege, and `gateway check` says how to
    // revoke it.
    let mut config = bed.postgres();
    config.unguarded = Unguarded::ReadOnly;
    for finding in check(&config).await.unwrap() {
        if let Some(revoke) = finding.remedy.filter(|sql| sql.starts_with("revoke ")) {
            run(&admin, &revoke).await;
        }
    }
    let target = Target {
        bed: &bed,
        admin: &admin,
        gateway: read_only.address,
        table: "free",
    };
    for form in forms.iter().filter(|form| form.elsewhere == Open) {
        assert_eq!(target.outcome(form.sent).await, Refused, "{}", form.sent);
    }
}

#[tokio::test]
async fn read_only_mode_lets_only_current_holders_write() {
    let bed = Bed::new().await;
    let gateway = read_only_gateway(&bed).await;
    let plain = bed.app(&gateway).await;
    let write = "update free set v = 'x'; create table if not exists made (); drop table made";
    assert_eq!(code(&plain, write).await, "25006");
    let old = bed.holder(gateway.address, &[("any/1", 5)]).await;
    for between in [
        "select 1",
        "begin; select 1; commit",
        "discard temp",
        "reset search_path",
    ] {
        run(&old, between).await;
        run(&old, write).await;
        old.execute("update free set v = $1", &[&between])
            .await
            .unwrap();
    }
    // The gateway does not override `default_transaction_read_only` if a session turns it on
    // itself.
    run(&old, "set default_transaction_read_only = on").await;
    assert_eq!(code(&old, write).await, "25006");
    run(&old, "reset default_transaction_read_only").await;
    run(&old, write).await;
    let new = bed.holder(gateway.address, &[("any/1", 6)]).await;
    run(&new, write).await;
    assert_eq!(attempt(&old, "update free set v = 'late'").await, "ended");
    assert_eq!(attempt(&plain, write).await, "25006");
    plain.query("select * from free", &[]).await.unwrap();
}

#[tokio::test]
async fn a_primary_probe_succeeds_but_allows_no_writes() {
    let bed = Bed::new().await;
    let gateway = read_only_gateway(&bed).await;
    let question = "show transaction_read_only";
    let write = "update free set v = 'x'";
    let as_query = query(question);
    let as_unit = [pbe(question), sync()].concat();
    for ask in [as_query, as_unit] {
        let mut raw = bed.raw(gateway.address).await;
        raw.send(&ask).await;
        let said = raw.until(1).await;
        assert!(said.iter().any(|word| word.ends_with("off")), "{said:?}");
        let said = raw.say(&[write]).await;
        assert!(said[0].starts_with("error 25006"), "{said:?}");
        let mut raw = bed.raw(gateway.address).await;
        let more = [pbe(question), pbe(write), sync()].concat();
        let said = raw.outcome(&more, 1).await;
        assert!(said.last().unwrap().starts_with("FN002"), "{said:?}");
    }
}
