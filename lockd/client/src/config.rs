//! A client's configuration: `client.toml` and the PEM files it names. Connects to nothing.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use lockd_protocol::CellId;
use lockd_protocol::ticket::{KeyError, Verifier};
use lockd_runtime::files;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::Deserialize;
use toml::Spanned;

use crate::error::ConfigError;
use crate::transport::Transport;

/// A client's configuration for one cell: the nodes' addresses, and the client's certificate and
/// key.
#[derive(Clone)]
pub struct ClientConfig {
    /// The id of the cell that the nodes must belong to.
    pub cell: CellId,
    /// The addresses at which clients reach the cell's nodes, as `host:port`.
    pub nodes: Vec<String>,
    /// Certificate of the cell's CA, PEM.
    pub ca: Vec<u8>,
    /// This client's certificate chain, PEM.
    pub certificate: Vec<u8>,
    /// This client's private key, PEM.
    pub key: Vec<u8>,
    /// Ed25519 public keys that verify the cell's tickets, 32 bytes each.
    pub ticket_keys: Vec<Vec<u8>>,
}

impl fmt::Debug for ClientConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientConfig")
            .field("cell", &self.cell)
            .field("nodes", &self.nodes)
            .finish_non_exhaustive()
    }
}

/// The fields of `client.toml` as parsed, before the files that they name are read.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    cell: String,
    nodes: Vec<String>,
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
    #[serde(default)]
    ticket_keys: Vec<String>,
    transport: Option<String>,
    #[serde(default)]
    prefix: Vec<PrefixTable>,
}

/// A `[[prefix]]` table: a further cell, and the names that belong to it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PrefixTable {
    pub(crate) names: Spanned<String>,
    pub(crate) client_config: PathBuf,
}

/// The contents of a `client.toml`.
pub(crate) struct Loaded {
    /// The configuration of the cell that `client.toml` itself describes, outside its `[[prefix]]`
    /// tables.
    pub(crate) own: ClientConfig,
    pub(crate) transport: Transport,
    pub(crate) prefixes: Vec<PrefixTable>,
    pub(crate) text: String,
}

impl ClientConfig {
    /// Reads `client.toml` and the files it names, whose paths are relative to it.
    ///
    /// A file that gives some names to other cells is refused, because this configuration is of one
    /// cell: read it with [`Cells::load`](crate::Cells::load), or by
    /// [`ClientBuilder::config_file`](crate::ClientBuilder::config_file). Those also
    /// keep the file's `transport`, for which this struct has no field.
    ///
    /// # Errors
    /// [`ConfigError`] names the file or the field.
    pub fn load(path: impl AsRef<Path>) -> Result<ClientConfig, ConfigError> {
        let path = path.as_ref();
        let Loaded {
            own,
            prefixes,
            text,
            ..
        } = ClientConfig::load_with_prefixes(path)?;
        match prefixes.first() {
            None => Ok(own),
            Some(first) => {
                let place = place(path, &text, first.names.span().start);
                let problem = format!(
                    "{place} assigns locks to another cell, but only one cell can be used here: \
                     name a file without `[[prefix]]` tables"
                );
                Err(field("prefix", problem))
            }
        }
    }

    /// Reads `client.toml`, including its `[[prefix]]` tables, but not the other cells' files.
    pub(crate) fn load_with_prefixes(path: &Path) -> Result<Loaded, ConfigError> {
        let text = files::read(path).map_err(|source| ConfigError::Read {
            path: files::shown(path),
            field: String::new(),
            source: with_origin(source),
        })?;
        let file: ConfigFile = files::parse(&text).map_err(|message| ConfigError::Parse {
            path: path.display().to_string(),
            message: match files::Kind::of(&text) {
                Some(kind) if kind != files::Kind::Client => {
                    format!("it is {kind}; `lockd client add` makes a `client.toml`")
                }
                _ => message,
            },
        })?;
        let transport = file.transport.as_deref().map(str::parse).transpose();
        let transport = transport.map_err(|error| in_file(error, path, &text))?;
        let (own, prefixes) =
            ClientConfig::from_file(path, file).map_err(|error| in_file(error, path, &text))?;
        Ok(Loaded {
            own,
            transport: transport.unwrap_or_default(),
            prefixes,
            text,
        })
    }

    fn from_file(
        path: &Path,
        file: ConfigFile,
    ) -> Result<(ClientConfig, Vec<PrefixTable>), ConfigError> {
        let directory = path.parent().unwrap_or(Path::new("."));
        let config = ClientConfig {
            cell: parse_cell(&file.cell)?,
            nodes: file.nodes,
            ca: read(directory, &file.ca, "ca")?,
            certificate: read(directory, &file.certificate, "certificate")?,
            key: read(directory, &file.key, "key")?,
            ticket_keys: parse_keys(&file.ticket_keys)?,
        };
        config.check()?;
        Ok((config, file.prefix))
    }

    /// Checks the configuration for mistakes that would make any connection impossible.
    ///
    /// # Errors
    /// [`ConfigError::Field`] names the field.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.nodes.is_empty() {
            return Err(field("nodes", "is empty: give the address of every node"));
        }
        for node in &self.nodes {
            let port = node.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
            if !matches!(port, Some(Ok(1..))) {
                let problem = format!("has {node:?}: write an address as host:port");
                return Err(field("nodes", problem));
            }
        }
        self.authorities()?;
        self.identity()?;
        self.verifier().map(drop)
    }

    /// Returns the verifier for this cell's tickets.
    ///
    /// # Errors
    /// [`ConfigError::Field`] if a key has the wrong length.
    pub fn verifier(&self) -> Result<Verifier, ConfigError> {
        Verifier::new(self.cell, &self.ticket_keys)
            .map_err(|error: KeyError| field("ticket_keys", format!("has a bad key: {error}")))
    }

    pub(crate) fn authorities(&self) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
        certificates(&self.ca, "ca")
    }

    pub(crate) fn identity(
        &self,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), ConfigError> {
        let chain = certificates(&self.certificate, "certificate")?;
        let key = files::private_key(&self.key).map_err(|problem| field("key", problem))?;
        Ok((chain, key))
    }
}

fn certificates(
    pem: &[u8],
    name: &'static str,
) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    files::certificates(pem).map_err(|problem| field(name, problem))
}

/// Formats the file and line of byte offset `at` for a message.
pub(crate) fn place(path: &Path, text: &str, at: usize) -> String {
    let line = files::line_at(text.as_bytes(), at);
    format!("in {}, line {line},", path.display())
}

/// Adds the configuration file's path and line number to the error about an invalid field.
fn in_file(error: ConfigError, path: &Path, text: &str) -> ConfigError {
    let ConfigError::Field { field, problem } = error else {
        return error;
    };
    let place = match files::line_of(text, field) {
        Some(line) => format!("in {}, line {line},", path.display()),
        None => format!("in {}", path.display()),
    };
    // The fields `ca`, `certificate` and `key` name a file, so the error should point to that file.
    let named = ["ca", "certificate", "key"].contains(&field);
    let named = named.then(|| files::value_of(text, field)).flatten();
    let problem = match named.filter(|file| !files::has_key_material(file)) {
        Some(file) => format!("{place} names {file}, which {problem}"),
        None => format!("{place} {problem}"),
    };
    ConfigError::Field { field, problem }
}

fn read(directory: &Path, named: &Path, name: &'static str) -> Result<Vec<u8>, ConfigError> {
    let path = directory.join(named);
    files::read_bytes(&path).map_err(|source| {
        if files::has_key_material(&named.to_string_lossy()) {
            let problem = "must be the path of a file, not its contents; to do without files, set \
                           LOCKD_IDENTITY to the output of `lockd client export`";
            return field(name, problem);
        }
        ConfigError::Read {
            path: path.display().to_string(),
            field: format!(" (named by `{name}`)"),
            source,
        }
    })
}

/// Adds to the error for a missing `client.toml` where that file comes from.
fn with_origin(error: io::Error) -> io::Error {
    let hint = "`lockd init`, `lockd dev` and `gateway dev --background` write such a file; give \
                its path to the program, or set LOCKD_CONFIG";
    match error.kind() {
        io::ErrorKind::NotFound => io::Error::new(error.kind(), format!("{error}; {hint}")),
        io::ErrorKind::IsADirectory => io::Error::new(
            error.kind(),
            format!("{error}; give the path of a client.toml"),
        ),
        _ => error,
    }
}

fn parse_cell(text: &str) -> Result<CellId, ConfigError> {
    // Check for a pasted private key first: the parser's error would quote the start of the text,
    // too little for later redaction to recognise as a key.
    if files::has_key_material(text) {
        return Err(field(
            "cell",
            "is wrong: it has a key instead of an id; write the cell's id, the 32 hexadecimal \
             digits that `lockd init` printed",
        ));
    }
    text.parse()
        .map_err(|error| field("cell", format!("is wrong: {error}")))
}

fn parse_keys(keys: &[String]) -> Result<Vec<Vec<u8>>, ConfigError> {
    let wrong = || {
        field(
            "ticket_keys",
            "has a key that is not 64 hexadecimal digits: copy the line from a client.toml that \
             lockd wrote",
        )
    };
    let decode = |key: &String| {
        let key = data_encoding::HEXLOWER_PERMISSIVE.decode(key.as_bytes());
        key.ok().filter(|key| key.len() == 32).ok_or_else(wrong)
    };
    keys.iter().map(decode).collect()
}

pub(crate) fn field(field: &'static str, problem: impl Into<String>) -> ConfigError {
    let problem = files::redact(&problem.into());
    ConfigError::Field { field, problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_is_named() {
        let error = ClientConfig::load("/nonexistent/client.toml").unwrap_err();
        assert!(error.to_string().contains("/nonexistent/client.toml"));
    }

    #[test]
    fn fields_that_are_wrong_are_named() {
        assert!(parse_cell("xyz").unwrap_err().to_string().contains("cell"));
        let keys = parse_keys(&["+1".repeat(32)]);
        assert!(keys.unwrap_err().to_string().contains("ticket_keys"));
        assert_eq!(parse_keys(&["0f".repeat(32)]).unwrap(), [vec![0x0f; 32]]);
    }
}
