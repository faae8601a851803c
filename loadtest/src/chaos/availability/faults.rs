//! Injects each kind of fault, and ends it again.
//!
//! A fault lasts until every client has finished an attempt that it began during the fault. So a
//! gateway that merely holds a client until the fault is over fails as well, by its own timeout or
//! the client's, and no check depends on the machine's speed.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::clients::Clients;
use super::dumps::{self, Restore};
use super::judge::Period;
use super::plan::{Fault, Kind};
use super::stage::{Gateway, Stage};
use crate::chaos::failover::database::Database;
use crate::chaos::failover::keeper::Order;
use crate::chaos::name_server::Answer;
use crate::chaos::reason;
use crate::connection;

/// Interval between polls of the clients' progress.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Time from the start of a fault until the gateway is made to check its fence. Without SIGHUP it
/// does so only every 15 s, and most faults would meet no check.
const CHECK_AFTER: Duration = Duration::from_millis(300);

/// Time for which a throttled gateway runs between two stops.
const THROTTLED_RUN: Duration = Duration::from_millis(60);

/// Time for which a name's former address still accepts connections.
const OLD_ADDRESS_LASTS: Duration = Duration::from_secs(5);

/// The lowest value of MariaDB's `max_connections`.
const CONNECTIONS_WHEN_FULL: usize = 10;

pub(super) struct Injector<'a> {
    pub(super) stage: &'a mut Stage,
    pub(super) gateway: &'a mut Gateway,
    pub(super) clients: &'a Clients,
}

impl Injector<'_> {
    /// Injects a fault, and returns once it has ended and every client has made another attempt.
    pub(super) async fn inject(&mut self, fault: &Fault) -> Result<Period, String> {
        let begun = self.clients.now();
        let mut damage = None;
        match fault.kind {
            Kind::DnsSlow | Kind::DnsFails | Kind::DnsAlternates | Kind::DnsMoves => {
                self.disturb_names(fault).await?;
            }
            Kind::ServerFull => self.fill_server(fault).await?,
            Kind::ServerSlow => {
                self.stage.line.set_delay(fault.scaled(50, 500));
                self.endure(fault).await?;
                self.stage.line.set_delay(Duration::ZERO);
            }
            Kind::PasswordRotation => self.rotate_password(fault).await?,
            Kind::StandbyFrozen => self.freeze(fault, Order::FreezeReplica).await?,
            Kind::SentinelFrozen => {
                let number = fault.strength as usize % self.stage.keeper.ports.sentinels.len();
                self.freeze(fault, Order::FreezeSentinel(number)).await?;
            }
            Kind::GatewayThrottled => self.endure(fault).await?,
            Kind::Backup => {
                let backup = dumps::begin_backup(self.stage)?;
                self.endure(fault).await?;
                dumps::finish(backup).await?;
            }
            Kind::TenantRestore => {
                let restore = Restore::begin(self.stage).await?;
                self.endure(fault).await?;
                damage = restore.finish(self.stage).await?;
            }
        }
        let ended = self.clients.now();
        while !self.clients.all_tried_since(ended) {
            sleep(LOOK_EVERY).await;
        }
        Ok(Period {
            kind: fault.kind,
            begun,
            ended,
            damage,
        })
    }

    /// Waits while a fault is in effect, and repeats the faults that consist of many steps.
    async fn endure(&mut self, fault: &Fault) -> Result<(), String> {
        let (since, begun) = (self.clients.now(), Instant::now());
        let mut is_checked = false;
        while begun.elapsed() < fault.lasts || !self.clients.all_tried_since(since) {
            if !is_checked && begun.elapsed() >= CHECK_AFTER {
                is_checked = true;
                self.gateway.process.hang_up().map_err(reason)?;
            }
            match fault.kind {
                Kind::GatewayThrottled => {
                    self.gateway.process.pause().map_err(reason)?;
                    sleep(fault.scaled(40, 400)).await;
                    self.gateway.process.resume().map_err(reason)?;
                    sleep(THROTTLED_RUN).await;
                }
                Kind::DnsAlternates => {
                    self.stage.addresses.reverse();
                    self.stage.resolve_after(Duration::ZERO);
                    sleep(fault.scaled(200, 1300)).await;
                }
                _ => sleep(LOOK_EVERY).await,
            }
        }
        Ok(())
    }

    async fn disturb_names(&mut self, fault: &Fault) -> Result<(), String> {
        let [old, _] = self.stage.addresses;
        match fault.kind {
            Kind::DnsSlow => self.stage.resolve_after(fault.scaled(500, 2500)),
            Kind::DnsFails => {
                let answers = [Answer::ServerFailure, Answer::NoSuchName, Answer::Silence];
                let answer = answers[fault.strength as usize % answers.len()];
                self.stage.resolver.answer(answer, Duration::ZERO);
            }
            Kind::DnsMoves => {
                self.stage.addresses.reverse();
                self.stage.resolve_after(fault.scaled(1100, 1500));
                sleep(OLD_ADDRESS_LASTS).await;
                self.stage.close(old);
            }
            _ => {}
        }
        self.endure(fault).await?;
        if fault.kind == Kind::DnsMoves {
            self.stage.open(old).await?;
        }
        self.stage.resolve_after(Duration::ZERO);
        Ok(())
    }

    /// Lowers the server's limit below the number of open connections. The effect is that of a
    /// leak which takes every place that becomes free.
    async fn fill_server(&mut self, fault: &Fault) -> Result<(), String> {
        let database = self.stage.database;
        let url = database.application(self.stage.keeper.ports.primary);
        let mut leaked = Vec::new();
        for _ in 0..CONNECTIONS_WHEN_FULL {
            leaked.push(connection::open(&url).await?);
        }
        let limit = |connections: usize| match database {
            Database::Postgres | Database::Patroni => {
                format!("alter database postgres connection limit {connections}")
            }
            Database::Mariadb => format!("set global max_connections = {connections}"),
            Database::Redis | Database::RedisData => format!("config set maxclients {connections}"),
        };
        self.stage
            .admin
            .try_run(&limit(CONNECTIONS_WHEN_FULL))
            .await?;
        if connection::open(&url).await.is_ok() {
            return Err("the database accepts connections beyond its lowered limit".to_owned());
        }
        self.endure(fault).await?;
        self.stage.admin.try_run(&limit(200)).await?;
        for connection in leaked {
            connection.close().await;
        }
        Ok(())
    }

    async fn rotate_password(&mut self, fault: &Fault) -> Result<(), String> {
        let (database, password) = (self.stage.database, rand::random::<u64>().to_string());
        let admin = &mut self.stage.admin;
        match database {
            Database::Postgres | Database::Patroni => {
                let change = format!("alter role fence_gateway password '{password}'");
                admin.try_run(&change).await?;
            }
            Database::Mariadb => {
                let hosts = "select host from mysql.user where user = 'fence_gateway'";
                for host in admin.try_run(hosts).await? {
                    let user = format!("fence_gateway@'{host}'");
                    let change = format!("alter user {user} identified by '{password}'");
                    admin.try_run(&change).await?;
                }
            }
            Database::Redis | Database::RedisData => {
                let change = format!("acl setuser fence_gateway resetpass >{password}");
                database.on_both(&self.stage.keeper.ports, &change).await?;
            }
        }
        self.endure(fault).await?;
        self.stage.write_password(&password)?;
        // Operators reload after such a change, although the gateway does not need it.
        self.gateway.process.hang_up().map_err(reason)
    }

    async fn freeze(&mut self, fault: &Fault, order: Order) -> Result<(), String> {
        self.stage.keeper.order(order).await?;
        self.endure(fault).await?;
        self.stage.keeper.order(Order::Thaw).await
    }
}
