//! Finds and deletes the originals of the nodes' data in the cell's directory.
//!
//! An original is a data directory from which no node has ever started, while that node is seen to
//! run. A node that is rebuilt from an original has forgotten its votes. All other data is kept.

use std::path::{Path, PathBuf};

use lockd_client::ClientConfig;
use lockd_protocol::CellId;
use lockd_protocol::roles::Role;
use lockd_runtime::files;
use lockd_server::node::disk_fact;
use lockd_server::node::subject::Subject;
use lockd_server::provision::cell_directory;
use lockd_server::provision::storage::in_directories;
use paxos::Identity;
use paxos::store::{FileStore, StoreError, StoreUse};

use crate::cli::exit::{self, Failure};
use crate::cli::survey::{Node, newest};
use crate::cli::{audit, output};

/// The directory that `lockd init` or `lockd restore` made.
pub(super) struct CellDirectory {
    path: PathBuf,
    cell: CellId,
}

impl CellDirectory {
    /// Returns the cell's directory if `file`, which contains `config`, is an operator's in it.
    pub(super) fn around(file: &Path, config: &ClientConfig) -> Option<CellDirectory> {
        let chain = files::certificates(&config.certificate).ok()?;
        let is_operator = matches!(Subject::of(chain.first()?).role, Some(Role::Operator(_)));
        let path = file.canonicalize().ok()?.parent()?.parent()?.to_owned();
        let cell = config.cell;
        (is_operator && cell_directory::is_of(&path, cell)).then_some(CellDirectory { path, cell })
    }

    /// Returns a warning for each original. `nodes` must have been asked before this call: a node
    /// counts its start before it answers, so its own data then cannot look unused.
    pub(super) fn warnings(&self, nodes: &[Node]) -> Vec<String> {
        let warning = |data: PathBuf| {
            let usage = FileStore::usage(&data).ok()?;
            (self.is_unused(usage) && runs(usage.identity, nodes)).then(|| {
                format!(
                    "{} is the unused original of the data of node {}, and nodes that are rebuilt \
                     from originals can grant a token twice: repeat this command with \
                     --delete-originals",
                    data.display(),
                    usage.identity.node.0
                )
            })
        };
        let all = in_directories(&self.path, "data").unwrap_or_default();
        all.into_iter().filter_map(warning).collect()
    }

    /// Deletes the originals. Fails afterwards if one may be left.
    pub(super) fn delete_originals(&self, nodes: &[Node]) -> Result<(), Failure> {
        let (mut text, mut failure, mut has_deleted) = (String::new(), None, false);
        for data in in_directories(&self.path, "data").map_err(Failure::other)? {
            let (shown, usage) = (data.display(), FileStore::usage(&data));
            let failed = |error| Some(Failure::other(format!("kept {shown}: {error}")));
            let identity = match usage {
                Ok(usage) if self.is_unused(usage) => usage.identity,
                Ok(_) | Err(StoreError::Missing { .. } | StoreError::Unfinished { .. }) => continue,
                Err(error) => {
                    failure = failed(error);
                    continue;
                }
            };
            let node = identity.node.0;
            if !runs(identity, nodes) {
                text += &format!("kept {shown}: node {node} is not seen to run from a copy\n");
                if newest(nodes).is_none_or(|it| it.members.iter().any(|(id, _)| id.0 == node)) {
                    let message = format!("repeat this command when node {node} runs");
                    failure.get_or_insert(Failure::new(exit::UNREACHABLE, message));
                }
            } else if let Err(error) = FileStore::delete_unused(&data, identity) {
                failure = failed(error);
            } else {
                // The directory stays if it has other files, or is a mount point.
                let _ = std::fs::remove_dir(&data);
                text += &format!("deleted the original {shown}\n");
                has_deleted = true;
            }
        }
        if has_deleted {
            audit::note(&self.path);
        } else if text.is_empty() && failure.is_none() {
            text = format!("{} has no originals\n", self.path.display());
        }
        output::print(&text)?;
        failure.map_or(Ok(()), Err)
    }

    fn is_unused(&self, usage: StoreUse) -> bool {
        usage.is_unused && usage.identity.cell.0 == self.cell.0
    }
}

/// Returns whether one of `nodes` runs with the store `identity`. The number alone is not enough:
/// a restore and its rehearsal have the same numbers.
fn runs(identity: Identity, nodes: &[Node]) -> bool {
    let disk = disk_fact::of(identity.incarnation);
    nodes.iter().any(|node| {
        let status = node.status.as_ref();
        status.is_ok_and(|it| (it.cell.0, it.node.0) == (identity.cell.0, identity.node.0))
            && node.fact(disk_fact::NAME) == Some(&disk)
    })
}
