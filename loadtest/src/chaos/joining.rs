//! Replaces a node with a new one as an operator would, with the `lockd` commands.

use std::rc::Rc;
use std::time::Duration;

use lockd_protocol::NodeId;
use lockd_testbed::cell::{Node, listen_at, node_command};
use tokio::time::sleep;

use super::network::Network;
use super::network::links::Host;
use super::operator::{Operator, PATIENCE};

/// Pause before a command is retried.
const AGAIN: Duration = Duration::from_millis(200);

/// A replacement node that has joined the cell.
pub(super) struct Joined {
    pub(super) old: NodeId,
    pub(super) new: NodeId,
    pub(super) machine: u8,
    pub(super) node: Node,
}

pub(super) struct Joining {
    pub(super) network: Rc<Network>,
    pub(super) operator: Operator,
    pub(super) old: NodeId,
    pub(super) new: NodeId,
    /// The number of the simulated machine on which the new node runs.
    pub(super) machine: u8,
}

impl Joining {
    /// Creates and starts the new node, and swaps it for the old one.
    ///
    /// # Errors
    /// The error message of the step that failed.
    pub(super) async fn run(self) -> Result<Joined, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let cell = &self.operator.directory;
        let (known, own) = self.network.node(self.machine);
        let (old, new) = (self.old.to_string(), self.new.to_string());
        let (directory, address) = (cell.display().to_string(), known.to_string());
        let prepare = ["prepare", &directory, "--address", &address];
        let said = self.operate(&prepare).await?;
        if said != format!("node {new}") {
            return Err(format!(
                "`lockd member prepare` printed {said:?} instead of node {new}"
            ));
        }
        let config = cell.join(format!("node-{new}/node.toml"));
        listen_at(&config, own).map_err(|error| text(&error))?;
        let program = self.network.program(Host::Node(self.machine), &[]);
        let program = program.map_err(|error| text(&error))?;
        let node = Node::start(self.new, node_command(&program, &config), cell);
        let node = node.map_err(|error| text(&error))?;
        let replace = ["replace", &old, "--with", &new, "--address", &address];
        self.operate(&replace).await?;
        Ok(Joined {
            old: self.old,
            new: self.new,
            machine: self.machine,
            node,
        })
    }

    /// Retries a `lockd member` command until it succeeds, and returns the first line of its
    /// output.
    async fn operate(&self, arguments: &[&str]) -> Result<String, String> {
        let give_up = tokio::time::Instant::now() + PATIENCE;
        let replaced = format!("node {} is not a member of the cell", self.old);
        loop {
            match self.operator.run(&[&["member"], arguments].concat()).await {
                Ok(said) => return Ok(said),
                // If the old node is no longer a member, an earlier attempt to replace it
                // succeeded, but that attempt's answer was lost.
                Err(error) if error.to_string().contains(&replaced) => return Ok(replaced),
                Err(error) if tokio::time::Instant::now() > give_up => {
                    return Err(format!("`lockd member {}`: {error}", arguments.join(" ")));
                }
                Err(_) => sleep(AGAIN).await,
            }
        }
    }
}
