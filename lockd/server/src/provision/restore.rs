//! Makes a new cell from a backup, to replace a lost one.
//!
//! The cell's id, authority and ticket key stay, so clients and gateways keep their files. The
//! nodes are new: they have other numbers and disks, and an epoch that the lost cell never reached.
//! So a returning node of the lost cell has no vote, and finds none of its peers.
//!
//! [`Restore::check`] reads and checks all inputs. The caller can then look for surviving nodes
//! before [`Restore::finish`] writes anything.

pub(crate) mod credentials;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use credentials::Credentials;
use lockd_client::Cells;
use lockd_client::ClientConfig;
use lockd_protocol::rights::Rights;
use lockd_protocol::roles::Role;
use lockd_protocol::{CellId, HostPort, Millis, NodeId};
use lockd_runtime::files;
use paxos::Epoch;

use crate::node::config::{MemberConfig, NodeConfig};
use crate::provision::backup::{Backup, BackupError, Loss, cell_copy_in};
use crate::provision::cell_directory::{self, TEMPLATE_FILE, check_cell_directory};
use crate::provision::error::InitError;
use crate::provision::init::{
    CellLayout, Founding, InitOptions, found, newest_prepared, note_newest, seconds_now,
};
use crate::provision::machines;
use crate::provision::prefixes::Prefixes;
use crate::provision::register;
use crate::provision::requests::request_certificate;
use crate::provision::storage::{
    AUTHORITY_FILE, AUTHORITY_KEY_FILE, CLIENT_FILE, RETIRED_KEYS_FILE, REVOKED_FILE, read,
    replace, to_toml, unusable,
};
use crate::provision::succession::Succession;

/// The number of membership epochs that a restore skips if the lost cell's epoch is ahead of the
/// wall clock's seconds.
const EPOCHS_SKIPPED: u32 = 1 << 16;

/// A restored cell's node numbers start after the next multiple of this value above the lost cell's
/// node numbers.
const NODES_SKIPPED: u64 = 100;

/// Options for a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Address of each node. If empty, the addresses of the lost cell's members are used.
    pub addresses: Vec<HostPort>,
    /// The cell's directory from `lockd init`, which may be newer or older than the backup.
    pub cell: Option<PathBuf>,
    /// The file with the current ticket-signing key. Needed if the backup and the directory `cell`
    /// have different keys, and neither records the key rotation.
    pub ticket_key: Option<PathBuf>,
    /// True if no client of the lost cell still holds a lock, so that the restored cell begins
    /// without locks and grants at once.
    pub without_locks: bool,
    /// The longest TTL that a client may have had. Only the operator knows it: clients that came
    /// after the backup are not in it.
    pub longest_ttl: Option<Millis>,
}

/// A restore whose inputs have been checked.
pub struct Restore {
    from: PathBuf,
    options: RestoreOptions,
    backup: Backup,
    credentials: Credentials,
    prefixes: Prefixes,
    /// The directories that earlier restores of the same backup created.
    of_backup: Succession,
    /// The directories with which earlier restores replaced the `--cell` directory. `None` without
    /// `--cell`.
    of_cell: Option<Succession>,
    pause: Option<Millis>,
}

/// Describes the cell that a restore has created.
#[derive(Clone, Debug)]
pub struct Restored {
    pub layout: CellLayout,
    /// How long the restored cell grants no locks after its start.
    pub pause: Option<Millis>,
    pub loss: Loss,
    /// Certificate requests that the user's own authority has to sign, with their DNS names.
    pub requests: Vec<(PathBuf, Vec<String>)>,
    /// Whether the restored cell's node numbers could be recorded where the next restore looks for
    /// them.
    pub numbers_noted: bool,
    /// The number and the address of each new node.
    pub members: Vec<MemberConfig>,
    /// Directories of the lost cell that could not be marked as replaced.
    pub unmarked: Vec<PathBuf>,
    /// The recorded path of a directory that an earlier restore of the backup created, if that
    /// directory has been moved or deleted.
    pub missing: Option<PathBuf>,
    /// The directory that an earlier restore of the backup created, if it has later credential
    /// changes that this restore merged with those of the `--cell` directory.
    pub united: Option<PathBuf>,
    /// Whether the lost cell had made a new ticket key that its nodes did not sign with yet.
    pub was_rotating: bool,
    /// Whether gateways may still accept a ticket key that was replaced.
    pub was_retiring: bool,
    /// Messages for the user about the `[[prefix]]` tables of the new files.
    pub prefix_messages: Vec<String>,
}

/// Creates a new cell from the backup in `from`. Writes the cell's files to `dir`, which must be
/// empty or not exist yet.
///
/// # Errors
/// See [`BackupError`] for the possible causes.
pub fn restore(from: &Path, dir: &Path, options: &RestoreOptions) -> Result<Restored, BackupError> {
    Restore::check(from, options)?.finish(dir, NodeId(0))
}

impl Restore {
    /// Reads the backup in `from`, and checks it and the options against each other.
    ///
    /// # Errors
    /// See [`BackupError`] for the possible causes.
    pub fn check(from: &Path, options: &RestoreOptions) -> Result<Restore, BackupError> {
        let backup = Backup::load(from)?;
        let (cell_dir, ticket_key) = (options.cell.as_deref(), options.ticket_key.as_deref());
        let of_cell = cell_dir.map(|dir| succession_of_cell(dir, backup.cell));
        let of_cell = of_cell.transpose()?;
        let of_backup = Succession::of(from, backup.cell)?;
        if cell_dir.is_none() {
            of_backup.check_unchanged()?;
        }
        // Merge credentials from every directory that an earlier restore created. Even an unchanged
        // directory may have inherited revocations from another backup or directory. The `--cell`
        // directory is read too, because it may have changes that the others lack.
        let lines = [&of_backup].into_iter().chain(&of_cell);
        let successors: Vec<PathBuf> = lines.flat_map(|it| it.successors.clone()).collect();
        let credentials =
            Credentials::gather(from, cell_dir, &successors, ticket_key, backup.cell)?;
        let mut prefixes = Prefixes::of_backup(&cell_copy_in(from))?;
        for dir in successors.iter().chain(&options.cell) {
            prefixes = Prefixes::of_directory(dir)?.with_older(prefixes);
        }
        let known = backup.state.session_ttls().map(|(_, ttl)| ttl);
        let (loss, longest) = (backup.loss(), known.max().unwrap_or_default());
        let pause = match options.longest_ttl {
            _ if options.without_locks => None,
            Some(ttl) if ttl < longest => return Err(BackupError::ShortPause { longest }),
            Some(ttl) => Some(ttl),
            None => return Err(BackupError::Unconfirmed { loss, longest }),
        };
        if seconds_now() < backup.taken {
            return Err(BackupError::Clock);
        }
        Ok(Restore {
            from: from.into(),
            options: options.clone(),
            backup,
            credentials,
            prefixes,
            of_backup,
            of_cell,
            pause,
        })
    }

    /// Whether the nodes have certificates of the user's own authority.
    #[must_use]
    pub fn has_own_authority(&self) -> bool {
        self.credentials.own_authority
    }

    /// Returns a warning if the nodes will get the backup's addresses, although the cell's
    /// directory names others.
    #[must_use]
    pub fn address_warning(&self) -> Option<String> {
        if !self.options.addresses.is_empty() {
            return None;
        }
        let used = Vec::from_iter(self.backup.addresses.iter().map(HostPort::to_string));
        let mut files = self.configured_nodes();
        let (file, nodes) =
            files.find(|(_, nodes)| BTreeSet::from_iter(nodes) != BTreeSet::from_iter(&used))?;
        Some(format!(
            "the restored nodes have the backup's addresses {used:?}, but {} has {nodes:?}. If the \
             members have changed since the backup, start none of these nodes, and restore into \
             another directory with an --address for each node",
            file.display()
        ))
    }

    /// Returns the operator's file and the template of the cell's directory, each with its `nodes`.
    fn configured_nodes(&self) -> impl Iterator<Item = (PathBuf, Vec<String>)> {
        let dir = self.options.cell.iter();
        let files = dir.flat_map(|dir| [cell_directory::operator(dir), dir.join(TEMPLATE_FILE)]);
        files.filter_map(|file| {
            let nodes = cell_directory::strings(&file, "nodes").ok()?;
            Some((file, nodes))
        })
    }

    /// Builds a client configuration that looks for nodes of the lost cell at every address known
    /// for them. `identity` is a client of that cell. Without one, the cell's authority certifies a
    /// new one.
    ///
    /// # Errors
    /// If no certificate can be made.
    pub fn client(&self, identity: Option<ClientConfig>) -> Result<ClientConfig, InitError> {
        let dir = self.options.cell.as_ref();
        let operator = dir.map(|dir| dir.join("operator").join(CLIENT_FILE));
        let operator = operator.and_then(|path| Cells::load_own(path).ok());
        let addresses = self.backup.addresses.iter().chain(&self.options.addresses);
        let addresses = addresses.filter(|address| address.is_reachable());
        let mut nodes: Vec<String> = addresses.map(HostPort::to_string).collect();
        nodes.extend(identity.iter().flat_map(|it| it.nodes.clone()));
        nodes.extend(self.configured_nodes().flat_map(|(_, nodes)| nodes));
        nodes.sort();
        nodes.dedup();
        if let Some(identity) = identity.or(operator.filter(|_| self.has_own_authority())) {
            let cell = self.backup.cell;
            return Ok(ClientConfig {
                cell,
                nodes,
                ..identity
            });
        }
        let (role, key) = (
            Role::Client("lockd-restore".to_owned()),
            crate::crypto::generate_key()?,
        );
        let authority = &self.credentials.authority;
        let certificate = authority.certify(&role, &Rights::default(), &key, None)?;
        Ok(ClientConfig {
            cell: self.backup.cell,
            nodes,
            ca: self.credentials.trusted.clone().into_bytes(),
            certificate: certificate.into_bytes(),
            key: key.serialize_pem().into_bytes(),
            ticket_keys: Vec::new(),
        })
    }

    /// Makes the cell in `dir`, which must not exist or be empty. `newest_seen` is the highest node
    /// number that a surviving node knows.
    ///
    /// # Errors
    /// See [`BackupError`] for the possible causes.
    pub fn finish(self, dir: &Path, newest_seen: NodeId) -> Result<Restored, BackupError> {
        let Restore {
            from,
            options,
            backup,
            credentials,
            prefixes,
            of_backup,
            of_cell,
            pause,
        } = self;
        let mut newest = backup.newest_node.max(newest_seen);
        for source in credentials.sources.iter().chain([&from]) {
            newest = newest.max(newest_prepared(source)?);
        }
        let (loss, now) = (backup.loss(), seconds_now());
        let impossible = |what| unusable(&from, what);
        // Use the wall clock's seconds as the new membership epoch. No cell has had that many
        // epochs, so a later restore is always in a later epoch.
        let by_now = u32::try_from(now).ok().filter(|now| *now > backup.epoch.0);
        let epoch = by_now.or_else(|| backup.epoch.0.checked_add(EPOCHS_SKIPPED));
        let founding = Founding {
            cell: backup.cell,
            authority: credentials.authority,
            ticket_seed: credentials.ticket_seed,
            revoked: credentials.revoked,
            newest_node: NodeId((newest.0 / NODES_SKIPPED + 1) * NODES_SKIPPED),
            epoch: Epoch(epoch.ok_or_else(|| {
                impossible("the backup's membership epoch is too high to be increased")
            })?),
            state: Some(backup.state.restored(now, pause).map_err(impossible)?),
        };
        let init = InitOptions {
            addresses: match options.addresses.is_empty() {
                true => backup.addresses,
                false => options.addresses,
            },
            clients: Vec::new(),
            quorums: None,
            predecessor: None,
        };
        let layout = found(dir, &init, &founding)?;
        let mut prefix_messages = prefixes.restore(dir)?;
        for source in &credentials.sources {
            register::merge(source, dir)?;
        }
        let retired = credentials.retired_keys.iter();
        let retired: String = retired.flat_map(|key| [key.as_str(), "\n"]).collect();
        replace(&dir.join(RETIRED_KEYS_FILE), &retired)?;

        let last = NodeId(founding.newest_node.0 + layout.nodes.len() as u64);
        note_newest(dir, last)?;

        let first = founding.newest_node.0 + 1;
        let roles = (first..).map(|id| Role::Node(NodeId(id)));
        let operator = (&layout.operator, Role::Operator("operator".to_owned()));
        let mut requests = Vec::new();
        for (config, role) in layout.nodes.iter().zip(roles).chain([operator]) {
            replace(&config.with_file_name(AUTHORITY_FILE), &credentials.trusted)?;
            if credentials.without_lists && matches!(role, Role::Node(_)) {
                drop_revocation_list(config)?;
            }
            if credentials.own_authority {
                requests.push((request_certificate(config, &role)?, role.dns_names()));
                remove(config.with_file_name("cert.pem"))?;
            }
        }
        if credentials.own_authority {
            // Later commands read the new directory's `ca.pem` to learn which CAs the nodes trust.
            // Delete the key of a placeholder CA, which no node trusts.
            replace(&dir.join(AUTHORITY_FILE), &credentials.trusted)?;
            if !credentials.has_authority_key {
                remove(dir.join(AUTHORITY_KEY_FILE))?;
            }
        } else {
            prefix_messages.extend(machines::add_identities(dir, founding.cell, &layout.nodes)?);
        }
        let lines = [&of_backup].into_iter().chain(&of_cell);
        let mut unmarked: Vec<PathBuf> = lines.flat_map(|it| it.continue_with(dir)).collect();
        unmarked.retain(|place| *place != from);
        // Recording the new node numbers may fail without failing the restore, because a backup may
        // be on a read-only medium.
        let places = options.cell.iter().chain([&from]);
        let noted = places.filter(|place| note_newest(place, last).is_ok());
        Ok(Restored {
            numbers_noted: noted.count() > 0,
            members: node_config(&layout.nodes[0])?.member,
            unmarked,
            united: options
                .cell
                .and_then(|it| of_backup.changed_apart_from(&it)),
            missing: of_backup.missing,
            was_rotating: credentials.was_rotating,
            was_retiring: credentials.was_retiring,
            prefix_messages,
            layout,
            pause,
            loss,
            requests,
        })
    }
}

/// Returns the directories with which earlier restores replaced the cell's directory `dir`. Fails
/// if one of them is missing or has changed credentials, because `dir` may then be out of date.
fn succession_of_cell(dir: &Path, cell: CellId) -> Result<Succession, InitError> {
    check_cell_directory(dir, cell)?;
    let line = Succession::of(dir, cell)?;
    line.check_none_is_missing()?;
    line.check_unchanged()?;
    Ok(line)
}

fn node_config(path: &Path) -> Result<NodeConfig, InitError> {
    files::parse(&read(path)?).map_err(|error| unusable(path, error))
}

/// Removes a node's revocation list, because a node that has such lists refuses every certificate
/// of an authority without one.
fn drop_revocation_list(config: &Path) -> Result<(), InitError> {
    let mut node = node_config(config)?;
    node.crl = None;
    replace(config, &to_toml(&node)?)?;
    remove(config.with_file_name(REVOKED_FILE))
}

fn remove(path: PathBuf) -> Result<(), InitError> {
    fs::remove_file(&path).map_err(|source| InitError::Write { path, source })
}
