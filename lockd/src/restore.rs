//! Makes a new cell from a backup, to replace a lost one.
//!
//! The cell's id, its authority and its ticket key stay, so clients and gateways go on with the
//! files that they have. The nodes are new: they have other numbers and disks, and an epoch that
//! the lost cell never reached. So a node of the lost cell that comes back has no vote, and finds
//! none of its peers.

use std::path::{Path, PathBuf};

use lockd_protocol::{HostPort, Millis, NodeId};
use paxos::Epoch;

use crate::authority::{Authority, REVOKED_FILE, read};
use crate::backup::{Backup, BackupError, Loss, keys_in, seconds_now};
use crate::identities::unusable;
use crate::init::{CellLayout, Founding, InitOptions, TICKET_KEY_FILE, found};
use crate::server::decode_hex;

/// Epochs that are left out if the lost cell is ahead of the time.
const EPOCHS_SKIPPED: u32 = 1 << 16;

/// The numbers of the new nodes begin after the next multiple of this.
const NODES_SKIPPED: u64 = 100;

/// What to make of a backup.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Address of each node; where the members of the lost cell were, if none is given.
    pub addresses: Vec<HostPort>,
    /// The directory that `lockd init` made, whose keys and revocations may be newer than those of
    /// the backup, and whose authority's key may not be there.
    pub cell: Option<PathBuf>,
    /// No holder of a lock is left: begin without locks, and grant at once.
    pub without_locks: bool,
    /// The longest TTL that a client may have had. Only the operator knows it: clients that came
    /// after the backup are not in it.
    pub longest_ttl: Option<Millis>,
}

/// A cell that was restored.
#[derive(Clone, Debug)]
pub struct Restored {
    pub layout: CellLayout,
    /// For how long after its start it grants nothing.
    pub pause: Option<Millis>,
    /// Where the members of the lost cell were.
    pub lost: Vec<HostPort>,
    pub loss: Loss,
}

/// Makes a cell in `dir`, which must not exist or be empty, of the backup in `from`.
///
/// # Errors
/// [`BackupError`] says what is in the way.
pub fn restore(from: &Path, dir: &Path, options: &RestoreOptions) -> Result<Restored, BackupError> {
    let backup = Backup::load(from)?;
    let backed_up = keys_in(from);
    // A client that was revoked after the backup, or a ticket key that was replaced, stays so.
    let keys = options.cell.as_ref().unwrap_or(&backed_up);
    let ticket_key = keys.join(TICKET_KEY_FILE);
    let ticket_seed = decode_hex(read(&ticket_key)?.trim())
        .ok_or_else(|| unusable(&ticket_key, "a ticket key is 64 hexadecimal digits"))?;
    let lists = [keys, &backed_up].map(|dir| dir.join(REVOKED_FILE));
    let revoked = lists.iter().find(|path| path.exists());
    let authority = Authority::load(keys, backup.cell)?;
    let loss = backup.loss();
    let pause = match options.longest_ttl {
        _ if options.without_locks => None,
        Some(ttl) => Some(ttl),
        None => {
            let known = backup.state.session_ttls().map(|(_, ttl)| ttl);
            let longest = known.max().unwrap_or_default();
            return Err(BackupError::Unconfirmed { loss, longest });
        }
    };
    let impossible = |what| unusable(from, what);
    let now = seconds_now();
    if now < backup.taken {
        return Err(BackupError::Clock);
    }
    // No cell has had as many epochs as seconds: one that is restored later is in a later epoch.
    let by_now = u32::try_from(now).ok().filter(|now| *now > backup.epoch.0);
    let epoch = by_now.or_else(|| backup.epoch.0.checked_add(EPOCHS_SKIPPED));
    let founding = Founding {
        cell: backup.cell,
        authority,
        ticket_seed,
        revoked: revoked.map(|path| read(path)).transpose()?,
        newest_node: NodeId((backup.newest_node.0 / NODES_SKIPPED + 1) * NODES_SKIPPED),
        epoch: Epoch(epoch.ok_or_else(|| impossible("no epochs are left"))?),
        state: Some(backup.state.restored(now, pause).map_err(impossible)?),
    };
    let options = InitOptions {
        addresses: match options.addresses.is_empty() {
            true => backup.addresses.clone(),
            false => options.addresses.clone(),
        },
        clients: Vec::new(),
        quorums: None,
        predecessor: None,
    };
    let layout = found(dir, &options, &founding)?;
    Ok(Restored {
        layout,
        pause,
        lost: backup.addresses,
        loss,
    })
}
