//! The harness that measures every lock service alike: it starts servers or uses given ones,
//! connects clients, and runs a round of measurement.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::upstream::Upstream;
use lockd_harness::keeper::{KeepOptions, Kept};

use super::cell::Cell;
use super::report::Report;
use super::round::{self, Setup, Stage};
use super::scene::holders::HoldersArgs;
use super::scene::route::Route;
use super::scene::writes::Paper;
use super::workload::Workload;
use crate::driver::{Start, etcd, mariadb, postgres, zookeeper};
use crate::machine::environment;
use crate::peer::clients::Clients;
use crate::peer::servers::{Servers, leader_of, reason};
use crate::peer::{Service, version};

pub struct Bench {
    program: PathBuf,
    directory: PathBuf,
    /// Maximum number of clients of any service.
    clients_max: u64,
    services: BTreeMap<Service, Result<Running, String>>,
    /// The gateways with their data stores, each started on first use.
    gateways: Vec<Gateway>,
    /// The lock services that have been measured at least once.
    used: BTreeSet<Service>,
    /// Versions of each service's programs, by program name.
    versions: BTreeMap<Service, BTreeMap<String, String>>,
    /// The cell as it was before its first round.
    cell: Option<Cell>,
}

/// A running gateway with its data store.
struct Gateway {
    /// The write path for which this gateway was started.
    route: Route,
    upstream: Upstream,
    paper: Paper,
}

/// A lock service whose servers are running and can be measured.
pub enum Running {
    /// User-supplied servers: their URLs, and their process IDs if known.
    Given {
        urls: Vec<String>,
        pids: Vec<u32>,
    },
    Started(Servers),
}

impl Bench {
    /// Creates a harness with these services, for at most `clients_max` clients. Other services are
    /// started on demand by running `program`, with their files in `directory`.
    #[must_use]
    pub fn new(
        program: &Path,
        directory: &Path,
        clients_max: u64,
        services: impl IntoIterator<Item = (Service, Running)>,
    ) -> Bench {
        let services = services.into_iter();
        Bench {
            program: program.to_owned(),
            directory: directory.to_owned(),
            clients_max,
            services: services.map(|(it, running)| (it, Ok(running))).collect(),
            gateways: Vec::new(),
            used: BTreeSet::new(),
            versions: BTreeMap::new(),
            cell: None,
        }
    }

    /// Runs one round of measurement.
    ///
    /// # Errors
    /// If the lock service cannot be measured. The message says how to fix that.
    pub async fn round(&mut self, setup: &Setup) -> Result<Report, String> {
        let mut report = self.drive(setup).await?;
        let service = setup.peer.service();
        self.used.insert(service);
        if let Running::Given { .. } = self.running(service).await? {
            // This machine's disk says nothing about servers that may run elsewhere.
            report.servers_given = true;
            report.disk_bytes_per_cycle = None;
        }
        report.cell = self.cell.clone().filter(|_| service == Service::Cell);
        if !self.versions.contains_key(&service) {
            let versions = match self.running(service).await? {
                Running::Given { .. } => BTreeMap::new(),
                Running::Started(servers) => environment::versions_of(&servers.pids()),
            };
            self.versions.insert(service, versions);
        }
        report.server_versions = self.versions.get(&service).cloned().unwrap_or_default();
        Ok(report)
    }

    /// Returns the product and version of a service that has been measured, if it reports one.
    pub async fn version(&self, service: Service) -> Option<String> {
        let running = self.services.get(&service)?.as_ref().ok()?;
        match service {
            Service::Cell => {
                let nodes = self.cell.as_ref()?.nodes.iter();
                version::describe("lockd", nodes.filter_map(|node| node.version.clone()))
            }
            Service::Kept(kept) => version::ask(kept, &running.urls()).await,
        }
    }

    async fn drive(&mut self, setup: &Setup) -> Result<Report, String> {
        let (peer, plan, connections) = (setup.peer, &setup.plan, setup.connections);
        let paper = match &setup.route {
            Some(route) => Some(Box::pin(self.paper(route)).await?),
            None => None,
        };
        let (program, directory) = (self.program.clone(), self.directory.clone());
        let pids = paper
            .iter()
            .flat_map(|it| [it.gateway_pid, it.database_pid]);
        let mut pids: Vec<u32> = pids.flatten().collect();
        let mut urls = self.running(peer.service()).await?.urls();
        let mut client_config = None;
        match peer.service() {
            Service::Cell => client_config = urls.first().map(PathBuf::from),
            // A cluster is fastest for clients that connect to its leader.
            Service::Kept(kept) => {
                if let Some(leader) = leader_of(kept, &urls).await {
                    urls.rotate_left(leader);
                }
            }
        }
        let holders = match plan.workload {
            Workload::MassExpiry => {
                let holders = HoldersArgs {
                    peer,
                    clients: plan.clients,
                    connections,
                    ttl: setup.ttl,
                    prefix: plan.prefix.clone(),
                    first: plan.workload.others(),
                };
                let started = holders.start(&program, &directory, &urls).await;
                Some(started.map_err(reason)?)
            }
            _ => None,
        };
        let clients = Clients {
            peer,
            urls: &urls,
            start: Start::First,
            count: plan.clients + plan.workload.others(),
            connections,
            ttl: setup.ttl,
            tickets: setup.tickets,
            transport: setup.transport,
        };
        let clients = match setup.shared_session {
            true => clients.connect_with_one_session().await,
            false => clients.connect().await,
        };
        let clients = clients.map_err(|trouble| trouble.to_string())?;
        if let (Some(config), None) = (&client_config, &self.cell) {
            self.cell = Some(Box::pin(Cell::identify(config, setup.transport)).await?);
        }
        let (own, cell) = match self.running(peer.service()).await? {
            Running::Given { pids, .. } => (pids.clone(), None),
            Running::Started(Servers::Cell(cell)) => (cell.pids(), Some(cell.as_mut())),
            Running::Started(servers) => (servers.pids(), None),
        };
        pids.extend(own);
        let stage = Stage {
            pids,
            client_config,
            cell,
            holders,
            paper,
        };
        let measured = round::measure(setup, clients, stage).await;
        measured.map_err(|error| error.to_string())
    }

    /// Returns the write targets, starting a gateway for our cell on first use.
    async fn paper(&mut self, route: &Route) -> Result<Paper, String> {
        route.check()?;
        if let Some(table) = &route.table {
            return Ok(Paper::of_table(table));
        }
        let serves = |it: &&Gateway| {
            it.route.upstream == route.upstream && it.route.gateway == route.gateway
        };
        if let Some(gateway) = self.gateways.iter().find(serves) {
            return Ok(gateway.paper.clone());
        }
        let Running::Started(cell) = self.running(Service::Cell).await? else {
            return Err(
                "fenced-writes and unfenced-writes start their own cell: omit --endpoint lockd"
                    .to_owned(),
            );
        };
        let locks = cell.locks();
        let directory = self
            .directory
            .join(format!("gateway-{}", self.gateways.len()));
        std::fs::create_dir_all(&directory).map_err(|error| error.to_string())?;
        let starter = route.gateway.starter(&self.program, &directory, locks);
        let upstream = Upstream::start_with(starter, &route.upstream, &self.program).await;
        let upstream = upstream.map_err(|error| error.to_string())?;
        let paper = Paper::behind(&upstream).await;
        let paper = paper.map_err(|trouble| trouble.to_string())?;
        self.gateways.push(Gateway {
            route: route.clone(),
            upstream,
            paper: paper.clone(),
        });
        Ok(paper)
    }

    /// Stops the servers started here, and removes our objects from user-supplied servers.
    ///
    /// # Errors
    /// If objects were left behind.
    pub async fn stop(self) -> Result<(), String> {
        let mut left = Vec::new();
        for gateway in self.gateways {
            if let Err(error) = gateway.upstream.stop().await {
                left.push(error.to_string());
            }
        }
        for (service, running) in self.services {
            let urls = match running {
                Ok(Running::Given { urls, .. }) => urls,
                Ok(Running::Started(servers)) => {
                    servers.stop();
                    continue;
                }
                Err(_) => continue,
            };
            let first = urls.first().map_or("", String::as_str);
            let cleaned = match service {
                Service::Kept(Kept::Postgres) => postgres::clean(first).await,
                Service::Kept(Kept::Mariadb) => mariadb::clean(first).await,
                Service::Kept(Kept::Etcd) => etcd::clean(&urls).await,
                Service::Kept(Kept::Zookeeper) => zookeeper::clean(&urls).await,
                // Redis needs no cleanup, because its lock keys expire.
                _ => Ok(()),
            };
            // Ignore errors of an unused service, which may be unreachable and have nothing to
            // clean.
            if let (Err(trouble), true) = (cleaned, self.used.contains(&service)) {
                left.push(format!("{}: {trouble}", service.name()));
            }
        }
        match left.is_empty() {
            true => Ok(()),
            false => Err(format!(
                "cannot remove the test data from {}: drop `lockd_loadtest` there",
                left.join(", ")
            )),
        }
    }

    async fn running(&mut self, service: Service) -> Result<&mut Running, String> {
        if !self.services.contains_key(&service) {
            let started = self.start(service).await;
            self.services.insert(service, started);
        }
        match self.services.get_mut(&service) {
            Some(Ok(running)) => Ok(running),
            Some(Err(reason)) => Err(reason.clone()),
            None => Err(format!("{} was not started", service.name())),
        }
    }

    async fn start(&self, service: Service) -> Result<Running, String> {
        eprintln!("starting {}", service.name());
        let options = KeepOptions {
            clients: self.clients_max,
            ..KeepOptions::default()
        };
        let servers = Servers::start(service, &self.program, &self.directory, &options);
        servers.await.map(Running::Started)
    }
}

impl Running {
    fn urls(&self) -> Vec<String> {
        match self {
            Running::Given { urls, .. } => urls.clone(),
            Running::Started(servers) => servers.urls(),
        }
    }
}
