//! The servers, the cell and the network that consecutive runs share, and the gateway of each run.
//!
//! Direct clients and the gateway reach the servers under one name. The name has two addresses, and
//! at each of them a forwarder listens on every server's port.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::upstream::Starter;
use lockd_testbed::cell::OwnCell;
use lockd_testbed::fenced::GatewayConfig;
use lockd_testbed::forwarder::{Forwarder, Line};
use lockd_testbed::free_ports;
use lockd_testbed::process::Process;
use lockd_testbed::redis::sentinel::MASTER;
use tempfile::TempDir;

use super::plan::{Plan, Topology};
use super::resolver::{NAME, Resolver};
use crate::chaos::failover::database::Database;
use crate::chaos::failover::keeper::Keeper;
use crate::chaos::handovers::FenceArgs;
use crate::chaos::name_server::Answer;
use crate::chaos::reason;
use crate::connection::{self, Connection};

/// The addresses that the servers' name can have.
const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::new(127, 0, 0, 3)];

/// The gateway's `password_file`, in the stage's directory.
const PASSWORD_FILE: &str = "password";

/// The number of rows of each tenant. A dump of them is larger than a pipe's buffer, so a backup
/// whose output nobody reads keeps its transaction open.
pub(super) const TENANT_ROWS: usize = 1000;

/// The name and password of the user whose logins name a lock during stalls.
pub(super) const JOB_USER: &str = "job";

pub(super) struct Stage {
    // Field order matters here, because fields are dropped in declaration order.
    pub(super) database: Database,
    pub(super) has_rules: bool,
    /// The administrator's connection to the primary, which passes no forwarder.
    pub(super) admin: Connection,
    pub(super) resolver: Rc<Resolver>,
    pub(super) line: Arc<Line>,
    /// The address that the servers' name has, then the other one.
    pub(super) addresses: [Ipv4Addr; 2],
    forwarders: Vec<Forwarder>,
    starter: Starter,
    pub(super) cell: OwnCell,
    pub(super) keeper: Keeper,
    directory: TempDir,
}

/// The gateway of one run.
pub(super) struct Gateway {
    pub(super) process: Process,
    pub(super) port: u16,
    pub(super) metrics_port: u16,
}

impl Stage {
    /// Starts the servers and the cell, and installs the fence with the program `gateway` if given.
    pub(super) async fn start(
        database: Database,
        fence: FenceArgs,
        program: &Path,
        gateway: Option<&Path>,
        resolver: Rc<Resolver>,
    ) -> Result<Stage, String> {
        let directory = tempfile::Builder::new().prefix("lockd-chaos-").tempdir();
        let directory = directory.map_err(|error| {
            format!("cannot create a temporary directory: {error}; check TMPDIR")
        })?;
        let home = directory.path();
        resolver.answer(Answer::Address(ADDRESSES[0]), Duration::ZERO);
        let keeper = Keeper::start(database, program, home).await?;
        let cell = OwnCell::start(program, home).await.map_err(reason)?;
        database.prepare(&keeper.ports).await?;
        let admin_url = database.administrator(keeper.ports.primary);
        let mut stage = Stage {
            database,
            has_rules: !fence.no_rules,
            admin: connection::open(&admin_url).await?,
            resolver,
            line: Arc::default(),
            addresses: ADDRESSES,
            forwarders: Vec::new(),
            starter: Starter::new(program, gateway, home, cell.gateway_config().into()),
            cell,
            keeper,
            directory,
        };
        for address in ADDRESSES {
            stage.open(address).await?;
        }
        stage.prepare_servers().await?;
        stage.write_password("secret")?;
        let settings = stage.settings(Topology::BothHosts, false);
        stage.starter.configure(&settings).map_err(reason)?;
        let named_url = admin_url.replace("127.0.0.1", NAME);
        let installing = Box::pin(stage.starter.install(&named_url));
        installing.await.map_err(reason)?;
        fence.tamper(database, &admin_url).await?;
        Ok(stage)
    }

    async fn prepare_servers(&mut self) -> Result<(), String> {
        // Keep a busy machine from causing a failover.
        let patience = format!("sentinel set {MASTER} down-after-milliseconds 600000");
        for port in &self.keeper.ports.sentinels {
            let mut sentinel = connection::open(&format!("redis://127.0.0.1:{port}")).await?;
            sentinel.try_run(&patience).await?;
        }
        if self.database == Database::Postgres {
            // The test server trusts every user, and so would not notice a wrong password.
            let file = self.admin.try_run("show hba_file").await?.concat();
            let rules = std::fs::read_to_string(&file).map_err(reason)?;
            let rule = "host all fence_gateway 127.0.0.0/8 scram-sha-256";
            std::fs::write(&file, format!("{rule}\n{rules}")).map_err(reason)?;
            self.admin.try_run("select pg_reload_conf()").await?;
        }
        if self.database.is_redis() {
            return Ok(());
        }
        self.prepare_for_stalls().await?;
        self.create_tenants().await
    }

    /// Creates the jobs' user, and an unguarded table for all writers.
    async fn prepare_for_stalls(&mut self) -> Result<(), String> {
        let password = match self.database {
            Database::Mariadb => "identified by",
            _ => "password",
        };
        for statement in [
            format!("create user {JOB_USER} {password} '{JOB_USER}'"),
            "create table imports (lane int primary key)".to_owned(),
            format!("grant select, insert on imports to app, {JOB_USER}"),
            format!("grant select, insert on log to {JOB_USER}"),
        ] {
            self.admin.try_run(&statement).await?;
        }
        Ok(())
    }

    /// Creates two tenants with rows.
    async fn create_tenants(&mut self) -> Result<(), String> {
        let rows = Vec::from_iter((0..TENANT_ROWS).map(|id| format!("({id}, repeat('x', 200))")));
        for tenant in ["tenant_a", "tenant_b"] {
            for statement in [
                format!("create schema {tenant}"),
                format!("create table {tenant}.orders (id int primary key, note text)"),
                format!("insert into {tenant}.orders values {}", rows.join(",")),
            ] {
                self.admin.try_run(&statement).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn start_gateway(&self, plan: &Plan) -> Result<Gateway, String> {
        let metrics_port = free_ports(1).map_err(reason)?[0];
        let settings = self.settings(plan.topology, !plan.stalls.is_empty());
        let settings = settings.set("metrics", metrics_port.to_string());
        self.starter.configure(&settings).map_err(reason)?;
        let (process, address) = self.starter.start().await.map_err(reason)?;
        Ok(Gateway {
            process,
            port: address.port(),
            metrics_port,
        })
    }

    fn settings(&self, topology: Topology, has_jobs: bool) -> GatewayConfig {
        let ports = &self.keeper.ports;
        let named = |port: &u16| format!("{NAME}:{port}");
        let servers = match topology {
            Topology::OneHost | Topology::Balancer => format!("host = {:?}", named(&ports.primary)),
            Topology::BothHosts => {
                let hosts = [&ports.primary, &ports.replica].map(named);
                format!("host = {:?}", hosts.join(","))
            }
            Topology::Sentinel => {
                let sentinels = Vec::from_iter(ports.sentinels.iter().map(named));
                format!("sentinels = {sentinels:?}\nmaster = {MASTER:?}")
            }
        };
        let failover = match topology {
            Topology::Balancer => "failover = true",
            // The replica would turn it on.
            Topology::OneHost if self.database == Database::Mariadb => "failover = false",
            _ => "",
        };
        let guarded = self.has_rules.then_some("log");
        let mut settings = (self.database.settings_without_access(guarded))
            .with(failover)
            .with_server(&servers)
            // The servers have no TLS, and their name makes them count as remote.
            .with_server(&format!(
                "tls = 'disable'\npassword_file = {PASSWORD_FILE:?}"
            ));
        if has_jobs && self.has_rules {
            settings = settings.with_server(&format!("fenced_users = [{JOB_USER:?}]"));
        }
        match self.database.is_redis() || !self.has_rules {
            true => settings,
            false => settings.with_guard("tenant_*.orders", "tenants/%"),
        }
    }

    /// Replaces the gateway's password file at once, as Kubernetes does with a secret.
    pub(super) fn write_password(&self, password: &str) -> Result<(), String> {
        let new = self.directory().join("password.new");
        std::fs::write(&new, password).map_err(reason)?;
        std::fs::rename(new, self.directory().join(PASSWORD_FILE)).map_err(reason)
    }

    /// Lets all servers accept connections at `address`.
    pub(super) async fn open(&mut self, address: Ipv4Addr) -> Result<(), String> {
        let ports = &self.keeper.ports;
        let servers = [ports.primary, ports.replica];
        for port in servers.into_iter().chain(ports.sentinels.clone()) {
            let server = vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))];
            let starting = Forwarder::start((address, port).into(), server, Arc::clone(&self.line));
            self.forwarders.push(starting.await.map_err(reason)?);
        }
        Ok(())
    }

    /// Lets all servers refuse new connections at `address`.
    pub(super) fn close(&mut self, address: Ipv4Addr) {
        self.forwarders.retain(|it| it.address.ip() != address);
    }

    /// Lets the name service answer with the current address after `delay`.
    pub(super) fn resolve_after(&self, delay: Duration) {
        let answer = Answer::Address(self.addresses[0]);
        self.resolver.answer(answer, delay);
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Stops all processes, and returns the directory with their logs.
    pub(super) fn keep_logs(mut self) -> PathBuf {
        self.directory.disable_cleanup(true);
        self.directory().to_owned()
    }
}
