//! PostgreSQL's part of the search: its pauses, the gateway's calls, and the planted mistakes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;

use gateway_fixtures::{Bed, start_server_with};
use tokio::sync::mpsc::unbounded_channel;
use tokio_postgres::{AsyncMessage, NoTls, SimpleQueryMessage};

use super::actors::{EARLIER, Fault, LOCK, Marks};
use super::dialect::{Dialect, Link, Login, Mistake, Report, Rows};
use super::scheduler::Turn;
use super::{BATCHED, DOUBTED, SINGLE, UNBOUND};

/// The number of schedules between two vacuums. Dead rows slow the search down.
const VACUUM_INTERVAL: u32 = 50;

const MISTAKES: &[Mistake] = &[
    // The mark's row is not locked.
    Mistake {
        routine: "admit",
        right: " for no key update",
        wrong: "",
        scene: SINGLE.without_sweep(),
    },
    // An old holder's connection is not awaited.
    Mistake {
        routine: "admit",
        right: "fence.older_connections(locks, tokens, session_pid) is not null",
        wrong: "false",
        scene: SINGLE.without_sweep(),
    },
    // A swept mark is trusted.
    Mistake {
        routine: "admit",
        right: "mark.seen_era <> era and",
        wrong: "false and",
        scene: SINGLE,
    },
    // A killed connection counts as gone.
    Mistake {
        routine: "evict",
        right: "if pids is null then return 0; end if;",
        wrong: "delete from fence.session s where s.pid = any (pids);",
        scene: SINGLE.without_sweep(),
    },
    // A registration that does not bind stays valid.
    Mistake {
        routine: "admit",
        right: "set stale = true",
        wrong: "set stale = false",
        scene: UNBOUND,
    },
    // A batch lowers a mark that has risen since its snapshot.
    Mistake {
        routine: "admit_many",
        right: "where h.token <= excluded.token",
        wrong: "",
        scene: BATCHED.without_sweep(),
    },
    // A batch overlooks a sweep since its snapshot.
    Mistake {
        routine: "admit_many",
        right: "b.era = in_era and ",
        wrong: "",
        scene: BATCHED,
    },
    // A batch overlooks an old holder's connection.
    Mistake {
        routine: "admit_many",
        right: "fence.covers_connection(o.number)",
        wrong: "false",
        scene: BATCHED.without_sweep(),
    },
    // A registration is removed while its backend runs.
    Mistake {
        routine: "forget",
        right: "fence.covers_connection(f.number)",
        wrong: "false",
        scene: BATCHED.without_sweep(),
    },
    // A late confirmation lowers the mark.
    Mistake {
        routine: "seed",
        right: "greatest(h.token, excluded.token)",
        wrong: "excluded.token, drained = 0",
        scene: DOUBTED.without_sweep(),
    },
];

pub(super) struct Postgres {
    bed: Bed,
    control: Link,
    resets: Cell<u32>,
}

impl Dialect for Postgres {
    // Unlike `perform`, `assert` leaves the variable `found` alone.
    const PAUSE: &str = "assert explore.pause";
    const RELEASES_EARLY: bool = true;
    const REPEATS_BATCH: bool = false;
    const MISTAKES: &[Mistake] = MISTAKES;

    async fn start() -> Postgres {
        // Autovacuum would take locks at times of its own. The other settings save time.
        let settings = [
            "autovacuum = off",
            "synchronous_commit = off",
            "jit = off",
            "plan_cache_mode = force_generic_plan",
        ];
        let server = start_server_with(|it| it.settings.extend(settings.map(String::from)));
        let bed = Bed::on(Arc::new(server)).await;
        let control = connect(&bed, "postgres").await;
        control.ask(include_str!("postgres.sql")).await;
        assert_eq!(control.ask("select fence.rules()").await, [["[]"]]);
        bed.guard("free", LOCK).await;
        Postgres {
            bed,
            control,
            resets: Cell::new(0),
        }
    }

    fn control(&self) -> &Link {
        &self.control
    }

    async fn routines(&self) -> BTreeMap<String, String> {
        let sql = "select proname, string_agg(pg_get_functiondef(oid), ';') from pg_proc
                    where pronamespace = 'fence'::regnamespace and provolatile = 'v' group by 1";
        let rows = self.control.ask(sql).await;
        rows.iter()
            .map(|it| (it[0].clone(), it[1].clone()))
            .collect()
    }

    fn without_timing(source: &str) -> String {
        let source = source
            .replace("lock_timeout", "explore.ignored")
            .replace("clock_timestamp() > asked_at", "'infinity' > asked_at")
            .replace("pg_terminate_backend(", "explore.kill(");
        match source.contains("LANGUAGE sql") {
            true => source.replace(Self::PAUSE, "select explore.pause"),
            false => source,
        }
    }

    async fn gateway(&self) -> Link {
        let gateway = connect(&self.bed, "fence_gateway").await;
        gateway.ask("create temporary sequence pauses").await;
        self.resume(&gateway).await;
        gateway
    }

    async fn enable_pauses(&self, are_enabled: bool) {
        let sql = format!("select setval('explore.switch', {are_enabled}::int)");
        self.control.ask(&sql).await;
    }

    async fn resume(&self, gateway: &Link) {
        let (id, (this, next)) = (gateway.id, gateway.count_pause());
        let sql =
            format!("select pg_advisory_lock({id}, {next}), pg_advisory_unlock({id}, {this})");
        self.control.ask(&sql).await;
    }

    async fn is_blocked(&self, gateway: &Link) -> bool {
        let id = gateway.id;
        let sql = format!("select pg_backend_pid() <> any (pg_blocking_pids({id}))");
        self.control.ask(&sql).await == [["t"]]
    }

    async fn reset(&self, marks: Marks) {
        self.resets.set((self.resets.get() + 1) % VACUUM_INTERVAL);
        if self.resets.get() == 0 {
            let sql = "vacuum writes, fence.session, fence.hw, fence.boot";
            self.control.ask(sql).await;
        }
        let era = marks.horizon().map_or_else(String::new, |horizon| {
            format!(
                "insert into fence.boot select * from explore.boot;
                 update fence.boot set horizon = {horizon}"
            )
        });
        let sql = format!(
            "delete from writes; delete from fence.session; delete from fence.hw;
             insert into fence.hw values ('{LOCK}', {EARLIER}, {EARLIER}, 1);
             delete from fence.boot; {era}"
        );
        self.control.ask(&sql).await;
    }

    async fn log_in(&self, token: u64, binds: bool) -> Login {
        let link = connect(&self.bed, "app").await;
        if !binds {
            link.ask("set lock_timeout = 1").await;
        }
        let sql = format!("select started, port from fence.identify({})", link.id);
        let identity = self.control.ask(&sql).await.remove(0);
        Login {
            link,
            token,
            binds,
            identity,
        }
    }

    async fn disconnect(&self, login: &Login) {
        let sql = format!("select explore.disconnect({})", login.link.id);
        self.control.ask(&sql).await;
    }

    fn statement(call: &str) -> String {
        // The statements of one message share a transaction.
        format!("select * from fence.{call}; select where not explore.pause('  commit')")
    }

    async fn admit_in_batch(turn: &Turn, login: &Login) -> Result<bool, Fault> {
        let (token, id, started) = (login.token, login.link.id, &login.identity[0]);
        let number = number(login);
        let session = format!("'{{{id}}}', '{{{started}}}', '{{{number}}}', '{{0}}'");
        let call = format!("admit_many('{{{LOCK}}}', '{{{token}}}', {session})");
        Ok(turn.call(&call).await?[0].contains(LOCK))
    }

    async fn admit(turn: &Turn, login: &Login) -> Result<Vec<String>, Fault> {
        let (started, port) = (&login.identity[0], &login.identity[1]);
        let call = format!(
            "admit({}, '{started}', {port}, {}, 0)",
            claim(login),
            number(login)
        );
        turn.call(&call).await
    }

    async fn evict(turn: &Turn, login: &Login, _: bool) -> Result<(), Fault> {
        let call = format!("evict({}, 0)", claim(login));
        turn.call(&call).await.map(drop)
    }

    async fn release(turn: &Turn, login: &Login, _: bool) -> Result<(), Fault> {
        let (id, started) = (login.link.id, &login.identity[0]);
        let call = format!("forget({id}, '{started}', {})", number(login));
        turn.call(&call).await.map(drop)
    }

    async fn remove_mark(turn: &Turn, token: u64) -> Result<bool, Fault> {
        let call = format!("remove_marks('{{{LOCK}}}', '{{{token}}}')");
        Ok(turn.call(&call).await? == ["1"])
    }
}

/// Returns the number of a login's first registration: see `fence.covers_connection`.
fn number(login: &Login) -> i64 {
    (i64::from(login.binds) << 62) + 1
}

/// Returns the arguments that name a login's lock, token and backend.
fn claim(login: &Login) -> String {
    format!("'{{{LOCK}}}', '{{{}}}', {}", login.token, login.link.id)
}

async fn connect(bed: &Bed, role: &str) -> Link {
    let url = bed.server.url(role, &bed.database);
    let (client, mut connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    let (statements, mut queue) = unbounded_channel::<String>();
    let (results, reports) = unbounded_channel();
    let pauses = results.clone();
    tokio::spawn(async move {
        while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
            if let AsyncMessage::Notice(notice) = message
                && notice.code().code() == "PAUSE"
            {
                pauses
                    .send(Report::Paused(notice.message().into()))
                    .unwrap();
            }
        }
    });
    let id = client.simple_query("select pg_backend_pid()").await;
    let id = rows(id.unwrap())[0][0].parse().unwrap();
    tokio::spawn(async move {
        while let Some(sql) = queue.recv().await {
            let result = client.simple_query(&sql).await;
            let result = result.map(rows).map_err(|error| format!("{error:?}"));
            results.send(Report::Finished(result)).unwrap();
        }
    });
    Link::new(id, statements, reports)
}

fn rows(messages: Vec<SimpleQueryMessage>) -> Rows {
    let rows = messages.into_iter().filter_map(|message| {
        let SimpleQueryMessage::Row(row) = message else {
            return None;
        };
        let text = |at: usize| row.get(at).unwrap_or_default().to_owned();
        Some((0..row.len()).map(text).collect())
    });
    rows.collect()
}
