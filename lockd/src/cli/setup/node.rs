//! Installs a node's data and configuration.
//!
//! The data is installed first, its source is deleted next, and the configuration comes last. So
//! the installed node cannot start while the source could, and a configuration without data
//! always means that the data was lost.

use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::{Component, Path, PathBuf};

use lockd_runtime::files;
use lockd_runtime::listen::Address;
use lockd_runtime::machine::{CONFIG_DIR, Machine};
use lockd_server::node::{self, config::NodeConfig};
use lockd_server::provision::storage::{AUTHORITY_KEY_FILE, MACHINE_IDENTITIES};
use paxos::Identity;
use paxos::store::{FileStore, StoreError};
use toml_edit::{DocumentMut, Item, TomlError, Value};

use super::NODE_FILE;
use super::tree::{Access, Tree, is_same_file, is_vacant};
use crate::cli::exit::Failure;

/// The parent of the `StateDirectory` of `lockd@.service`.
const STATE_DIR: &str = "/var/lib/lockd";

const DATA: &str = "data";

const DEFAULT_METRICS: &str = "127.0.0.1:9188";

const REPLACE: &str = "A node that has lost its data must join under a new number: run `lockd \
                       member prepare`, `lockd setup` with the new directory, and `lockd member \
                       replace`";

/// The checked plan for one node.
pub(super) struct Node {
    /// The installed configuration, or else that of the source with the new `metrics`.
    pub(super) config: NodeConfig,
    pub(super) files: Tree,
    pub(super) is_new: bool,
    data: Tree,
    /// The identity of the unused data in the source, if it has any.
    original: Option<Identity>,
    has_data: bool,
}

impl Node {
    /// Checks the node's directory `source` against the machine. Changes nothing.
    pub(super) fn plan(
        machine: &Machine,
        source: &Path,
        metrics: Option<&Address>,
    ) -> Result<Node, Failure> {
        let given = load(source)?;
        let name = given.as_ref().map(|it| format!("node-{}", it.node).into());
        let name = name.unwrap_or_else(|| source.file_name().unwrap_or_default().to_owned());
        let home = machine.path(CONFIG_DIR).join(&name);
        let installed = load(&home)?;
        let is_new = installed.is_none();
        let Some(mut config) = installed.or_else(|| given.clone()) else {
            return Err(Failure::usage(format!(
                "{} has no {NODE_FILE}: give a node's directory that `lockd init`, `member \
                 prepare` or `restore` made, such as node-1",
                source.display()
            )));
        };
        let is_other = |it: &NodeConfig| (it.cell(), it.node) != (config.cell(), config.node);
        if given.as_ref().is_some_and(is_other) || (is_new && !is_vacant(&home)) {
            return Err(Failure::usage(format!(
                "{} has files of another cell or installation, which are never replaced: move \
                 them away if they are no longer used",
                home.display()
            )));
        }
        let data = match is_new {
            true => machine.path(STATE_DIR).join(&name).join(DATA),
            false => config.data.clone(),
        };
        let except = [&MACHINE_IDENTITIES[..], &[DATA]].concat();
        let mut files = Tree::list(source.into(), home, &except).map_err(Failure::usage)?;
        if given.is_some() {
            let text = files::read(&source.join(NODE_FILE)).map_err(Failure::usage)?;
            let edited = edit(&text, &data, metrics).map_err(Failure::usage)?;
            if is_new {
                check_movable(source, &text)?;
                node::check(&config).map_err(Failure::usage)?;
                check_machine(&config)?;
                let moved: NodeConfig = files::parse(&edited).map_err(Failure::usage)?;
                if moved.data != data {
                    return Err(Failure::usage(format!("{} is not UTF-8", data.display())));
                }
                config.metrics = moved.metrics;
            }
            files.node_file = Some(edited);
        }
        let mut node = Node {
            original: original(&source.join(DATA), &config)?,
            has_data: !is_new || data.symlink_metadata().is_ok(),
            data: Tree::list(source.join(DATA), data, &[]).map_err(Failure::usage)?,
            config,
            files,
            is_new,
        };
        node.config.data.clone_from(&node.data.target);
        node.check_data()?;
        Ok(node)
    }

    pub(super) fn install(&self, machine: &Machine, access: Access) -> Result<(), Failure> {
        let Tree { source, target, .. } = &self.data;
        if !self.has_data {
            let state = machine.path(STATE_DIR);
            let parent = target.parent().unwrap_or(&state);
            machine
                .directory(&state, access.owner, 0o755)
                .and_then(|()| machine.directory(parent, access.owner, access.directory_mode))
                .and_then(|()| self.data.install(machine, access))
                .map_err(Failure::other)?;
        }
        if let Some(identity) = self.original
            && machine.step(format_args!("remove {}", source.display()))
        {
            FileStore::delete_unused(source, identity).map_err(|error| {
                Failure::other(format!(
                    "the node must not start before the source of its data is removed: {error}"
                ))
            })?;
        }
        if !machine.is_dry_run() {
            // The directory stays if it has files other than the store's.
            let _ = std::fs::remove_dir(source);
        }
        match self.is_new {
            true => self.files.install(machine, access).map_err(Failure::other),
            false => Ok(()),
        }
    }

    /// Fails unless the node has usable data in place, or is new here and has it in the source.
    fn check_data(&self) -> Result<(), Failure> {
        let Tree { source, target, .. } = &self.data;
        let (from, to) = (source.display(), target.display());
        let refusal = match (self.has_data, self.original) {
            (false, Some(_)) => {
                let mut unmoved = self.config.clone();
                unmoved.data.clone_from(source);
                return node::check_data(&unmoved).map_err(Failure::usage);
            }
            (false, None) => format!("{from} has no data, and setup never creates any. {REPLACE}"),
            (true, _) if is_same_file(source, target) => format!(
                "this machine is configured to run the node from {from}: start it as it is, or \
                 move its directory out of {CONFIG_DIR} and give the new place"
            ),
            (true, original) => match (node::check_data(&self.config), FileStore::usage(target)) {
                (_, Err(StoreError::Missing { .. })) => format!(
                    "{to} has no data, but the node may have run here: check that its volume is \
                     mounted. {REPLACE}"
                ),
                (Err(error), _) => format!("setup never replaces the data in {to}: {error}"),
                (_, Ok(it)) if it.is_unused && self.data.is_truncated() => format!(
                    "{to} lacks a part of {from}, and was never started: move it and {} away, and \
                     repeat this command",
                    self.files.target.display()
                ),
                (_, Ok(it)) if original.is_none_or(|own| own == it.identity) => return Ok(()),
                _ => format!(
                    "{to} is not a copy of {from}, and setup never replaces data: check that this \
                     is the right directory for this machine"
                ),
            },
        };
        Err(Failure::usage(refusal))
    }
}

fn load(home: &Path) -> Result<Option<NodeConfig>, Failure> {
    let path = home.join(NODE_FILE);
    let config = path.exists().then(|| NodeConfig::load(&path));
    config.transpose().map_err(Failure::usage)
}

/// Returns the identity of the store in `data`, if there is one. It must be the node's, and unused.
fn original(data: &Path, config: &NodeConfig) -> Result<Option<Identity>, Failure> {
    let usage = match FileStore::usage(data) {
        Err(StoreError::Missing { .. }) => return Ok(None),
        usage => usage.map_err(Failure::usage)?,
    };
    let Identity { cell, node, .. } = usage.identity;
    let problem = if (cell.0, node.0) != (config.cell().0, config.node) {
        "belongs to another node or cell: copy the node's whole directory again"
    } else if !usage.is_unused {
        "has been used by a node, and setup moves only unused data: keep running the node from its \
         own directory, or replace it with `lockd member prepare` and `lockd member replace`"
    } else {
        return Ok(Some(usage.identity));
    };
    Err(Failure::usage(format!("{} {problem}", data.display())))
}

/// Fails if the node's address belongs to another machine. A name that does not resolve yet passes.
fn check_machine(config: &NodeConfig) -> Result<(), Failure> {
    let own = config.member.iter().find(|it| it.id == config.node);
    let listen = config.listen.map(|it| it.to_string());
    let Some(address) = listen.or(own.map(|it| it.address.to_string())) else {
        return Ok(());
    };
    let resolved = Vec::from_iter(address.to_socket_addrs().into_iter().flatten());
    let is_foreign = |it: &SocketAddr| {
        UdpSocket::bind((it.ip(), 0)).is_err_and(|it| it.kind() == ErrorKind::AddrNotAvailable)
    };
    match resolved.first().filter(|_| resolved.iter().all(is_foreign)) {
        None => Ok(()),
        Some(first) => Err(Failure::usage(format!(
            "node {} belongs at {address}, which is not this machine: copy the directory of this \
             machine's node, or give `lockd-deploy` this machine as HOST=ADDRESS. Behind NAT, put \
             listen = \"0.0.0.0:{}\" at the top of {NODE_FILE}",
            config.node,
            first.port()
        ))),
    }
}

/// Fails if the configuration `text` would not work, or the authority's key would be installed,
/// after a move of `source`.
fn check_movable(source: &Path, text: &str) -> Result<(), Failure> {
    let refuse = |problem| Err(Failure::usage(format!("{}: {problem}", source.display())));
    if source.join(AUTHORITY_KEY_FILE).exists() {
        return refuse(format!(
            "take {AUTHORITY_KEY_FILE} out: a node must not have that key"
        ));
    }
    let config: NodeConfig = files::parse(text).map_err(Failure::usage)?;
    if source.join(&config.data) != source.join(DATA) {
        return refuse(format!(
            "`data` in {NODE_FILE} must be \"{DATA}\"; to use another volume, mount it at \
             {STATE_DIR}"
        ));
    }
    let mut paths = vec![config.ca, config.certificate, config.key, config.ticket_key];
    paths.extend(config.crl);
    paths.extend(
        config
            .console
            .into_iter()
            .flat_map(|it| [it.client_config, it.key]),
    );
    let breaks = |path: &&PathBuf| {
        let is_in = |kind: &&str| source.join(path).starts_with(source.join(kind));
        path.starts_with(source)
            || path.components().any(|it| it == Component::ParentDir)
            || MACHINE_IDENTITIES.iter().any(is_in)
    };
    match paths.iter().find(breaks) {
        Some(path) => refuse(format!(
            "{NODE_FILE} names {}, which will not be there after the move: write the file's final \
             path",
            path.display()
        )),
        None => Ok(()),
    }
}

/// Sets `data` and `metrics` in the text of a `node.toml`, and preserves all other lines.
fn edit(text: &str, data: &Path, metrics: Option<&Address>) -> Result<String, TomlError> {
    let mut document: DocumentMut = text.parse()?;
    set(&mut document, DATA, &data.to_string_lossy());
    match metrics {
        Some(address) => set(&mut document, "metrics", &address.to_string()),
        None if document.contains_key("metrics") => {}
        None => set(&mut document, "metrics", DEFAULT_METRICS),
    }
    Ok(document.to_string())
}

/// Sets a top-level key, and keeps the comment behind its old value.
fn set(document: &mut DocumentMut, key: &str, text: &str) {
    let mut value = Value::from(text);
    if let Some(old) = document.get(key).and_then(Item::as_value) {
        value.decor_mut().clone_from(old.decor());
    }
    document[key] = Item::Value(value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_handles_any_spelling_and_keeps_comments() {
        let text = "# ours\n'data' = \"\"\"\ndata\"\"\" # fast\n[console]\n";
        let edited = edit(text, Path::new("/new"), None).unwrap();
        let wanted = "# ours\n'data' = \"/new\" # fast\nmetrics = \"127.0.0.1:9188\"\n[console]\n";
        assert_eq!(edited, wanted);
    }
}
