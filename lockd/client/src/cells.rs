//! The configurations of a client that uses several cells: its own, and others for the lock names
//! that begin with a prefix. Connects to nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use lockd_protocol::cell_map::InvalidPrefix;
use lockd_protocol::{CellId, CellMap};

use crate::config::{ClientConfig, Loaded, PrefixTable, field, place};
use crate::error::ConfigError;
use crate::transport::Transport;

/// The cells of a client, and which names belong to each. The longest matching prefix of a lock's
/// name decides, and names that match no prefix belong to the client's own cell.
///
/// Pass this to [`ClientBuilder::cells`](crate::ClientBuilder::cells).
#[derive(Clone, Debug)]
pub struct Cells {
    map: CellMap,
    /// One configuration per cell, beginning with the client's own (default) cell.
    configs: Vec<ClientConfig>,
    /// The absolute path of each cell's `client.toml`, if its configuration came from one.
    files: BTreeMap<CellId, PathBuf>,
    transport: Transport,
}

impl From<ClientConfig> for Cells {
    fn from(own: ClientConfig) -> Cells {
        Cells {
            map: CellMap::new(own.cell),
            configs: vec![own],
            files: BTreeMap::new(),
            transport: Transport::Auto,
        }
    }
}

impl Cells {
    /// Reads a `client.toml`, and the files that its `[[prefix]]` tables name. A client with
    /// these cells reads its certificates again whenever it reconnects.
    ///
    /// # Errors
    /// [`ConfigError`] names the file or the field.
    pub fn load(path: impl AsRef<Path>) -> Result<Cells, ConfigError> {
        let path = path.as_ref();
        let Loaded {
            own,
            transport,
            prefixes,
            text,
        } = ClientConfig::load_with_prefixes(path)?;
        let mut cells = Cells::from(own);
        cells.transport = transport;
        cells.remember_file(cells.own().cell, path);
        let directory = path.parent().unwrap_or(Path::new("."));
        for PrefixTable {
            names,
            client_config,
        } in prefixes
        {
            let file = directory.join(client_config);
            let config = ClientConfig::load(&file)?;
            cells.remember_file(config.cell, &file);
            cells.insert(names.get_ref(), config).map_err(|problem| {
                let place = place(path, &text, names.span().start);
                field("names", format!("{place} {problem}"))
            })?;
        }
        Ok(cells)
    }

    /// Reads only the own cell of a `client.toml`, for operations on that cell alone, such as
    /// changing its members.
    ///
    /// # Errors
    /// [`ConfigError`] names the file or the field.
    pub fn load_own(path: impl AsRef<Path>) -> Result<ClientConfig, ConfigError> {
        let loaded = ClientConfig::load_with_prefixes(path.as_ref())?;
        Ok(loaded.own)
    }

    /// Assigns the names that begin with `prefix` to another cell.
    ///
    /// # Errors
    /// [`ConfigError::Field`] if the prefix is empty or a duplicate, if there are too many
    /// prefixes, or if the cell was already added with another configuration.
    pub fn with_prefix(mut self, prefix: &str, config: ClientConfig) -> Result<Cells, ConfigError> {
        match self.insert(prefix, config) {
            Ok(()) => Ok(self),
            Err(problem) => Err(field("prefix", problem)),
        }
    }

    fn insert(&mut self, prefix: &str, config: ClientConfig) -> Result<(), String> {
        let cell = config.cell;
        let known = self.configs.iter().find(|known| known.cell == cell);
        if known.is_some_and(|known| !is_same(known, &config)) {
            return Err(format!(
                "assigns {prefix:?} to cell {cell}, which is already configured with other \
                 addresses or another certificate: use the same configuration in both places"
            ));
        }
        let is_new = known.is_none();
        let inserted = self.map.insert(prefix, cell);
        inserted.map_err(|problem: InvalidPrefix| problem.to_string())?;
        if is_new {
            self.configs.push(config);
        }
        Ok(())
    }

    fn remember_file(&mut self, cell: CellId, file: &Path) {
        // The program may change its working directory. Links stay unresolved, because Kubernetes
        // replaces a secret by changing one.
        if let Ok(file) = std::path::absolute(file) {
            self.files.entry(cell).or_insert(file);
        }
    }

    /// Returns the `client.toml` that the configuration of this cell was read from.
    pub(crate) fn file_of(&self, cell: CellId) -> Option<PathBuf> {
        self.files.get(&cell).cloned()
    }

    /// Returns the `transport` setting from `client.toml`, which applies to all cells.
    #[must_use]
    pub fn transport(&self) -> Transport {
        self.transport
    }

    /// Returns the map from lock name prefixes to the cells that own them.
    #[must_use]
    pub fn map(&self) -> &CellMap {
        &self.map
    }

    /// Returns the configuration of each cell, beginning with the client's own (default) cell.
    #[must_use]
    pub fn configs(&self) -> &[ClientConfig] {
        &self.configs
    }

    /// Returns the configuration of the client's own cell, which has all locks that match no
    /// prefix.
    #[must_use]
    pub fn own(&self) -> &ClientConfig {
        // Index 0 exists, because the constructor always inserts the client's own cell.
        &self.configs[0]
    }
}

/// Returns whether two client configurations connect in the same way. Their ticket keys may differ.
fn is_same(one: &ClientConfig, other: &ClientConfig) -> bool {
    let connects = |config: &ClientConfig| {
        let ClientConfig {
            nodes,
            ca,
            certificate,
            key,
            ..
        } = config.clone();
        (nodes, ca, certificate, key)
    };
    connects(one) == connects(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(cell: u8, node: &str) -> ClientConfig {
        ClientConfig {
            cell: CellId([cell; 16]),
            nodes: vec![node.to_owned()],
            ca: Vec::new(),
            certificate: Vec::new(),
            key: Vec::new(),
            ticket_keys: Vec::new(),
        }
    }

    #[test]
    fn prefixes_of_the_same_cell_share_its_configuration() {
        let cells = Cells::from(config(0, "a:1"));
        let cells = cells.with_prefix("billing/", config(1, "b:1")).unwrap();
        let cells = cells.with_prefix("invoices/", config(1, "b:1")).unwrap();
        let nodes: Vec<&str> = cells.configs().iter().map(|it| &*it.nodes[0]).collect();
        assert_eq!(nodes, ["a:1", "b:1"]);
        assert_eq!(cells.own().nodes, ["a:1"]);
        let other = cells.with_prefix("more/", config(1, "c:1")).unwrap_err();
        let text = other.to_string();
        assert!(
            text.contains("`prefix`") && text.contains("\"more/\""),
            "{text}"
        );
    }

    #[test]
    fn a_prefix_that_is_refused_names_the_field() {
        let cells = Cells::from(config(0, "a:1"));
        let refused = cells.with_prefix("", config(1, "b:1")).unwrap_err();
        assert!(refused.to_string().contains("`prefix` is empty"));
    }
}
