//! Keeps the addresses that peers announce in the data directory, for backups.
//!
//! A node that moves tells only the running nodes. Neither the log nor their configurations change,
//! so without this file a restore would put the node where no client looks for it any more.

use std::collections::BTreeMap;
use std::path::Path;

use data_encoding::HEXLOWER;
use lockd_core::node::members::Members;
use lockd_protocol::{HostPort, NodeId};
use lockd_runtime::files;
use ring::digest::{SHA256, digest};

use super::config::NodeConfig;
use super::worker::Worker;
use crate::provision::storage::replace;

/// The file with the peers' announced addresses. Its first line is a checksum of the rest; then
/// each peer has a line with its number, its announced address, and its configured address, if any.
const ADDRESSES_FILE: &str = "told-addresses";

#[derive(Clone, Debug, PartialEq, Eq)]
struct Announcement {
    address: HostPort,
    /// The address that `node.toml` had for the peer when the peer announced its own. If
    /// `node.toml` has changed since, its address is newer than the announced one.
    configured: Option<HostPort>,
}

/// The announced addresses of a running node's peers.
pub(super) struct AddressBook {
    config: NodeConfig,
    known: BTreeMap<NodeId, Announcement>,
    writer: Worker<String>,
}

impl AddressBook {
    pub(super) fn start(config: &NodeConfig) -> std::io::Result<AddressBook> {
        let path = config.data.join(ADDRESSES_FILE);
        let writer = Worker::<String>::start("lockd-addresses", move |inbox| {
            for text in inbox {
                let text = format!("{}\n{text}", checksum(&text));
                if let Err(error) = replace(&path, &text) {
                    tracing::warn!(
                        %error,
                        "cannot save the peers' addresses, so a backup of this node may have \
                         outdated ones; check the data directory's permissions and free space"
                    );
                }
            }
        })?;
        Ok(AddressBook {
            config: config.clone(),
            known: read(&config.data),
            writer,
        })
    }

    /// Notes the address that a peer has announced, if the peer is a member.
    pub(super) fn note(&mut self, peer: NodeId, address: &HostPort, members: &Members) {
        let new = Announcement {
            address: address.clone(),
            configured: configured(&self.config, peer),
        };
        if !members.contains_key(&peer) || self.known.get(&peer) == Some(&new) {
            return;
        }
        self.known.retain(|node, _| members.contains_key(node));
        self.known.insert(peer, new);
        let line = |(node, known): (&NodeId, &Announcement)| match &known.configured {
            Some(configured) => format!("{node} {} {configured}\n", known.address),
            None => format!("{node} {}\n", known.address),
        };
        self.writer.order(self.known.iter().map(line).collect());
    }
}

/// Returns the last address of each member that this node knows, in order of their numbers.
pub(crate) fn last_known(config: &NodeConfig, members: &Members) -> Vec<HostPort> {
    let mut known = read(&config.data);
    let addresses = members.iter().filter_map(|(node, member)| {
        let configured = configured(config, *node);
        let announced = known.remove(node);
        let announced = announced.filter(|announced| announced.configured == configured);
        let newest = announced.map(|announced| announced.address).or(configured);
        newest.or_else(|| member.address.parse().ok())
    });
    addresses.collect()
}

fn configured(config: &NodeConfig, node: NodeId) -> Option<HostPort> {
    let member = config.member.iter().find(|member| member.id == node.0)?;
    Some(member.address.clone()).filter(HostPort::is_reachable)
}

/// Returns whether the file of peer addresses exists and is damaged. The next address that a peer
/// announces replaces the file.
pub(super) fn is_damaged(data: &Path) -> bool {
    data.join(ADDRESSES_FILE).exists() && read_checked(data).is_none()
}

fn checksum(text: &str) -> String {
    HEXLOWER.encode(digest(&SHA256, text.as_bytes()).as_ref())
}

fn read_checked(data: &Path) -> Option<String> {
    let text = files::read(&data.join(ADDRESSES_FILE)).ok()?;
    let (sum, rest) = text.split_once('\n')?;
    (sum == checksum(rest)).then(|| rest.to_owned())
}

/// Reads the peers' announced addresses. They are only hints, so a missing or damaged file counts
/// as empty.
fn read(data: &Path) -> BTreeMap<NodeId, Announcement> {
    let text = read_checked(data).unwrap_or_default();
    let parse = |line: &str| {
        let mut words = line.split(' ');
        let node = NodeId(words.next()?.parse().ok()?);
        let announcement = Announcement {
            address: words.next()?.parse().ok()?,
            configured: words.next().and_then(|word| word.parse().ok()),
        };
        Some((node, announcement))
    };
    text.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use lockd_core::node::members::Member;
    use lockd_protocol::CellId;

    use super::*;
    use crate::node::config::MemberConfig;

    #[test]
    fn the_newest_source_of_each_address_wins() {
        let data = tempfile::tempdir().unwrap();
        let at = |text: &str| text.parse::<HostPort>().unwrap();
        let configure = |id| MemberConfig {
            id,
            address: at(&format!("configured:{id}")),
        };
        let configured = (1..=3).map(configure).collect();
        let mut config = NodeConfig::standard(CellId([1; 16]), NodeId(1), configured);
        config.data = data.path().into();
        let logged = |id| Member {
            address: format!("logged:{id}"),
            incarnation: id,
        };
        let members: Members = (1..=4).map(|id| (NodeId(id), logged(id))).collect();
        let mut book = AddressBook::start(&config).unwrap();
        book.note(NodeId(2), &at("announced:2"), &members);
        book.note(NodeId(3), &at("announced:3"), &members);
        drop(book);
        config.member[2].address = at("edited:3");
        let expected = ["configured:1", "announced:2", "edited:3", "logged:4"];
        assert_eq!(last_known(&config, &members), expected.map(at));
    }
}
