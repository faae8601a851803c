//! Takes a backup, later loses the whole cell, and restores it with the commands of the manual.
//! The clients and the gateway keep running, with the files that they have.

use std::path::{Path, PathBuf};

use lockd_protocol::NodeId;
use tokio::time::Instant;

use super::{Director, Fired, Ongoing};
use crate::chaos::history;
use crate::chaos::judge::Restore;
use crate::chaos::plan::LONGEST_TTL;

impl Director<'_> {
    /// Backs the cell up at `node`, which may be running, paused or dead.
    pub(super) async fn back_up(&mut self, node: NodeId) -> Result<Ongoing, String> {
        let config = text(&self.stage.cell.home(node).join("node.toml"));
        let (to, cell) = (text(&self.backup()), text(self.stage.cell.directory()));
        let arguments = ["backup", "--config", &config, "--to", &to, "--cell", &cell];
        if let Err(error) = self.stage.operator().run(&arguments).await {
            self.broken.push(format!("backup at node {node}: {error}"));
            return Err("the backup failed".to_owned());
        }
        Ok(Ongoing::Other)
    }

    /// Kills all nodes for good, and starts a restored cell on their machines.
    pub(super) async fn lose_and_restore(&mut self) -> Fired {
        let begun = Instant::now();
        self.stage.cell.kill_all();
        self.abandon_replacements().await;
        let lost = history::now();
        if let Some(supervisor) = &mut self.supervisor {
            supervisor.forget_nodes(self.stage);
        }
        let restored = self.run_restore().await;
        // The fault plan's clock is stopped during the restore, so that the later faults keep their
        // spacing.
        self.begun += begun.elapsed();
        let first = restored.inspect_err(|why| self.broken.push(format!("restore: {why}")))?;
        self.restore = Some(Restore {
            lost,
            started: history::now(),
            pause: LONGEST_TTL,
        });
        self.stage.start_nodes()?;
        if let Some(stalls) = &mut self.stalls {
            stalls.start_check(self.stage);
        }
        Ok(format!(
            "the cell was lost, and restored with nodes from {first} on"
        ))
    }

    /// Runs `lockd restore`, and returns the number of the first new node.
    async fn run_restore(&mut self) -> Result<NodeId, String> {
        let directory = self.stage.directory.join("restored");
        let (from, to) = (text(&self.backup()), text(&directory));
        let cell = text(self.stage.cell.directory());
        let ttl = format!("{}s", LONGEST_TTL.as_secs());
        let mut arguments = vec![
            "restore",
            &from,
            &to,
            "--cell",
            &cell,
            "--longest-ttl",
            &ttl,
        ];
        // Pass the members' current addresses, because nodes may have been replaced or moved since
        // the backup.
        let members = self.stage.members().into_iter();
        let addresses = Vec::from_iter(members.map(|node| self.stage.address(node).to_string()));
        for address in &addresses {
            arguments.extend(["--address", address]);
        }
        let restored = self.stage.operator().run(&arguments).await;
        restored.map_err(|error| error.to_string())?;
        let first = first_node(&directory).ok_or("`lockd restore` created no node")?;
        if self.stage.members().iter().any(|lost| *lost >= first) {
            return Err(format!(
                "`lockd restore` gave the number {first} to a new node, but must choose numbers \
                 above those of all lost nodes; this is a bug in lockd, so report it with the seed"
            ));
        }
        self.stage.adopt_restored(&directory, first)?;
        Ok(first)
    }

    fn backup(&self) -> PathBuf {
        self.stage.directory.join("backup")
    }
}

/// Returns the lowest number among the directories `node-N` of a cell.
fn first_node(directory: &Path) -> Option<NodeId> {
    let entries = std::fs::read_dir(directory).ok()?.flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let numbers = names.filter_map(|name| name.strip_prefix("node-")?.parse().ok());
    numbers.min().map(NodeId)
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
