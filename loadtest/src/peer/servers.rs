//! The locally started servers of a compared lock service: a lockd cell or third-party servers.
//! Each server can be killed, stopped, paused and restarted.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::upstream::Locks;
use lockd_harness::keeper::{Fate, KeepOptions, Keeper, Kept};
use lockd_protocol::NodeId;
use lockd_testbed::cell::OwnCell;
use lockd_testbed::process::ProcessError;

use super::{Service, version};
use crate::driver::{etcd, zookeeper};

/// Timeout for all nodes of a cluster to become healthy.
const WHOLE_WITHIN: Duration = Duration::from_secs(120);

/// Interval between health checks.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

pub enum Servers {
    /// A lockd cell of three local nodes.
    Cell(Box<OwnCell>),
    Kept {
        kept: Kept,
        keeper: Box<Keeper>,
    },
}

impl Servers {
    /// Starts the service's servers by running `program`, with their files in `directory`.
    ///
    /// # Errors
    /// If the servers do not start. The message names any missing package.
    pub async fn start(
        service: Service,
        program: &Path,
        directory: &Path,
        options: &KeepOptions,
    ) -> Result<Servers, String> {
        match service {
            Service::Cell => {
                let cell = OwnCell::start(program, directory).await;
                cell.map(|cell| Servers::Cell(Box::new(cell))).map_err(text)
            }
            Service::Kept(kept) => {
                let keeper = Keeper::start(program, directory, kept, options).await;
                let keeper = keeper.map(Box::new).map_err(reason)?;
                Ok(Servers::Kept { kept, keeper })
            }
        }
    }

    /// Returns the server URLs; for lockd, the path of the cell's `client.toml`.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        match self {
            Servers::Cell(cell) => vec![cell.client_config().display().to_string()],
            Servers::Kept { keeper, .. } => keeper.urls().to_vec(),
        }
    }

    /// Returns the servers' product and version, if they report one.
    pub async fn version(&self) -> Option<String> {
        match self {
            // The cell's nodes run this executable.
            Servers::Cell(_) => version::describe("lockd", [env!("CARGO_PKG_VERSION").to_owned()]),
            Servers::Kept { kept, keeper } => version::ask(*kept, keeper.urls()).await,
        }
    }

    /// Returns the lock service settings for a gateway, which supports lockd, etcd and ZooKeeper.
    #[must_use]
    pub fn locks(&self) -> Locks {
        let (service, name, keeper): (_, fn(&str) -> String, _) = match self {
            Servers::Cell(cell) => return cell.gateway_config().into(),
            Servers::Kept { kept, keeper } => match kept {
                Kept::Zookeeper => ("zookeeper", zookeeper::lock_name, keeper),
                _ => ("etcd", |lock| format!("{}{lock}", etcd::PREFIX), keeper),
            },
        };
        Locks::Other {
            service,
            endpoints: keeper.urls().to_vec(),
            name,
        }
    }

    /// Returns the processes whose resource use, with their children's, counts as the service's.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        match self {
            Servers::Cell(cell) => cell.pids(),
            Servers::Kept { keeper, .. } => vec![keeper.pid()],
        }
    }

    /// Returns the index of the leader as the cluster reports it, or 0 if the service has no leader
    /// role.
    ///
    /// # Errors
    /// If the cluster has no leader.
    pub async fn leader(&mut self) -> Result<usize, String> {
        let leader = match self {
            Servers::Cell(cell) => {
                let leader = cell.leader().await.map_err(text)?;
                usize::try_from(leader.0)
                    .ok()
                    .and_then(|id| id.checked_sub(1))
            }
            Servers::Kept { kept, keeper } => leader_of(*kept, keeper.urls()).await,
        };
        leader.ok_or_else(|| "the cluster has no leader".to_owned())
    }

    /// Applies an action to one server.
    ///
    /// # Errors
    /// If the action failed.
    pub async fn order(&mut self, fate: Fate, server: usize) -> Result<(), String> {
        let cell = match self {
            Servers::Cell(cell) => cell,
            Servers::Kept { keeper, .. } => return keeper.order(fate, server).await.map_err(text),
        };
        let node = NodeId(server as u64 + 1);
        match fate {
            Fate::Kill => cell.kill(node),
            Fate::Run => {
                // Kill the node first, because one that was asked to stop has not been reaped yet.
                cell.kill(node);
                cell.start_again(node).map_err(text)?;
            }
            Fate::Stop | Fate::Pause | Fate::Resume => {
                if let Some(process) = cell.process(node) {
                    fate.meet(process).map_err(text)?;
                }
            }
        }
        Ok(())
    }

    /// Waits until all nodes of a cluster serve and agree on the leader.
    ///
    /// # Errors
    /// On timeout.
    pub async fn until_whole(&mut self) -> Result<(), String> {
        let begun = Instant::now();
        loop {
            let whole = match self {
                Servers::Cell(cell) => cell.is_whole().await,
                Servers::Kept { kept, keeper } => match kept {
                    Kept::Etcd => etcd::is_whole(keeper.urls()).await,
                    _ => zookeeper::is_whole(keeper.urls()).await,
                },
            };
            if whole {
                return Ok(());
            }
            if begun.elapsed() > WHOLE_WITHIN {
                let seconds = WHOLE_WITHIN.as_secs();
                return Err(format!(
                    "some nodes of the cluster have not recovered after {seconds} s"
                ));
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Stops the servers. Third-party servers stop when the handle of their supervising process is
    /// dropped.
    pub fn stop(self) {
        if let Servers::Cell(cell) = self {
            cell.stop();
        }
    }
}

/// Returns the index of a cluster's leader, or 0 if the servers are not a cluster.
pub async fn leader_of(kept: Kept, urls: &[String]) -> Option<usize> {
    match kept {
        Kept::Etcd => etcd::leader(urls).await,
        Kept::Zookeeper => zookeeper::leader(urls).await,
        _ => Some(0),
    }
}

/// Extracts the error message from the log of a servers' supervising process that has exited. It
/// names any missing package.
pub(crate) fn reason(error: ProcessError) -> String {
    match error {
        ProcessError::Ended { log, .. } => {
            log.strip_prefix("loadtest: ").unwrap_or(&log).to_owned()
        }
        error => error.to_string(),
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
