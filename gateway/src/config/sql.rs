//! The keys of `[postgres]` and `[mysql]` as deserialized. Each server's file validates them.

use std::path::PathBuf;

use serde::Deserialize;

use super::postgres::{FenceMode, RawPooler, Unguarded};
use super::server::UpstreamTls;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Raw {
    pub(super) url: Option<String>,
    pub(super) host: Option<String>,
    pub(super) port: Option<u16>,
    pub(super) database: Option<String>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    pub(super) password_file: Option<PathBuf>,
    pub(super) tls: Option<UpstreamTls>,
    pub(super) ca: Option<PathBuf>,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
    #[serde(default)]
    pub(super) allow_superusers: bool,
    pub(super) admin_connections: Option<usize>,
    #[serde(default)]
    pub(super) eager: bool,
    /// Has no effect. Files may still have this key, and an unknown one stops the gateway.
    #[serde(default, rename = "fence_connections")]
    _fence_connections: bool,
    #[serde(default)]
    pub(super) fenced_users: Vec<String>,
    // Only `[postgres]` takes the remaining keys.
    pub(super) mode: Option<FenceMode>,
    pub(super) unguarded: Option<Unguarded>,
    pub(super) pooler: Option<RawPooler>,
}
