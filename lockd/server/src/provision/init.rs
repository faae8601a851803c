//! Makes a cell: its id, its authority, its certificates, its keys, its empty logs; and later the
//! directories of further nodes.
//!
//! The authority's private key stays in the directory's root and belongs nowhere near a node.
//! Each node's and each client's directory is complete and can be copied to its machine.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use data_encoding::HEXLOWER;
use lockd_core::node::members::{Member, Members, encode_members};
use lockd_core::state::State;
use lockd_protocol::rights::Rights;
use lockd_protocol::roles::Role;
use lockd_protocol::ticket::Signer;
use lockd_protocol::{CellId, HostPort, Millis, NodeId, Token};
use paxos::{Epoch, Membership, MembershipError, Quorums};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::Serialize;

use crate::node::config::{MemberConfig, NodeConfig};
use crate::node::store;
use crate::provision::authority::Authority;
use crate::provision::cell_directory::TEMPLATE_FILE;
use crate::provision::identities::{make_home, make_identity};
use crate::provision::register::Register;
use crate::provision::requests::request_certificate;
use crate::provision::storage::{
    REVOKED_FILE, read, read_pem, replace, to_toml, unusable, write, write_secret,
};
use crate::provision::succession;
use crate::provision::trust::Trust;

pub use crate::provision::error::InitError;

/// The name of the operator's identity, which may change the cell's members.
const OPERATOR: &str = "operator";

pub const TICKET_KEY_FILE: &str = "ticket.key";

/// The file, beside the CA's key, that records the highest number given to a node prepared for
/// joining.
pub(crate) const NEWEST_NODE_FILE: &str = "newest-node";

/// Range for automatically chosen ports. It lies below the kernel's ephemeral ports, so that a
/// restarted node finds its port still free.
const PORTS: Range<u16> = 15_000..32_000;

/// Attempts to find a free port in [`PORTS`] before falling back to any free port.
const PORTS_TRIED: u32 = 1000;

/// A random first token is below this number, so that it takes at most six bytes of a user name.
const FIRST_TOKEN_END: u64 = 1_000_000;

#[derive(Clone, Debug)]
pub struct InitOptions {
    /// Address of each node, in order of their numbers: 1, 3 or 5 of them. Port 0 takes a free
    /// port of this machine.
    pub addresses: Vec<HostPort>,
    /// Names of client identities to make, each in a directory of its name.
    pub clients: Vec<String>,
    /// The sizes of the cell's prepare and accept quorums; majorities if not given.
    pub quorums: Option<Quorums>,
    /// The cell that previously served this cell's locks, if any.
    pub predecessor: Option<Predecessor>,
}

/// The cell that previously served a new cell's locks.
#[derive(Clone, Copy, Debug)]
pub struct Predecessor {
    /// The highest known token of the cell that previously served these locks.
    pub token: Token,
    /// How long clients of the previous cell may still assume that they hold their locks, if at
    /// all.
    pub longest_ttl: Option<Millis>,
}

impl Default for InitOptions {
    /// Three nodes on free ports of the loopback interface, and the clients `client` and
    /// `gateway`.
    fn default() -> InitOptions {
        InitOptions {
            addresses: vec![any_port(); 3],
            clients: vec!["client".to_owned(), "gateway".to_owned()],
            quorums: None,
            predecessor: None,
        }
    }
}

/// Returns a loopback address on which a free port is to be chosen.
#[must_use]
pub fn any_port() -> HostPort {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()
}

/// The files of a new cell.
#[derive(Clone, Debug)]
pub struct CellLayout {
    pub cell: CellId,
    /// The path of each node's `node.toml`.
    pub nodes: Vec<PathBuf>,
    /// The path of each client identity's `client.toml`, in the order requested.
    pub clients: Vec<PathBuf>,
    /// The path of the operator's `client.toml`.
    pub operator: PathBuf,
}

/// Makes a cell in `dir`, which must not exist or be empty.
///
/// # Errors
/// See [`InitError`] for the possible causes.
pub fn init(dir: &Path, options: &InitOptions) -> Result<CellLayout, InitError> {
    init_with(dir, options, None)
}

/// Makes a cell like [`init`], but one without a predecessor starts at a random token. A fenced
/// login names no cell, so a gateway can tell two cells' logins apart only by their tokens.
///
/// # Errors
/// See [`InitError`] for the possible causes.
pub fn init_at_random_token(dir: &Path, options: &InitOptions) -> Result<CellLayout, InitError> {
    let random = u64::from_le_bytes(draw(&SystemRandom::new())?);
    let last_token = Token(random % (FIRST_TOKEN_END - 1));
    init_with(dir, options, Some(State::after(last_token)))
}

/// Makes a cell that begins with `state`, unless it has a predecessor.
fn init_with(
    dir: &Path,
    options: &InitOptions,
    state: Option<State>,
) -> Result<CellLayout, InitError> {
    let random = SystemRandom::new();
    let cell = CellId(draw(&random)?);
    let founding = Founding {
        cell,
        authority: Authority::new(cell)?,
        ticket_seed: draw::<32>(&random)?.to_vec(),
        revoked: None,
        newest_node: NodeId(0),
        epoch: Epoch::FIRST,
        state: options.predecessor.map(first_state).transpose()?.or(state),
    };
    let layout = found(dir, options, &founding)?;
    // Mark the register of issued certificates as complete, which is certain only for a new CA.
    let mut register = Register::load(dir)?;
    register.complete = true;
    register.save(dir)?;
    Ok(layout)
}

/// The identity and first state of a cell: new, or from a backup of a lost one.
pub(crate) struct Founding {
    pub(crate) cell: CellId,
    pub(crate) authority: Authority,
    pub(crate) ticket_seed: Vec<u8>,
    /// The certificate revocation lists that the new cell starts with, as PEM.
    pub(crate) revoked: Option<String>,
    /// The highest node number used so far, after which the new cell's nodes are numbered.
    pub(crate) newest_node: NodeId,
    /// The epoch number of the new cell's first membership.
    pub(crate) epoch: Epoch,
    pub(crate) state: Option<State>,
}

/// Makes a cell in `dir`, which must not exist or be empty.
pub(crate) fn found(
    dir: &Path,
    options: &InitOptions,
    founding: &Founding,
) -> Result<CellLayout, InitError> {
    check(options)?;
    prepare_directory(dir)?;
    let random = SystemRandom::new();
    let (cell, authority) = (founding.cell, &founding.authority);
    let members = members(&options.addresses, founding.newest_node)?;
    let public_key = Signer::from_seed(cell, &founding.ticket_seed)
        .map_err(|e| InitError::Machine {
            what: "ticket key",
            reason: e.to_string(),
        })?
        .public_key();
    authority.save(dir)?;
    let ticket_key = format!("{}\n", HEXLOWER.encode(&founding.ticket_seed));
    write_secret(&dir.join(TICKET_KEY_FILE), &ticket_key)?;
    if let Some(revoked) = &founding.revoked {
        write(&dir.join(REVOKED_FILE), revoked)?;
    }

    let disks = draw_disks(&members, &random)?;
    let membership = first_membership(&disks, options.quorums, founding.epoch)?;
    let mut nodes = Vec::new();
    for (id, disk) in &disks {
        let node = NewNode {
            cell,
            id: *id,
            incarnation: disk.incarnation,
            members: members.clone(),
            membership: membership.clone(),
            state: founding.state.as_ref(),
        };
        nodes.push(node.make(dir, &Issuer::Cell(authority), &ticket_key)?);
    }
    let client_file = to_toml(&ClientFile::new(cell, &members, &public_key))?;
    write(&dir.join(TEMPLATE_FILE), &client_file)?;
    let make_client = |role: &Role, name: &str| {
        let home = dir.join(name);
        make_identity(&home, authority, role, &Rights::default())?;
        let path = home.join("client.toml");
        write(&path, &client_file).map(|()| path)
    };
    let clients = options.clients.iter();
    let clients = clients.map(|name| make_client(&Role::Client(name.clone()), name));
    Ok(CellLayout {
        cell,
        nodes,
        clients: clients.collect::<Result<_, _>>()?,
        operator: make_client(&Role::Operator(OPERATOR.to_owned()), OPERATOR)?,
    })
}

/// A node that is to join a cell.
#[derive(Clone, Debug)]
pub struct PrepareOptions {
    pub cell: CellId,
    /// The new node's number, which no member of the cell may ever have had.
    pub node: NodeId,
    /// The new node's address. Port 0 takes a free port of this machine.
    pub address: HostPort,
    /// The members that the new node contacts.
    pub members: Vec<MemberConfig>,
}

/// Creates the directory of a joining node in `dir`, where `lockd init` put the cell's authority.
/// Returns the node's `node.toml` and its address. If the user's own authority has replaced the
/// cell's, the node gets a signing request in place of a certificate.
///
/// # Errors
/// See [`InitError`] for the possible causes.
pub fn prepare(dir: &Path, options: &PrepareOptions) -> Result<(PathBuf, HostPort), InitError> {
    succession::check(dir, options.cell)?;
    let trust = Trust::load(dir, options.cell)?;
    let authority;
    let issuer = match trust.own_authority() {
        Some(path) => Issuer::Own {
            trusted: read_pem(path)?,
            revoked: trust.lists_of_others(options.cell)?,
        },
        None => {
            authority = Authority::load(dir, options.cell)?;
            Issuer::Cell(&authority)
        }
    };
    let ticket_key = read(&dir.join(TICKET_KEY_FILE))?;
    let address = with_ports(std::slice::from_ref(&options.address))?.remove(0);
    let mut known = options.members.clone();
    known.push(MemberConfig {
        id: options.node.0,
        address: address.clone(),
    });
    // Record the new node's number first, because its directory may be moved away as soon as it
    // exists.
    note_newest(dir, options.node)?;
    let node = NewNode {
        cell: options.cell,
        id: options.node,
        incarnation: u64::from_le_bytes(draw(&SystemRandom::new())?),
        members: known,
        membership: Membership::none(),
        state: None,
    };
    Ok((node.make(dir, &issuer, &ticket_key)?, address))
}

/// Records in `dir` that the node numbers up to `node` have been assigned.
pub(crate) fn note_newest(dir: &Path, node: NodeId) -> Result<(), InitError> {
    let newest = newest_prepared(dir)?.max(node);
    replace(&dir.join(NEWEST_NODE_FILE), &format!("{newest}\n"))
}

/// Returns the highest node number that [`prepare`] has assigned in `dir`, whether or not that node
/// has joined; 0 if it has assigned none.
pub fn newest_prepared(dir: &Path) -> Result<NodeId, InitError> {
    let path = dir.join(NEWEST_NODE_FILE);
    if !path.exists() {
        return Ok(NodeId(0));
    }
    let number = read(&path)?.trim().parse::<u32>();
    let reason = "it must contain the highest number that any node of this cell was given";
    let number = number.map_err(|_| unusable(&path, reason))?;
    Ok(NodeId(number.into()))
}

/// The authority that certifies a new node.
enum Issuer<'a> {
    Cell(&'a Authority),
    /// The user's own authority, with its certificates and its revocation lists as PEM.
    Own {
        trusted: String,
        revoked: Option<String>,
    },
}

/// The contents of a new node's directory.
struct NewNode<'a> {
    cell: CellId,
    id: NodeId,
    incarnation: u64,
    members: Vec<MemberConfig>,
    membership: Membership,
    /// The initial state of the node's log.
    state: Option<&'a State>,
}

impl NewNode<'_> {
    fn make(self, dir: &Path, issuer: &Issuer<'_>, ticket_key: &str) -> Result<PathBuf, InitError> {
        let home = dir.join(format!("node-{}", self.id));
        let (path, role) = (home.join("node.toml"), Role::Node(self.id));
        let revoked = match issuer {
            Issuer::Cell(authority) => {
                make_identity(&home, authority, &role, &Rights::default())?;
                let revoked = dir.join(REVOKED_FILE);
                Some(match revoked.exists() {
                    true => read_pem(&revoked)?,
                    false => authority.list_revoked(Vec::new())?,
                })
            }
            Issuer::Own { trusted, revoked } => {
                make_home(&home, trusted, &crate::crypto::generate_key()?)?;
                request_certificate(&path, &role)?;
                revoked.clone()
            }
        };
        write_secret(&home.join(TICKET_KEY_FILE), ticket_key)?;
        let mut config = NodeConfig::standard(self.cell, self.id, self.members);
        match revoked {
            Some(revoked) => write(&home.join(REVOKED_FILE), &revoked)?,
            None => config.crl = None,
        }
        write(&path, &to_toml(&config)?)?;
        let data = home.join("data");
        store::create(
            &data,
            self.cell,
            self.id,
            self.incarnation,
            &self.membership,
            self.state,
        )
        .map_err(InitError::Store)?;
        Ok(path)
    }
}

/// Draws a random identifier (incarnation) for the disk of each member.
fn draw_disks(members: &[MemberConfig], random: &SystemRandom) -> Result<Members, InitError> {
    let draw = |member: &MemberConfig| {
        let disk = Member {
            address: member.address.to_string(),
            incarnation: u64::from_le_bytes(draw(random)?),
        };
        Ok((NodeId(member.id), disk))
    };
    members.iter().map(draw).collect()
}

fn first_membership(
    members: &Members,
    quorums: Option<Quorums>,
    epoch: Epoch,
) -> Result<Membership, MembershipError> {
    let mut first = Membership::first(members.keys().map(|id| paxos::NodeId(id.0)))?;
    first.epoch = epoch;
    first.quorums = quorums.unwrap_or(first.quorums);
    first.context = encode_members(members);
    first.validate()?;
    Ok(first)
}

fn first_state(Predecessor { token, longest_ttl }: Predecessor) -> Result<State, InitError> {
    State::above(token, seconds_now(), longest_ttl).ok_or(InitError::Tokens(token))
}

fn check(options: &InitOptions) -> Result<(), InitError> {
    if ![1, 3, 5].contains(&options.addresses.len()) {
        return Err(InitError::Size(options.addresses.len()));
    }
    let taken = |name: &&String| !lockd_protocol::roles::is_client_name(name) || *name == OPERATOR;
    if let Some(name) = options.clients.iter().find(taken) {
        return Err(InitError::ClientName(name.clone()));
    }
    for (at, address) in options.addresses.iter().enumerate() {
        if address.port() != 0 && options.addresses[..at].contains(address) {
            return Err(InitError::Address(address.clone()));
        }
    }
    Ok(())
}

fn prepare_directory(dir: &Path) -> Result<(), InitError> {
    let write_error = |source| InitError::Write {
        path: dir.into(),
        source,
    };
    fs::create_dir_all(dir).map_err(write_error)?;
    let mut entries = fs::read_dir(dir).map_err(write_error)?;
    if entries.next().is_some() {
        Err(InitError::NotEmpty(dir.into()))
    } else {
        Ok(())
    }
}

/// Builds the member list for these addresses, numbering the nodes from after `newest`.
fn members(addresses: &[HostPort], newest: NodeId) -> Result<Vec<MemberConfig>, InitError> {
    let addresses = with_ports(addresses)?.into_iter();
    let member = |(id, address)| MemberConfig { id, address };
    Ok((newest.0 + 1..).zip(addresses).map(member).collect())
}

/// Gives a free port to each address without one. All are reserved until the last is found, so that
/// none is chosen twice.
fn with_ports(addresses: &[HostPort]) -> Result<Vec<HostPort>, InitError> {
    let no_port = |e: std::io::Error| InitError::Machine {
        what: "free port",
        reason: e.to_string(),
    };
    let mut reserved = Vec::new();
    let mut complete = Vec::new();
    for address in addresses {
        if address.port() != 0 {
            complete.push(address.clone());
            continue;
        }
        let ip = match (address.ip(), address.is_local()) {
            (Some(own), _) => own.ip(),
            (None, true) => Ipv4Addr::LOCALHOST.into(),
            (None, false) => Ipv4Addr::UNSPECIFIED.into(),
        };
        let socket = free_port(ip).map_err(no_port)?;
        let port = socket.local_addr().map_err(no_port)?.port();
        complete.push(address.with_port(port));
        reserved.push(socket);
    }
    Ok(complete)
}

/// Binds a port that is free for UDP and TCP. The socket reserves it for UDP until dropped.
fn free_port(ip: IpAddr) -> io::Result<UdpSocket> {
    for _ in 0..PORTS_TRIED {
        let mut random = [0; 2];
        let filled = SystemRandom::new().fill(&mut random);
        filled.map_err(|_| io::Error::other("the operating system provides no random numbers"))?;
        let port = PORTS.start + u16::from_be_bytes(random) % (PORTS.end - PORTS.start);
        match TcpListener::bind((ip, port)).and_then(|_| UdpSocket::bind((ip, port))) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            bound => return bound,
        }
    }
    UdpSocket::bind((ip, 0))
}

/// `client.toml`, as the client SDK reads it.
#[derive(Serialize)]
struct ClientFile {
    cell: String,
    nodes: Vec<String>,
    ca: &'static str,
    certificate: &'static str,
    key: &'static str,
    ticket_keys: Vec<String>,
}

impl ClientFile {
    fn new(cell: CellId, members: &[MemberConfig], ticket_key: &[u8]) -> ClientFile {
        ClientFile {
            cell: cell.to_string(),
            nodes: members
                .iter()
                .map(|member| member.address.to_string())
                .collect(),
            ca: "ca.pem",
            certificate: "cert.pem",
            key: "key.pem",
            ticket_keys: vec![HEXLOWER.encode(ticket_key)],
        }
    }
}

pub(crate) fn draw<const N: usize>(random: &SystemRandom) -> Result<[u8; N], InitError> {
    let mut bytes = [0; N];
    random.fill(&mut bytes).map_err(|e| InitError::Machine {
        what: "randomness",
        reason: e.to_string(),
    })?;
    Ok(bytes)
}

pub(crate) fn seconds_now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}
