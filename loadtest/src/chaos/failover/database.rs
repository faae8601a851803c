//! The differences between the databases: logins, the guarded log, and the gateways' configuration.
//!
//! The log has one *lane* for each lock, to which holders append their tokens. In SQL an append
//! takes its position from the lane's row in `heads`. That row stays locked until the commit, so
//! positions are in commit order. In Redis a lane is a list.

use crate::upstream::Starter;
use lockd_testbed::fenced::{self, GatewayConfig};
use lockd_testbed::redis::sentinel::MASTER;
use serde::{Deserialize, Serialize};

use super::text;
use crate::connection::{self, Connection};

/// The number of lanes in the test's guarded log. A lane is the sequence of writes under one lock.
pub(super) const LANES: usize = 6;

/// The number of locks that the background writers use. Their writes go to the lowest-numbered
/// lanes of the guarded log, one lane per lock.
pub(super) const LOAD_LANES: usize = 2;

/// The Redis users that the gateway needs when it fences without an access list, with the rights
/// that the manual lists.
const DATA_FENCE_USERS: [&str; 2] = [
    "fence_gateway on >secret ~lockd:fence ~{lockd:fence}:* \
     +@read +@write +@transaction +@connection +info",
    "app on >app ~log:* ~free:* %R~{lockd:fence}:* +rpush +llen \
     +@transaction +mget +ping +echo",
];

/// An entry of the guarded log that lock holders append to in the failover test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) lane: usize,
    pub(super) token: u64,
    /// A random number that identifies the write attempt that appended this entry.
    pub(super) id: u64,
}

/// The servers' ports on loopback, by their roles at the start or after the last rejoin.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::chaos) struct Ports {
    pub(in crate::chaos) primary: u16,
    pub(in crate::chaos) replica: u16,
    pub(in crate::chaos) sentinels: Vec<u16>,
}

/// A database and its way of failing over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Database {
    /// PostgreSQL with streaming replication, `pg_promote()` and `pg_rewind`.
    Postgres,
    /// PostgreSQL under Patroni, with etcd.
    Patroni,
    /// MariaDB with GTID replication, or MySQL if `LOCKD_MYSQLD` names its `mysqld`.
    Mariadb,
    /// Redis monitored by three Sentinels, where the gateway fences writes through Redis's access
    /// list.
    Redis,
    /// Redis monitored by three Sentinels, where the gateway fences writes with watch keys instead
    /// of the access list.
    RedisData,
}

/// Whether a presented ticket applies to the whole session or to one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::chaos) enum Scope {
    /// A start-up ticket in SQL, and `FENCE TICKET` in Redis.
    Session,
    Transaction,
}

/// Returns the name of the lock that covers one lane of the guarded log.
pub(in crate::chaos) fn lock(lane: usize) -> String {
    format!("lanes/{lane}")
}

/// Builds a statement that inserts a row into the log's table, outside all lanes.
pub(in crate::chaos) fn insert_aside(row: u32) -> String {
    format!("insert into log values (-1, {row}, '')")
}

impl Database {
    fn kind(self) -> fenced::Database {
        match self {
            Database::Postgres | Database::Patroni => fenced::Database::Postgres,
            Database::Mariadb => fenced::Database::Mysql,
            Database::Redis | Database::RedisData => fenced::Database::Redis,
        }
    }

    pub(in crate::chaos) fn is_redis(self) -> bool {
        self.kind() == fenced::Database::Redis
    }

    /// Returns the URL with which applications log in.
    pub(in crate::chaos) fn application(self, port: u16) -> String {
        self.url("app:app", port)
    }

    pub(in crate::chaos) fn administrator(self, port: u16) -> String {
        match self.is_redis() {
            true => self.url("root:root", port),
            false => self.url(self.kind().superuser(), port),
        }
    }

    pub(in crate::chaos) fn url(self, login: &str, port: u16) -> String {
        let (scheme, name) = (self.kind().scheme(), self.name());
        format!("{scheme}://{login}@127.0.0.1:{port}/{name}")
    }

    /// Returns the name of the database on an SQL server.
    fn name(self) -> &'static str {
        match self.is_redis() {
            true => "",
            false => self.kind().choose("postgres", "shop"),
        }
    }

    /// Builds the gateways' configuration.
    pub(super) fn gateway_settings(self, ports: &Ports, guarded: Option<&str>) -> GatewayConfig {
        let address = |port: &u16| format!("127.0.0.1:{port}");
        let servers = match self.is_redis() {
            true => {
                let sentinels: Vec<_> = ports.sentinels.iter().map(address).collect();
                format!("sentinels = {sentinels:?}\nmaster = {MASTER:?}")
            }
            false => {
                let hosts = [ports.primary, ports.replica].map(|port| address(&port));
                format!("host = {:?}", hosts.join(","))
            }
        };
        let settings = self.settings_without_access(guarded);
        settings
            .with_server(&servers)
            .with_server("password = 'secret'")
    }

    /// Builds a configuration with the rule for the table or keys `guarded`. It lacks the servers'
    /// addresses and the gateway's password.
    pub(in crate::chaos) fn settings_without_access(self, guarded: Option<&str>) -> GatewayConfig {
        let section = self.kind().scheme();
        let settings = GatewayConfig::parse(&format!("{section}.user = 'fence_gateway'"));
        if !self.is_redis() {
            let settings = settings.with_server(&format!("database = '{}'", self.name()));
            let rule = |settings: GatewayConfig, table| settings.with_guard(table, "lanes/{lane}");
            return guarded.into_iter().fold(settings, rule);
        }
        let guarded = guarded.expect("Redis is refused without rules");
        let rule = format!("[[guard]]\nkeys = '{guarded}:{{id}}'\nlock = 'lanes/{{id}}'");
        let fence = match self {
            Database::RedisData => "fence = 'data'",
            _ => "app = [{ name = 'app', password = 'app' }]",
        };
        settings
            .with_server("free = ['*']")
            .with_server(fence)
            .with(&rule)
    }

    /// Creates the guarded log that holders append to, and the users that `gateway install` does
    /// not create.
    pub(in crate::chaos) async fn prepare(self, ports: &Ports) -> Result<(), String> {
        let url = self.administrator(ports.primary);
        match self {
            Database::Postgres | Database::Patroni => {
                let mut admin = connection::open(&url).await?;
                admin.try_run("create role app login").await?;
                create_log(&mut admin).await
            }
            Database::Mariadb => {
                let mut admin = connection::open(url.trim_end_matches("shop")).await?;
                let user = "create user app identified by 'app'";
                for statement in ["create database shop", "use shop", user] {
                    admin.try_run(statement).await?;
                }
                create_log(&mut admin).await
            }
            Database::RedisData => {
                for user in DATA_FENCE_USERS {
                    self.on_both(ports, &format!("acl setuser {user}")).await?;
                }
                Ok(())
            }
            Database::Redis => Ok(()),
        }
    }

    /// Prepares the servers, and installs the fence that `starter` has configured.
    pub(super) async fn install(self, starter: &Starter, ports: &Ports) -> Result<(), String> {
        self.prepare(ports).await?;
        let url = self.administrator(ports.primary);
        Box::pin(starter.install(&url)).await.map_err(text)?;
        match self.is_redis() {
            true => self.on_both(ports, "acl save").await,
            false => Ok(()),
        }
    }

    /// Runs a command as the administrator on both database servers of the failover pair.
    pub(in crate::chaos) async fn on_both(
        self,
        ports: &Ports,
        command: &str,
    ) -> Result<(), String> {
        for port in [ports.primary, ports.replica] {
            let mut admin = connection::open(&self.administrator(port)).await?;
            admin.try_run(command).await?;
        }
        Ok(())
    }

    /// Returns the commands that begin, commit and roll back a transaction.
    pub(super) fn transaction(self) -> [&'static str; 3] {
        match self.is_redis() {
            true => ["multi", "exec", "discard"],
            false => ["begin", "commit", "rollback"],
        }
    }

    /// Returns the ticket scope (session or transaction) that the database supports in place of
    /// `wanted`.
    pub(in crate::chaos) fn scope(self, wanted: Scope) -> Scope {
        match self.is_redis() {
            true => Scope::Session,
            false => wanted,
        }
    }

    /// Returns whether a ticket of this scope is sent at start-up, and so needs a new connection.
    pub(in crate::chaos) fn needs_startup_ticket(self, scope: Scope) -> bool {
        scope == Scope::Session && !self.is_redis()
    }

    /// Builds the command that presents a ticket: for the connection in Redis, and for the open
    /// transaction in SQL.
    pub(in crate::chaos) fn present(self, ticket: &str) -> String {
        self.kind().present(ticket)
    }

    /// Builds the commands that append an entry within a transaction.
    pub(super) fn append(self, Entry { lane, token, id }: Entry) -> Vec<String> {
        if self.is_redis() {
            return vec![format!("rpush log:{lane} {token}:{id}")];
        }
        let head = format!("where lane = {lane}");
        vec![
            format!("update heads set place = place + 1 {head}"),
            format!("insert into log select lane, place, '{token}:{id}' from heads {head}"),
        ]
    }

    /// Reads the whole guarded log from a database server, with each lock's entries in commit
    /// order.
    pub(super) async fn read_log(self, port: u16) -> Result<Vec<Entry>, String> {
        let mut admin = connection::open(&self.administrator(port)).await?;
        let mut log = Vec::new();
        for lane in 0..LANES {
            let read = match self.is_redis() {
                true => format!("lrange log:{lane} 0 -1"),
                false => format!("select entry from log where lane = {lane} order by place"),
            };
            for entry in admin.try_run(&read).await? {
                let numbers = entry.split_once(':');
                let numbers = numbers.and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
                let (token, id) =
                    numbers.ok_or(format!("the guarded log has a malformed entry {entry:?}"))?;
                log.push(Entry { lane, token, id });
            }
        }
        Ok(log)
    }

    /// Asks a server whether it takes writes.
    pub(super) async fn is_primary(self, admin: &mut Connection) -> Result<bool, String> {
        let (question, yes) = match self {
            Database::Postgres | Database::Patroni => ("select pg_is_in_recovery()", "f"),
            Database::Mariadb => ("select @@read_only + 0", "0"),
            Database::Redis | Database::RedisData => ("role", "master"),
        };
        let answer = admin.try_run(question).await?;
        Ok(answer.first().is_some_and(|answer| answer == yes))
    }
}

async fn create_log(admin: &mut Connection) -> Result<(), String> {
    let heads: Vec<_> = (0..LANES).map(|lane| format!("({lane}, 0)")).collect();
    for statement in [
        "create table log (lane int, place int, entry varchar(50), primary key (lane, place))",
        "create table unused (lane int primary key)",
        "create table heads (lane int primary key, place int not null)",
        &format!("insert into heads values {}", heads.join(", ")),
        "grant select, insert on log to app",
        "grant select, update on heads to app",
    ] {
        admin.try_run(statement).await?;
    }
    Ok(())
}
