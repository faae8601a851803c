//! A node's configuration file, `node.toml`.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd_core::limits::SCRUB_EVERY;
use lockd_core::node::compaction::CompactionBounds;
use lockd_core::node::quota::Quotas;
use lockd_core::node::scrubbing::ScrubRate;
use lockd_protocol::{CellId, HostPort, NodeId};
use lockd_runtime::files;
use lockd_runtime::listen::Address;
use lockd_runtime::logging::LogFormat;
use serde::{Deserialize, Serialize};

use crate::limits::{
    CONFIGURED_MEMBERS_MAX, SCRUB_BYTES_PER_SECOND_MIN, SCRUB_EVERY_MAX, SCRUB_EVERY_MIN,
};
use crate::provision::storage::REVOKED_FILE;

/// The contents of `node.toml`. Paths are relative to the file.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The cell's id: 32 hexadecimal digits.
    cell: String,
    /// This node's number among the cell's members.
    pub node: u64,
    /// The directory in which the node keeps its log and snapshots.
    pub data: PathBuf,
    /// Certificate of the cell's authority, PEM.
    pub ca: PathBuf,
    /// This node's certificate, PEM.
    pub certificate: PathBuf,
    /// This node's private key, PEM.
    pub key: PathBuf,
    /// Certificate revocation lists (X.509 CRL), PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crl: Option<PathBuf>,
    /// Seed of the key that signs tickets: 64 hexadecimal digits.
    pub ticket_key: PathBuf,
    /// Address of the monitoring endpoint, such as `127.0.0.1:9188`. Disabled if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<Address>,
    /// The format of the node's log output: text or JSON.
    #[serde(default, skip_serializing_if = "LogFormat::is_default")]
    pub log_format: LogFormat,
    /// Where this node listens, if that is not its own address among the members: an address of the
    /// machine, or `0.0.0.0:7400` for all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// This node and the others, with the addresses at which they reach each other.
    pub member: Vec<MemberConfig>,
    /// When the node takes a snapshot and truncates its log.
    #[serde(default, skip_serializing_if = "SnapshotConfig::is_default")]
    pub snapshot: SnapshotConfig,
    /// How often, and how fast, the node reads its store again to find damage.
    #[serde(default, skip_serializing_if = "ScrubConfig::is_default")]
    pub scrub: ScrubConfig,
    /// The quotas that limit each client's sessions, connections and requests.
    #[serde(default, skip_serializing_if = "Quotas::is_default")]
    pub quota: Quotas,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<ConsoleConfig>,
}

/// Settings of the web console that the node serves at its `metrics` address.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsoleConfig {
    /// The configuration file of the client identity with whose rights the web console acts.
    pub client_config: PathBuf,
    /// The file with the key that a browser must present to the web console.
    pub key: PathBuf,
    /// The `metrics` addresses of the gateways that the console shows.
    #[serde(default)]
    pub gateways: Vec<Address>,
}

/// Log growth that triggers a snapshot, provided that the log is also larger than the last
/// snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SnapshotConfig {
    /// The number of log entries since the last snapshot that triggers a new one.
    pub entries: u64,
    /// The bytes of log since the last snapshot that trigger a new one.
    pub bytes: u64,
}

impl Default for SnapshotConfig {
    fn default() -> SnapshotConfig {
        let CompactionBounds { entries, bytes, .. } = CompactionBounds::default();
        SnapshotConfig { entries, bytes }
    }
}

impl SnapshotConfig {
    fn is_default(&self) -> bool {
        *self == SnapshotConfig::default()
    }

    pub(super) fn bounds(&self) -> CompactionBounds {
        CompactionBounds {
            entries: self.entries,
            bytes: self.bytes,
        }
    }
}

/// Settings for how often, and how fast, a node rereads its store to find damage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ScrubConfig {
    /// The pause between two scrubs of the store, like `24h`.
    pub every: String,
    /// The maximum rate at which a scrub reads the store, in bytes per second.
    pub bytes_per_second: u64,
}

impl Default for ScrubConfig {
    fn default() -> ScrubConfig {
        let ScrubRate {
            every,
            bytes_per_second,
        } = ScrubRate::default();
        ScrubConfig {
            every: humantime::format_duration(every).to_string(),
            bytes_per_second,
        }
    }
}

impl ScrubConfig {
    fn is_default(&self) -> bool {
        *self == ScrubConfig::default()
    }

    fn check(&self) -> Result<Duration, String> {
        let text = |time| humantime::format_duration(time).to_string();
        let every = lockd_runtime::durations::parse(&self.every)
            .map_err(|error| format!("`every`: {error}"))?;
        if !(SCRUB_EVERY_MIN..=SCRUB_EVERY_MAX).contains(&every) {
            let (min, max) = (text(SCRUB_EVERY_MIN), text(SCRUB_EVERY_MAX));
            return Err(format!("`every` must be from {min} to {max}"));
        }
        if self.bytes_per_second < SCRUB_BYTES_PER_SECOND_MIN {
            return Err(format!(
                "`bytes_per_second` must be at least {SCRUB_BYTES_PER_SECOND_MIN}"
            ));
        }
        Ok(every)
    }

    pub(super) fn rate(&self) -> ScrubRate {
        ScrubRate {
            // The fallback is never used, because the scrub interval was validated when the
            // configuration was loaded.
            every: self.check().unwrap_or(SCRUB_EVERY),
            bytes_per_second: self.bytes_per_second,
        }
    }
}

/// The configuration entry for one member of the cell.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    pub id: u64,
    /// The node's address, for peers and clients alike. A host name is resolved on every dial.
    pub address: HostPort,
}

/// Why a node's configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The node's configuration file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    /// The node's configuration file is not TOML, or a field is missing, unknown or of the wrong
    /// type.
    #[error("{path}: {message}")]
    Syntax { path: PathBuf, message: String },
    /// A field of the node's configuration has an invalid value.
    #[error("{path}: `{field}`: {message}")]
    Field {
        path: PathBuf,
        field: &'static str,
        /// Describes the problem with the configuration field, and its remedy.
        message: String,
    },
}

impl NodeConfig {
    /// A configuration with the file names that `lockd init` uses.
    pub(crate) fn standard(cell: CellId, node: NodeId, member: Vec<MemberConfig>) -> NodeConfig {
        NodeConfig {
            cell: cell.to_string(),
            node: node.0,
            data: "data".into(),
            ca: "ca.pem".into(),
            certificate: "cert.pem".into(),
            key: "key.pem".into(),
            crl: Some(REVOKED_FILE.into()),
            ticket_key: "ticket.key".into(),
            metrics: None,
            log_format: LogFormat::default(),
            listen: None,
            member,
            snapshot: SnapshotConfig::default(),
            scrub: ScrubConfig::default(),
            quota: Quotas::default(),
            console: None,
        }
    }

    /// Reads and checks a configuration; its paths are made absolute.
    ///
    /// # Errors
    /// [`ConfigError`] names the file, the field and the remedy.
    pub fn load(path: &Path) -> Result<NodeConfig, ConfigError> {
        let text = files::read(path).map_err(|source| ConfigError::Read {
            path: path.into(),
            source,
        })?;
        let mut config: NodeConfig =
            files::parse(&text).map_err(|message| ConfigError::Syntax {
                path: path.into(),
                message,
            })?;
        config
            .check()
            .map_err(|(field, message)| ConfigError::Field {
                path: path.into(),
                field,
                message,
            })?;
        let base = path.parent().unwrap_or(Path::new("."));
        let mut files = vec![
            &mut config.data,
            &mut config.ca,
            &mut config.certificate,
            &mut config.key,
            &mut config.ticket_key,
        ];
        let mut addresses = Vec::from_iter(&mut config.metrics);
        if let Some(console) = &mut config.console {
            files.extend([&mut console.client_config, &mut console.key]);
            addresses.extend(&mut console.gateways);
        }
        let sockets = addresses.into_iter().filter_map(|address| match address {
            Address::Unix(path) => Some(path),
            Address::Tcp(_) => None,
        });
        for file in files.into_iter().chain(&mut config.crl).chain(sockets) {
            *file = base.join(&*file);
        }
        Ok(config)
    }

    fn check(&self) -> Result<(), (&'static str, String)> {
        self.cell
            .parse::<CellId>()
            .map_err(|error| ("cell", error.to_string()))?;
        let mut ids: Vec<u64> = self.member.iter().map(|member| member.id).collect();
        ids.sort_unstable();
        ids.dedup();
        if ids.len() != self.member.len() {
            return Err((
                "member",
                "two members have the same id: give each its own".to_owned(),
            ));
        }
        if ids.len() > CONFIGURED_MEMBERS_MAX {
            let message = format!(
                "{} members are listed, but at most {CONFIGURED_MEMBERS_MAX} are allowed",
                ids.len()
            );
            return Err(("member", message));
        }
        if self.snapshot.entries == 0 || self.snapshot.bytes == 0 {
            return Err((
                "snapshot",
                "`entries` and `bytes` must be above 0".to_owned(),
            ));
        }
        if self.console.is_some() && self.metrics.is_none() {
            let message = "the console is served at the `metrics` address: write metrics = \
                           \"127.0.0.1:9188\" above the tables";
            return Err(("console", message.to_owned()));
        }
        self.scrub.check().map_err(|message| ("scrub", message))?;
        self.quota.check().map_err(|message| ("quota", message))?;
        if !ids.contains(&self.node) {
            return Err((
                "node",
                format!(
                    "there is no member with id {}: use the `id` of a [[member]] in this file",
                    self.node
                ),
            ));
        }
        Ok(())
    }

    #[must_use]
    pub fn cell(&self) -> CellId {
        // The fallback is never used, because the cell id was validated when the configuration was
        // loaded or created.
        self.cell.parse().unwrap_or(CellId([0; 16]))
    }

    #[must_use]
    pub fn address(&self) -> Option<&HostPort> {
        let mut members = self.member.iter();
        let own = members.find(|member| member.id == self.node);
        own.map(|own| &own.address)
    }

    /// Returns the addresses to try to bind; a second one is the fallback for machines without
    /// IPv6. A node known by a host name listens on all interfaces, because the name's address may
    /// change.
    pub(super) fn listens_at(&self) -> Vec<SocketAddr> {
        let own = self.address();
        if let Some(only) = self.listen.or_else(|| own?.ip()) {
            return vec![only];
        }
        let port = own.map_or(0, HostPort::port);
        match own.is_some_and(HostPort::is_local) {
            true => vec![(Ipv4Addr::LOCALHOST, port).into()],
            false => vec![
                (Ipv6Addr::UNSPECIFIED, port).into(),
                (Ipv4Addr::UNSPECIFIED, port).into(),
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<NodeConfig, ConfigError> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("node.toml");
        std::fs::write(&path, text).expect("written");
        NodeConfig::load(&path)
    }

    fn text(node: u64, members: &[u64]) -> String {
        let members: String = members
            .iter()
            .map(|id| {
                format!(
                    "[[member]]\nid = {id}\naddress = \"127.0.0.1:{}\"\n",
                    7000 + id
                )
            })
            .collect();
        format!(
            "cell = \"{}\"\nnode = {node}\ndata = \"data\"\nca = \"ca.pem\"\n\
             certificate = \"cert.pem\"\nkey = \"key.pem\"\nticket_key = \"ticket.key\"\n{members}",
            "ab".repeat(16)
        )
    }

    #[test]
    fn paths_are_relative_to_the_config_file() {
        let config = load(&text(2, &[1, 2, 3])).expect("good");
        let address = "127.0.0.1:7002".parse().expect("an address");
        assert_eq!(config.address(), Some(&address));
        assert!(config.data.is_absolute());
    }

    #[test]
    fn node_with_a_host_name_listens_on_all_interfaces() {
        let listens_at = |own: &str, more: &str| {
            let text = more.to_owned() + &text(1, &[1]).replace("127.0.0.1:7001", own);
            let listens_at = load(&text).expect("good").listens_at();
            let texts = listens_at.iter().map(ToString::to_string);
            texts.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(listens_at("10.0.0.1:7001", ""), "10.0.0.1:7001");
        assert_eq!(listens_at("node-1:7001", ""), "[::]:7001 0.0.0.0:7001");
        assert_eq!(listens_at("localhost:7001", ""), "127.0.0.1:7001");
        let elsewhere = "listen = \"0.0.0.0:9\"\n";
        assert_eq!(listens_at("10.0.0.1:7001", elsewhere), "0.0.0.0:9");
    }

    #[test]
    fn quotas_of_bytes_are_written_only_if_set() {
        for (line, keys) in [
            ("waiters_per_lock = 5", 0),
            ("bytes_per_cell = 1_000_000", 1),
        ] {
            let config = load(&format!("{}[quota]\n{line}", text(1, &[1]))).expect("good");
            let written = toml::to_string(&config).expect("TOML");
            assert_eq!(written.matches("bytes_per_").count(), keys, "{written}");
        }
    }

    #[test]
    fn errors_name_the_field_and_the_remedy() {
        for (text, wanted) in [
            (text(4, &[1, 2, 3]), "`node`: there is no member with id 4"),
            (
                text(1, &(1..=17).collect::<Vec<_>>()),
                "17 members are listed, but at most 16",
            ),
            (
                text(1, &[1]) + "[snapshot]\nbytes = 0\n",
                "`snapshot`: `entries`",
            ),
            (
                text(1, &[1]) + "[scrub]\nevery = \"soon\"\n",
                "`scrub`: `every`: expected number",
            ),
            (
                text(1, &[1]) + "[scrub]\nevery = \"10ms\"\n",
                "`scrub`: `every` must be from 1s",
            ),
            (
                text(1, &[1]) + "[scrub]\nbytes_per_second = 0\n",
                "`bytes_per_second` must be at least 65536",
            ),
            (
                text(1, &[1]) + "[quota]\nwaiters_per_lock = 0\n",
                "`quota`: `waiters_per_lock` must be from 1 to",
            ),
            (
                text(1, &[1]) + "[quota]\nbytes_per_cell = 512\n",
                "`bytes_per_cell` must be at least 524288",
            ),
            (
                text(1, &[1]) + "[quota]\nbytes_per_identity = 2_000_000_000\n",
                "to `bytes_per_cell`, which is 1073741824",
            ),
            (text(1, &[1, 1, 3]), "two members have the same id"),
            (
                text(1, &[1]).replace("ab", "zz"),
                "`cell`: a cell id is 32 hexadecimal digits",
            ),
            (
                text(1, &[1]).replace("node = 1", "node = 1\nmetrics = \"localhost\""),
                "`metrics`: \"localhost\": write a host and a port",
            ),
            (
                text(1, &[1]).replace("node = 1", "node = 1\nlog_format = \"xml\""),
                "expected `text` or `json`",
            ),
            (text(1, &[1]) + "colour = 3\n", "colour"),
            (
                text(1, &[1]).replace("127.0.0.1:7001", "node-1"),
                "write a host and a port",
            ),
            (
                text(1, &[1]).replace("data = \"data\"\n", ""),
                "missing field `data`",
            ),
        ] {
            let error = load(&text).expect_err("not good").to_string();
            assert!(error.contains(wanted), "{error}");
        }
    }
}
