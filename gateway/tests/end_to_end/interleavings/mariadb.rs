//! MariaDB's part of the search: its pauses, the gateway's calls, and the planted mistakes.

use std::collections::BTreeMap;
use std::sync::Arc;

use gateway_fixtures::mysql::{self, MysqlBed, lock_waiters_in, require_mariadb};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Value};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::actors::{EARLIER, Fault, LOCK, Marks};
use super::dialect::{Dialect, Link, Login, Mistake, Report, Rows};
use super::scheduler::Turn;
use super::{BATCHED, DOUBTED, SINGLE, UNBOUND};

/// A timeout for locks that no test reaches.
const WAIT_SECONDS: u32 = 3600;

const MISTAKES: &[Mistake] = &[
    // The mark's row is not locked.
    Mistake {
        routine: "advance",
        right: "h.lck = v_lock for update",
        wrong: "h.lck = v_lock",
        scene: SINGLE.without_sweep(),
    },
    // An old holder's connection is not awaited.
    Mistake {
        routine: "advance",
        right: "if awaits_release then",
        wrong: "if false then",
        scene: SINGLE.without_sweep(),
    },
    // A swept mark is trusted.
    Mistake {
        routine: "advance",
        right: "m_seen <> v_era and v_token",
        wrong: "false and v_token",
        scene: SINGLE,
    },
    // A killed connection counts as gone.
    Mistake {
        routine: "unbind_older",
        right: "if is_gone then",
        wrong: "if true then",
        scene: SINGLE.without_sweep(),
    },
    // A registration that does not bind stays valid.
    Mistake {
        routine: "advance",
        right: "set s.stale = true",
        wrong: "set s.stale = false",
        scene: UNBOUND,
    },
    // A batch does not lock the mark's row.
    Mistake {
        routine: "admit_many",
        right: "lck = v_lock for update",
        wrong: "lck = v_lock",
        scene: BATCHED.without_sweep(),
    },
    // A batch does not lock the era against a sweep.
    Mistake {
        routine: "admit_many",
        right: "lock in share mode",
        wrong: "",
        scene: BATCHED,
    },
    // A batch overlooks an old holder's connection.
    Mistake {
        routine: "admit_many",
        right: "if awaits_release then",
        wrong: "if false then",
        scene: BATCHED.without_sweep(),
    },
    // A late confirmation lowers the mark.
    Mistake {
        routine: "seed",
        right: "greatest(token, p_token)",
        wrong: "p_token",
        scene: DOUBTED.without_sweep(),
    },
];

pub(super) struct Mariadb {
    bed: MysqlBed,
    control: Link,
    boot: i64,
}

impl Dialect for Mariadb {
    const PAUSE: &str = "call explore.pause";
    const RELEASES_EARLY: bool = false;
    const REPEATS_BATCH: bool = true;
    const MISTAKES: &[Mistake] = MISTAKES;

    async fn start() -> Mariadb {
        require_mariadb("MySQL cannot replace a procedure, and has no lock timeout of zero");
        let server = lockd_testbed::mariadb::start(&[], &[]).unwrap();
        let mut bed = MysqlBed::on(Arc::new(server)).await;
        bed.rules = format!("[[guard]]\ntable = \"free\"\nlock = \"{LOCK}\"\n");
        bed.install().await;
        let (control, boot) = (connect(&bed, "root").await, bed.boot().await);
        control.ask(include_str!("mariadb.sql")).await;
        let sql = "select distinct definer from mysql.proc where db = 'fence'";
        for definer in control.ask(sql).await.concat() {
            let account = definer.replace('@', "'@'");
            let grant = format!("grant execute on explore.* to '{account}'");
            control.ask(&grant).await;
        }
        Mariadb { bed, control, boot }
    }

    fn control(&self) -> &Link {
        &self.control
    }

    async fn routines(&self) -> BTreeMap<String, String> {
        // A function cannot report a pause, because it cannot return a result set.
        let sql = "select name from mysql.proc where db = 'fence' and type = 'PROCEDURE'";
        let mut routines = BTreeMap::new();
        for name in self.control.ask(sql).await.concat() {
            let show = format!("show create procedure fence.{name}");
            let source = self.control.ask(&show).await[0][2]
                .replacen("CREATE", "create or replace", 1)
                .replacen("PROCEDURE ", "procedure fence.", 1);
            routines.insert(name, source);
        }
        routines
    }

    fn without_timing(source: &str) -> String {
        let endless = format!("lock_wait_timeout = {WAIT_SECONDS}");
        let source = source.replace("lock_wait_timeout = 1", &endless);
        let statements =
            source.split(';').map(
                |statement| match statement.strip_prefix(" kill connection ") {
                    Some(victim) => format!(" call explore.kill({victim})"),
                    None => statement.to_owned(),
                },
            );
        Vec::from_iter(statements).join(";")
    }

    async fn gateway(&self) -> Link {
        let gateway = connect(&self.bed, "fence_gateway").await;
        gateway.ask("set @pauses = 0").await;
        self.resume(&gateway).await;
        gateway
    }

    async fn enable_pauses(&self, are_enabled: bool) {
        let sql = match are_enabled {
            true => "do release_lock('no pauses')",
            false => "do is_free_lock('no pauses') and get_lock('no pauses', 0)",
        };
        self.control.ask(sql).await;
    }

    async fn resume(&self, gateway: &Link) {
        let (id, (this, next)) = (gateway.id, gateway.count_pause());
        let sql = format!("do get_lock('{id}.{next}', 0), release_lock('{id}.{this}')");
        self.control.ask(&sql).await;
    }

    async fn is_blocked(&self, gateway: &Link) -> bool {
        let status = self.control.ask("show engine innodb status").await;
        lock_waiters_in(&status[0][2]).contains(&gateway.id)
    }

    async fn reset(&self, marks: Marks) {
        let boot = self.boot;
        let era = marks.horizon().map_or_else(String::new, |horizon| {
            format!(
                "insert into fence.era (boot, era, horizon)
                 select {boot}, seen_era, {horizon} from fence.hw where lck = '';"
            )
        });
        let sql = format!(
            "begin; delete from writes; delete from fence.session; delete from fence.listed;
             delete from fence.held where connection > 0; delete from fence.era; {era}
             replace into fence.hw values ('{LOCK}', {EARLIER}, {EARLIER}, 1); commit"
        );
        self.control.ask(&sql).await;
    }

    async fn log_in(&self, token: u64, binds: bool) -> Login {
        let link = connect(&self.bed, "app").await;
        if !binds {
            link.ask("set innodb_lock_wait_timeout = 0").await;
        }
        Login {
            link,
            token,
            binds,
            identity: vec![self.boot.to_string()],
        }
    }

    async fn disconnect(&self, login: &Login) {
        let sql = format!("call explore.disconnect({})", login.link.id);
        self.control.ask(&sql).await;
    }

    fn statement(call: &str) -> String {
        format!("call fence.{call}")
    }

    async fn admit_in_batch(turn: &Turn, login: &Login) -> Result<bool, Fault> {
        in_batch(turn, login, LOCK).await
    }

    async fn admit(turn: &Turn, login: &Login) -> Result<Vec<String>, Fault> {
        let (claim, boot) = (claim(login), &login.identity[0]);
        loop {
            let row = turn
                .call(&format!("admit({claim}, {boot}, {}, 0)", number(login)))
                .await?;
            let awaits_release = row[0] == "busy" && row[5] == "1";
            if !awaits_release {
                return Ok(row);
            }
            await_older(turn, login).await?;
        }
    }

    async fn evict(turn: &Turn, login: &Login, is_repeated: bool) -> Result<(), Fault> {
        let (claim, boot) = (claim(login), &login.identity[0]);
        let call = format!("admit({claim}, {boot}, 0, {WAIT_SECONDS})");
        turn.call(&call).await?;
        // Two admissions can livelock: this call passes the mark's row lock to the other's, and so
        // the next attempt is busy again. Only timing ends that in a gateway.
        if is_repeated {
            turn.let_others_run().await;
        }
        Ok(())
    }

    async fn release(turn: &Turn, login: &Login, is_batched: bool) -> Result<(), Fault> {
        if is_batched && in_batch(turn, login, "").await? {
            return Ok(());
        }
        let (id, boot) = (login.link.id, &login.identity[0]);
        let call = format!("give_back({id}, {boot}, {}, true)", number(login));
        match turn.call(&call).await {
            // The successor has locked the ticket. A gateway also leaves the registration to it.
            Err(Fault::CallFailed(error)) if error.contains("ERROR 1205") => Ok(()),
            result => result.map(drop),
        }
    }

    async fn remove_mark(turn: &Turn, token: u64) -> Result<bool, Fault> {
        let call = format!("remove_marks('{token:020}{LOCK}\n')");
        Ok(turn.call(&call).await? == ["1"])
    }

    async fn compact(turn: &Turn) -> Result<(), Fault> {
        turn.call("remove_orphans()").await.map(drop)
    }
}

/// Returns the number of a login's first registration, with the flag of `fence.is_binding`.
fn number(login: &Login) -> i64 {
    (3 << 61) + 8 + 2 * i64::from(login.binds)
}

/// Returns the arguments that name a login's lock, token and connection.
fn claim(login: &Login) -> String {
    format!("'{LOCK}', '{}', 1, {}", login.token, login.link.id)
}

/// Returns whether a batch has admitted the login, or has released it if `lock` is empty.
async fn in_batch(turn: &Turn, login: &Login, lock: &str) -> Result<bool, Fault> {
    let (id, token, boot) = (login.link.id, login.token, &login.identity[0]);
    let number = number(login);
    let call = format!("admit_many('{id:020}{number:020}{token:020}{lock}\n', {boot})");
    Ok(matches!(turn.call(&call).await?[0].as_str(), "a" | "o"))
}

/// Kills the connections that are bound by lower tokens, until none remains.
async fn await_older(turn: &Turn, login: &Login) -> Result<(), Fault> {
    let call = format!("end_older({}, true)", claim(login));
    loop {
        let row = turn.call(&call).await?;
        let (remaining, killed) = (&row[0], &row[1]);
        if remaining == "0" {
            return Ok(());
        } else if killed == "0" {
            // Another gateway has locked the registration.
            turn.let_others_run().await;
        }
    }
}

async fn connect(bed: &MysqlBed, user: &str) -> Link {
    let database = match user {
        "fence_gateway" => "fence",
        _ => bed.database.as_str(),
    };
    let mut conn = mysql::connect(&bed.server.url(user, database)).await;
    let (statements, mut queue) = unbounded_channel::<String>();
    let (sender, reports) = unbounded_channel();
    let link = Link::new(conn.id(), statements, reports);
    tokio::spawn(async move {
        while let Some(sql) = queue.recv().await {
            let result = query(&mut conn, sql, &sender).await;
            let result = result.map_err(|error| error.to_string());
            sender.send(Report::Finished(result)).unwrap();
        }
    });
    link
}

/// Runs statements, reports each pause as it arrives, and returns the other rows.
async fn query(
    conn: &mut Conn,
    sql: String,
    reports: &UnboundedSender<Report>,
) -> Result<Rows, mysql_async::Error> {
    let (mut result, mut rows) = (conn.query_iter(sql).await?, Vec::new());
    loop {
        match result.next().await?.map(texts) {
            Some(row) if row[0] == "pause" => reports.send(Report::Paused(row[1].clone())).unwrap(),
            Some(row) => rows.push(row),
            None if result.is_empty() => return result.drop_result().await.map(|()| rows),
            None => {}
        }
    }
}

fn texts(row: Row) -> Vec<String> {
    let text = |value| match value {
        Value::Bytes(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        _ => String::new(),
    };
    row.unwrap().into_iter().map(text).collect()
}
