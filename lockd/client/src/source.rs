//! Finds a client's configuration, in a file or in an environment variable, and encodes it for
//! that variable.
//!
//! ```text
//! "lkid1." base64url( postcard( own cell, further cells, their prefixes ) )
//! ```

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use lockd_protocol::CellId;
use lockd_runtime::files;
use lockd_runtime::files::IDENTITY_PREFIX;
use serde::{Deserialize, Serialize};

use crate::cells::Cells;
use crate::config::{ClientConfig, field};
use crate::error::ConfigError;
use crate::node_access::NodeAccess;

const IDENTITY_VARIABLE: &str = "LOCKD_IDENTITY";
const FILE_VARIABLE: &str = "LOCKD_CONFIG";
const DEFAULT_FILE: &str = "client.toml";

/// The place that a client's configuration is read from.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigSource {
    /// The configuration is in a `client.toml` file at this path.
    File(PathBuf),
    /// The configuration is the text that `lockd client export` prints, which contains the private
    /// key.
    Identity(String),
}

impl ConfigSource {
    /// Returns `$LOCKD_IDENTITY` or the file `$LOCKD_CONFIG`, and `./client.toml` if neither is
    /// set. An empty variable counts as unset.
    ///
    /// # Errors
    /// [`ConfigError::Field`] if both are set: clients that guessed differently would lock in
    /// different cells, and so not exclude each other.
    pub fn from_env() -> Result<ConfigSource, ConfigError> {
        let get = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        ConfigSource::choose(get(IDENTITY_VARIABLE), get(FILE_VARIABLE))
    }

    fn choose(
        identity: Option<OsString>,
        file: Option<OsString>,
    ) -> Result<ConfigSource, ConfigError> {
        match (identity, file) {
            (Some(_), Some(_)) => Err(field(
                IDENTITY_VARIABLE,
                format!("and `{FILE_VARIABLE}` are both set: unset one of them"),
            )),
            (Some(text), None) => Ok(ConfigSource::Identity(text.to_string_lossy().into_owned())),
            (None, Some(path)) => Ok(ConfigSource::File(path.into())),
            (None, None) => Ok(ConfigSource::File(DEFAULT_FILE.into())),
        }
    }

    /// Reads the configurations of all cells.
    ///
    /// # Errors
    /// [`ConfigError`] names the file, the field or the variable.
    pub fn load(&self) -> Result<Cells, ConfigError> {
        match self {
            ConfigSource::File(path) => Cells::load(path),
            ConfigSource::Identity(text) => Cells::from_identity(text),
        }
    }

    /// Reads the configuration of the client's own cell only.
    ///
    /// # Errors
    /// [`ConfigError`] names the file, the field or the variable.
    pub fn load_own(&self) -> Result<ClientConfig, ConfigError> {
        Ok(self.load_access()?.config)
    }

    /// Loads the settings for querying individual nodes: the result of [`ConfigSource::load_own`],
    /// plus the file's `transport`.
    ///
    /// # Errors
    /// [`ConfigError`] names the file, the field or the variable.
    #[doc(hidden)]
    pub fn load_access(&self) -> Result<NodeAccess, ConfigError> {
        match self {
            ConfigSource::File(path) => {
                let loaded = ClientConfig::load_with_prefixes(path)?;
                let (config, transport) = (loaded.own, loaded.transport);
                Ok(NodeAccess { config, transport })
            }
            ConfigSource::Identity(text) => Ok(Cells::from_identity(text)?.own().clone().into()),
        }
    }
}

impl fmt::Debug for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigSource::File(path) => write!(f, "File({:?})", files::shown(path)),
            ConfigSource::Identity(_) => f.write_str("Identity(..)"),
        }
    }
}

/// Version 1 of the encoding of `$LOCKD_IDENTITY`. Any change to `Encoded` or `EncodedCell` needs a
/// new prefix in place of `lkid1.`.
#[derive(Serialize, Deserialize)]
struct Encoded {
    /// The configuration of each cell, beginning with the client's own (default) cell.
    cells: Vec<EncodedCell>,
    prefixes: Vec<(String, [u8; 16])>,
}

#[derive(Serialize, Deserialize)]
struct EncodedCell {
    cell: [u8; 16],
    nodes: Vec<String>,
    ca: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
    ticket_keys: Vec<Vec<u8>>,
}

impl Cells {
    /// Encodes the whole configuration as one line for `$LOCKD_IDENTITY`. The line contains the
    /// private keys, so store it as a secret.
    #[must_use]
    pub fn to_identity(&self) -> String {
        let cells = self.configs().iter().cloned().map(|config| EncodedCell {
            cell: config.cell.0,
            nodes: config.nodes,
            ca: config.ca,
            certificate: config.certificate,
            key: config.key,
            ticket_keys: config.ticket_keys,
        });
        let prefixes = self.map().prefixes();
        let encoded = Encoded {
            cells: cells.collect(),
            prefixes: prefixes.map(|(names, id)| (names.into(), id.0)).collect(),
        };
        let bytes = postcard::to_vec(&encoded).expect("vectors and strings always encode");
        format!("{IDENTITY_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Decodes the output of [`Cells::to_identity`]. White space is ignored, because secret stores
    /// and terminals add line breaks.
    ///
    /// # Errors
    /// [`ConfigError::Field`], which repeats no part of the text.
    pub fn from_identity(text: &str) -> Result<Cells, ConfigError> {
        let wrong = |problem: &str| {
            let remedy = "set it to the line that `lockd client export` prints";
            field(IDENTITY_VARIABLE, format!("{problem}: {remedy}"))
        };
        let text: String = text.split_whitespace().collect();
        let Some(body) = text.strip_prefix(IDENTITY_PREFIX) else {
            return Err(match text.starts_with("lkid") {
                true => wrong("has a format that this version of lockd does not know"),
                false => wrong("is not an encoded identity"),
            });
        };
        let cells = decode(body).ok_or_else(|| wrong("is truncated or damaged"))?;
        for config in cells.configs() {
            let checked = config.check();
            checked.map_err(|error| wrong(&format!("is damaged ({error})")))?;
        }
        Ok(cells)
    }
}

fn decode(body: &str) -> Option<Cells> {
    let bytes = URL_SAFE_NO_PAD.decode(body).ok()?;
    let (encoded, rest) = postcard::take_from_bytes::<Encoded>(&bytes).ok()?;
    if !rest.is_empty() {
        return None;
    }
    let configs = encoded.cells.into_iter().map(|cell| ClientConfig {
        cell: CellId(cell.cell),
        nodes: cell.nodes,
        ca: cell.ca,
        certificate: cell.certificate,
        key: cell.key,
        ticket_keys: cell.ticket_keys,
    });
    let configs: Vec<ClientConfig> = configs.collect();
    let mut cells = Cells::from(configs.first()?.clone());
    for (names, id) in encoded.prefixes {
        let config = configs.iter().find(|config| config.cell.0 == id)?;
        cells = cells.with_prefix(&names, config.clone()).ok()?;
    }
    Some(cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(cell: u8) -> ClientConfig {
        ClientConfig {
            cell: CellId([cell; 16]),
            nodes: vec!["a:1".to_owned()],
            ca: vec![1],
            certificate: vec![2],
            key: vec![3],
            ticket_keys: vec![vec![4]],
        }
    }

    #[test]
    fn version_1_of_the_encoding_is_stable() {
        let golden = "lkid1.AQcHBwcHBwcHBwcHBwcHBwcBA2E6MQEBAQIBAwEBBAA";
        assert_eq!(Cells::from(config(7)).to_identity(), golden);
    }

    #[test]
    fn prefixes_survive_and_truncation_is_detected() {
        let cells = Cells::from(config(0)).with_prefix("billing/", config(1));
        let text = cells.unwrap().to_identity();
        let body = text.strip_prefix(IDENTITY_PREFIX).unwrap();
        let decoded = decode(body).unwrap();
        assert_eq!(decoded.map().cell_of("billing/7"), CellId([1; 16]));
        assert_eq!(decoded.to_identity(), text);
        assert!((0..body.len()).all(|length| decode(&body[..length]).is_none()));
    }

    #[test]
    fn two_sources_in_the_environment_are_refused() {
        let set = |text: &str| Some(OsString::from(text));
        let error = ConfigSource::choose(set("secret"), set("a.toml")).unwrap_err();
        assert!(error.to_string().contains("both set"), "{error}");
        let identity = ConfigSource::choose(set("secret"), None).unwrap();
        assert_eq!(format!("{identity:?}"), "Identity(..)");
    }
}
