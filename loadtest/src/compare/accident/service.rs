//! Starts a lock service for one fault scenario, and injects the fault into it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockd_harness::keeper::{Fate, KeepOptions, Kept, NODES, REDLOCK_INSTANCES};
use lockd_testbed::cell::{CellOptions, OwnCell};
use lockd_testbed::forwarder::{ANY_PORT, Forwarder, Line};
use lockd_testbed::process::Process;

use super::system::{Accident, System};
use crate::chaos::network::links::{Effect, Host, Hosts, LinkFault};
use crate::chaos::network::{Network, Way};
use crate::clock::WallClock;
use crate::peer::servers::Servers;
use crate::peer::{Peer, Service as Kind};

/// How long a killed node stays down before it is restarted.
const AWAY: Duration = Duration::from_secs(1);

/// Number of Redlock instances that are killed: a majority.
const REDLOCK_KILLED: usize = REDLOCK_INSTANCES / 2 + 1;

/// The host that stands for all partitioned holders in the cell's network.
const CUT_OFF: Host = Host::Client(1);

pub(super) struct Service {
    pub(super) servers: Servers,
    clock: Option<WallClock>,
    /// The simulated network between a cell and its clients, if the fault is a partition.
    network: Option<Network>,
}

impl Service {
    /// Starts the servers that are needed to test this fault on this lock system.
    ///
    /// # Errors
    /// If the servers do not start. The message names any missing package.
    pub(super) async fn start(
        program: &Path,
        directory: &Path,
        system: System,
        accident: Accident,
    ) -> Result<Service, String> {
        let clock = match accident {
            Accident::ServerClock => Some(WallClock::new("+0")?),
            _ => None,
        };
        let environment = clock.as_ref().map_or_else(Vec::new, WallClock::environment);
        let kind = system.peer.service();
        if kind != Kind::Cell {
            let options = KeepOptions {
                environment,
                ..KeepOptions::default()
            };
            return Ok(Service {
                servers: Servers::start(kind, program, directory, &options).await?,
                clock,
                network: None,
            });
        }
        let mut options = CellOptions {
            environment,
            ..CellOptions::default()
        };
        let network = match accident {
            Accident::Partition => {
                let network = Network::start(Way::Loopback, 0, program, directory);
                let network = network.map_err(|error| error.to_string())?;
                options.behind = (1..=NODES as u8).map(|node| network.node(node)).collect();
                Some(network)
            }
            _ => None,
        };
        let cell = OwnCell::start_in(program, directory, &options).await;
        let cell = cell.map_err(|error| error.to_string())?;
        Ok(Service {
            servers: Servers::Cell(Box::new(cell)),
            clock,
            network,
        })
    }

    /// Partitions these clients from the cell.
    pub(super) fn cut<'a>(&self, clients: impl Iterator<Item = &'a mut Process>) {
        if let Some(network) = &self.network {
            clients.for_each(|client| network.belongs(client.pid(), CUT_OFF));
            network.begin(cut());
        }
    }

    pub(super) fn heal(&self) {
        if let Some(network) = &self.network {
            network.end(cut());
        }
    }

    /// Sets the servers' wall clocks an hour ahead.
    pub(super) fn jump_ahead(&self) -> Result<(), String> {
        self.clock
            .as_ref()
            .map_or(Ok(()), |clock| clock.set("+3600"))
    }

    /// Kills the leader or the only server, and restarts it. A cluster node stays down for a while.
    pub(super) async fn fail_over(&mut self) -> Result<(), String> {
        let first = self.servers.leader().await?;
        let (killed, away) = match &self.servers {
            Servers::Cell(_) => (1, AWAY),
            Servers::Kept { kept, .. } => match kept {
                Kept::Etcd | Kept::Zookeeper => (1, AWAY),
                Kept::Redlock => (REDLOCK_KILLED, Duration::ZERO),
                _ => (1, Duration::ZERO),
            },
        };
        for server in first..first + killed {
            self.servers.order(Fate::Kill, server).await?;
            tokio::time::sleep(away).await;
            self.servers.order(Fate::Run, server).await?;
        }
        Ok(())
    }
}

/// Returns the link fault that partitions the holders from the nodes.
fn cut() -> LinkFault {
    LinkFault {
        from: CUT_OFF.into(),
        to: Hosts::nodes(),
        both_ways: true,
        effect: Effect::Cut,
    }
}

/// Returns the address in the URL of a locally started server.
pub(super) fn address(url: &str) -> Result<SocketAddr, String> {
    const HOST: &str = "127.0.0.1:";
    let port = url.split_once(HOST).map(|(_, rest)| rest);
    let port = port.and_then(|rest| rest.split('/').next()?.parse().ok());
    let port: u16 = port.ok_or_else(|| format!("cannot forward {url}: it names no local port"))?;
    Ok(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
}

/// Starts a forwarder on `line` for each server, and puts its address into the server's URL.
pub(super) async fn reroute(
    urls: &mut [String],
    line: &Arc<Line>,
) -> Result<Vec<Forwarder>, String> {
    let mut forwarders = Vec::new();
    for url in urls {
        let server = address(url)?;
        let forwarder = Forwarder::start(ANY_PORT, vec![server], Arc::clone(line)).await;
        let forwarder = forwarder.map_err(|error| error.to_string())?;
        *url = url.replace(&server.to_string(), &forwarder.address.to_string());
        forwarders.push(forwarder);
    }
    Ok(forwarders)
}

/// Returns whether the system's clients use TCP, which [`Forwarder`] requires.
pub(super) fn speaks_tcp(system: System) -> bool {
    system.peer != Peer::Lockd
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_server_is_in_its_url() {
        for url in [
            "http://127.0.0.1:2379",
            "127.0.0.1:2379",
            "postgres://postgres@127.0.0.1:2379/postgres",
        ] {
            assert_eq!(address(url), Ok(SocketAddr::from(([127, 0, 0, 1], 2379))));
        }
        assert!(address("/tmp/client.toml").is_err());
    }
}
