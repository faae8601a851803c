//! The two rules that keep a gateway from weakening encryption silently, and the section `[tls]`.
//!
//! A server on another machine is verified, unless the file names another mode. And a gateway that
//! other machines can reach must state whether their connections need TLS, if it uses TLS at all:
//! the server sees only the gateway's encryption, and so cannot enforce its own demand.

use std::path::{Path, PathBuf};

use lockd_runtime::listen::Address;
use serde::Deserialize;

use super::server::{SYSTEM_AUTHORITIES, SectionName, system_authorities};
use super::{Config, ConfigError, Endpoint, TlsFiles, UpstreamTls, Wrong, kind, wrong};

/// `[tls]` as deserialized.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawTls {
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    pub(super) required: Option<bool>,
}

impl RawTls {
    /// Returns the certificate for clients, if there is one.
    pub(super) fn files(self, dir: &Path) -> Result<Option<TlsFiles>, Wrong> {
        match (self.certificate, self.key) {
            (Some(certificate), Some(key)) => Ok(Some(TlsFiles {
                certificate: dir.join(certificate),
                key: dir.join(key),
            })),
            (None, None) if self.required == Some(false) => Ok(None),
            _ => wrong(
                "tls.certificate",
                "give both `certificate` and `key`; without them, [tls] can have only \
                 `required = false`",
            ),
        }
    }
}

impl SectionName {
    /// Returns the TLS mode and the authorities for these servers. `stated` is the file's mode.
    pub fn encryption(
        self,
        dir: &Path,
        servers: &[Endpoint],
        stated: Option<UpstreamTls>,
        ca: Option<PathBuf>,
    ) -> Result<(UpstreamTls, Option<PathBuf>), Wrong> {
        let ca = ca.map(|ca| dir.join(ca));
        match stated {
            Some(tls) if tls >= UpstreamTls::VerifyCa && ca.is_none() => self.wrong(
                "ca",
                "verify-ca and verify-full need the server's authorities (a PEM file)",
            ),
            Some(tls) => Ok((tls, ca)),
            None => Ok(by_default(servers, ca)),
        }
    }
}

/// Returns the TLS mode and the authorities for servers whose file names no mode.
pub fn by_default(servers: &[Endpoint], ca: Option<PathBuf>) -> (UpstreamTls, Option<PathBuf>) {
    if servers.iter().all(Endpoint::is_local) {
        return (UpstreamTls::Disable, ca);
    }
    // On a system without authorities, the first connection fails to read this file. Without any
    // file, it would accept every certificate.
    let [usual, ..] = SYSTEM_AUTHORITIES;
    let ca = ca.or_else(|| system_authorities().ok());
    (UpstreamTls::VerifyFull, ca.or(Some(usual.into())))
}

impl Config {
    /// Fails if a gateway at `listen`, with this mode towards its server, must state `required`
    /// and does not. The file shows neither the address of an inherited socket, nor the mode of the
    /// nodes that a Sentinel names.
    pub fn require_stated_tls(
        &self,
        listen: &Address,
        mode: UpstreamTls,
    ) -> Result<(), ConfigError> {
        let file = self.file.as_deref().unwrap_or(Path::new("gateway.toml"));
        let checked = self.check_requirement(listen, mode);
        checked.map_err(|wrong| wrong.in_file(file))
    }

    pub(super) fn check_requirement(
        &self,
        listen: &Address,
        mode: UpstreamTls,
    ) -> Result<(), Wrong> {
        let is_exposed = matches!(listen, Address::Tcp(address) if !address.is_local());
        if self.states_tls_requirement || !is_exposed {
            return Ok(());
        }
        let missing = format!("is missing: other machines can reach {listen}");
        let reason = match &self.tls {
            Some(_) if self.upstream.kind().is_sql => format!(
                "{missing}, and could connect without TLS. Add `required = true` to [tls], or \
                 `required = false` to serve such clients"
            ),
            Some(_) => format!("{missing}. Add `required = true` to [tls]"),
            None if mode == UpstreamTls::Disable => return Ok(()),
            None => format!(
                "{missing} without TLS, while the server sees an encrypted connection. To encrypt \
                 both sides, add:\n\
                 [tls]\ncertificate = \"gateway.pem\"\nkey = \"gateway.key\"\nrequired = true\n\
                 To serve clients without TLS, add:\n[tls]\nrequired = false{}",
                self.plain_server_advice()
            ),
        };
        wrong("tls.required", reason)
    }

    /// Names the line that a gateway without any TLS lacks, so that one edit mends its file.
    fn plain_server_advice(&self) -> String {
        let sections = self.upstream.default_tls();
        if sections.is_empty() {
            return String::new();
        }
        let section = kind::in_words(sections.into_iter());
        format!("\nIf the server has no TLS, add this to {section} instead:\ntls = \"disable\"")
    }
}
