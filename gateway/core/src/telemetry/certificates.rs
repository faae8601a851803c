//! Reports when the certificates of a configuration expire: in the metrics, in the log, and to
//! `gateway check`. The connections that use a certificate reload it themselves.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lockd_runtime::files;
use lockd_runtime::reload::Reloads;
use lockd_runtime::validity::Validity;
use serde::Deserialize;

use crate::config::{Config, LockService, TlsFiles, ZookeeperConfig};
use crate::limits::EXPIRY_REPORT_PAUSE;
use crate::lock_service::tickets::verifiers;
use crate::telemetry::Telemetry;
use crate::telemetry::findings::Finding;

/// A file of certificates, and its label in the metrics.
struct Certificate {
    label: &'static str,
    file: PathBuf,
}

/// The certificate files that a lockd client configuration names.
#[derive(Default, Deserialize)]
struct ClientFiles {
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    #[serde(default)]
    prefix: Vec<OtherCell>,
}

#[derive(Deserialize)]
struct OtherCell {
    client_config: PathBuf,
}

/// Keeps the metrics current, and logs a warning daily and after each change of the files.
pub(crate) async fn watch(config: Config, telemetry: Arc<Telemetry>) {
    loop {
        let all = certificates(&config);
        let mut paths: Vec<_> = all.iter().map(|it| it.file.clone()).collect();
        if let LockService::Lockd(client_config) = &config.locks {
            paths.push(client_config.clone());
        }
        let mut reloads = Reloads::of_files(paths);
        let mut earliest = BTreeMap::new();
        for certificate in &all {
            if let Some(validity) = certificate.validity() {
                validity.log(&certificate.name());
                let until = earliest.entry(certificate.label).or_insert(i64::MAX);
                *until = validity.timestamp().min(*until);
            }
        }
        telemetry.metrics.set_expiries(&earliest);
        // Report the certificates' expiry again when a file changes, or after the pause at the
        // latest.
        drop(tokio::time::timeout(EXPIRY_REPORT_PAUSE, reloads.next()).await);
    }
}

/// Returns a problem for each expired certificate, and a note for each that expires soon. An
/// unusable client configuration is only a note, because an administrator's machine may lack it.
pub fn findings(config: &Config) -> Vec<Finding> {
    let finding = |certificate: &Certificate| {
        let validity = certificate.validity()?;
        let warning = validity.warning(&certificate.name())?;
        let remedy = "replace the file with a renewed certificate; a running gateway reloads it";
        Some(match validity.is_over() {
            true => Finding::problem(warning, remedy).harmless(),
            false => Finding::note(warning, Some(remedy.to_owned())),
        })
    };
    let mut findings: Vec<_> = certificates(config).iter().filter_map(finding).collect();
    if let LockService::Lockd(client_config) = &config.locks
        && let Err(error) = verifiers(client_config)
    {
        let remedy = "correct `client_config` in [cell], or the file that it names";
        let note = format!("`gateway serve` would not start on this machine: {error}");
        findings.push(Finding::note(note, Some(remedy.to_owned())));
    }
    findings
}

impl Certificate {
    /// Returns the certificate's validity period, or `None` if its file is unreadable. The code
    /// that uses the file reports that error.
    fn validity(&self) -> Option<Validity> {
        Validity::of_pem(&files::read_bytes(&self.file).ok()?)
    }

    fn name(&self) -> String {
        format!("the certificate {}", self.file.display())
    }
}

fn certificates(config: &Config) -> Vec<Certificate> {
    let chain = |files: &Option<TlsFiles>| files.as_ref().map(|it| it.certificate.clone());
    let mut all = vec![("listener", chain(&config.tls))];
    let identity = config.upstream.remote().and_then(|it| it.identity);
    all.push(("server", identity.map(|it| it.certificate.clone())));
    match &config.locks {
        LockService::Lockd(client_config) => {
            let own = ClientFiles::read(client_config);
            let others = own
                .prefix
                .iter()
                .map(|it| ClientFiles::read(&it.client_config));
            let others: Vec<_> = others.collect();
            for cell in others.into_iter().chain([own]) {
                all.extend([("cell", cell.certificate), ("authority", cell.ca)]);
            }
        }
        LockService::Etcd(servers) | LockService::Zookeeper(ZookeeperConfig { servers, .. }) => {
            all.push(("cell", chain(&servers.certificate)));
        }
    }
    let present = |(label, file): (_, Option<PathBuf>)| Some(Certificate { label, file: file? });
    all.into_iter().filter_map(present).collect()
}

impl ClientFiles {
    /// Reads the certificate paths from a client configuration, and resolves them against that
    /// file's directory.
    fn read(file: &Path) -> ClientFiles {
        let text = files::read(file).unwrap_or_default();
        let mut read: ClientFiles = files::parse(&text).unwrap_or_default();
        let directory = file.parent().unwrap_or(Path::new("."));
        let others = read.prefix.iter_mut().map(|it| &mut it.client_config);
        for path in read
            .ca
            .iter_mut()
            .chain(&mut read.certificate)
            .chain(others)
        {
            *path = directory.join(&*path);
        }
        read
    }
}
