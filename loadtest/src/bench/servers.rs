//! The servers of a peer, started here: a cell of our own, or servers of another project. Each of
//! them can be killed, stopped, paused and started again.

use std::path::Path;
use std::time::{Duration, Instant};

use lockd_demo::cell::OwnCell;
use lockd_demo::keeper::{Fate, KeepOptions, Keeper, Kept};
use lockd_demo::story::upstream::Locks;
use lockd_protocol::NodeId;
use lockd_servers::process::ProcessError;

use super::peer::Service;
use crate::driver::{etcd, zookeeper};

/// How long a cluster may take until all of its nodes are well.
const WHOLE_WITHIN: Duration = Duration::from_secs(120);

/// How often it is looked whether they are.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

pub enum Servers {
    /// Three nodes.
    Cell(Box<OwnCell>),
    Kept {
        kept: Kept,
        keeper: Box<Keeper>,
    },
}

impl Servers {
    /// Starts those of this service by running `program`, with their files in `directory`.
    ///
    /// # Errors
    /// Why not, and what to install.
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

    /// Where clients find them.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        match self {
            Servers::Cell(cell) => vec![cell.client_config().display().to_string()],
            Servers::Kept { keeper, .. } => keeper.urls().to_vec(),
        }
    }

    /// The same for a gateway. Beside cells, it knows etcd and ZooKeeper.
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

    /// The processes whose spending, with their children's, is the service's.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        match self {
            Servers::Cell(cell) => cell.pids(),
            Servers::Kept { keeper, .. } => vec![keeper.pid()],
        }
    }

    /// Which server leads, from 0, by the cluster's own account. Of others it is the first.
    ///
    /// # Errors
    /// If none does.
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

    /// Does this to one of them.
    ///
    /// # Errors
    /// If it could not be done.
    pub async fn order(&mut self, fate: Fate, server: usize) -> Result<(), String> {
        let cell = match self {
            Servers::Cell(cell) => cell,
            Servers::Kept { keeper, .. } => return keeper.order(fate, server).await.map_err(text),
        };
        let node = NodeId(server as u64 + 1);
        match fate {
            Fate::Kill => cell.kill(node),
            Fate::Run => {
                // One that was asked to stop has not been waited for.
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
    /// If they do not.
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
                return Err(format!("the cluster is not whole again after {seconds} s"));
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Ends them. What a keeper has started ends with it.
    pub fn stop(self) {
        if let Servers::Cell(cell) = self {
            cell.stop();
        }
    }
}

/// Which of these servers leads a cluster; the first, if they are none.
pub async fn leader_of(kept: Kept, urls: &[String]) -> Option<usize> {
    match kept {
        Kept::Etcd => etcd::leader(urls).await,
        Kept::Zookeeper => zookeeper::leader(urls).await,
        _ => Some(0),
    }
}

/// What a keeper said before it ended, without the rest: it names what to install.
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
