//! Reads certificates, keys and authorities from their files, and again when they change.
//!
//! The process remembers the last usable contents of these files. So a file that is broken while
//! the gateway runs fails no connection: not a client's, a probe's, or one to a new primary.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use lockd_runtime::files;
use lockd_runtime::reload::Reloads;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::{TlsError, provider, unusable};
use crate::config::TlsFiles;
use crate::net::tasks::SpawnBoxed as _;

/// The files that were usable at some time. The configuration names all of them.
static KEPT: Mutex<BTreeMap<Vec<PathBuf>, Kept>> = Mutex::new(BTreeMap::new());

struct Kept {
    contents: Vec<Vec<u8>>,
    /// Whether the files are unusable now, which has been logged.
    is_broken: bool,
}

/// A value that is built from files. Within an async runtime it is built again when they change,
/// and at SIGHUP, because certificates are renewed more often than a gateway is restarted.
#[derive(Debug)]
pub(super) struct Reloaded<T> {
    value: Arc<RwLock<Arc<T>>>,
    /// The task that watches the files. It is aborted when this value is dropped.
    _reloading: JoinSet<()>,
}

impl<T: Send + Sync + 'static> Reloaded<T> {
    pub(super) fn new(
        paths: Vec<PathBuf>,
        build: impl Fn() -> Result<T, TlsError> + Send + 'static,
    ) -> Result<Reloaded<T>, TlsError> {
        let is_watched = !paths.is_empty() && Handle::try_current().is_ok();
        let reloads = is_watched.then(|| Reloads::of_files(paths));
        let value = Arc::new(RwLock::new(Arc::new(build()?)));
        let mut reloading = JoinSet::new();
        if let Some(mut reloads) = reloads {
            let value = Arc::clone(&value);
            reloading.spawn_boxed(async move {
                loop {
                    reloads.next().await;
                    // `last_usable` logs a broken file.
                    if let Ok(built) = build() {
                        *value.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(built);
                    }
                }
            });
        }
        Ok(Reloaded {
            value,
            _reloading: reloading,
        })
    }

    pub(super) fn current(&self) -> Arc<T> {
        // Ignore lock poisoning: nothing can panic while the value is being replaced.
        Arc::clone(&self.value.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Returns the authorities of a file, and their PEM text.
pub fn authorities(file: &Path) -> Result<(RootCertStore, [Vec<u8>; 1]), TlsError> {
    last_usable([file], |[pem]| {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(file, pem)? {
            roots.add(certificate).map_err(|e| unusable(file, e))?;
        }
        Ok(roots)
    })
}

/// Returns a certificate chain with its key, and the PEM texts of both.
pub fn identity(own: &TlsFiles) -> Result<(CertifiedKey, [Vec<u8>; 2]), TlsError> {
    last_usable([&own.certificate, &own.key], |[chain, key]| {
        let chain = certificates(&own.certificate, chain)?;
        let key = files::private_key(key);
        let key = key.map_err(|problem| unusable(&own.key, format!("it {problem}")))?;
        CertifiedKey::from_der(chain, key, &provider()).map_err(|e| unusable(&own.certificate, e))
    })
}

fn certificates(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    files::certificates(pem).map_err(|problem| unusable(file, format!("it {problem}")))
}

/// Reads and parses files that belong together. Uses their last usable contents if that fails.
fn last_usable<T, const N: usize>(
    paths: [&Path; N],
    parse: impl Fn(&[Vec<u8>; N]) -> Result<T, TlsError>,
) -> Result<(T, [Vec<u8>; N]), TlsError> {
    let read = read_all(paths).and_then(|contents| Ok((parse(&contents)?, contents)));
    let names = paths.map(Path::to_path_buf).to_vec();
    let mut all = KEPT.lock().unwrap_or_else(PoisonError::into_inner);
    match (read, all.get_mut(&names)) {
        (Ok((parsed, contents)), kept) => {
            if kept.is_some_and(|it| it.is_broken || it.contents != contents) {
                tracing::info!(files = ?names, "reloaded the certificates");
            }
            let kept = Kept {
                contents: contents.to_vec(),
                is_broken: false,
            };
            all.insert(names, kept);
            Ok((parsed, contents))
        }
        (Err(error), Some(kept)) => {
            if !std::mem::replace(&mut kept.is_broken, true) {
                tracing::error!(
                    %error,
                    "cannot reload the certificates; the previous ones stay in use"
                );
            }
            let contents = kept.contents.clone().try_into().or(Err(error))?;
            Ok((parse(&contents)?, contents))
        }
        (Err(error), None) => Err(error),
    }
}

fn read_all<const N: usize>(paths: [&Path; N]) -> Result<[Vec<u8>; N], TlsError> {
    let mut contents = [const { Vec::new() }; N];
    for (bytes, path) in contents.iter_mut().zip(paths) {
        *bytes = files::read_bytes(path).map_err(|e| unusable(path, e))?;
    }
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_broken_file_counts_as_its_last_usable_contents() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        fs::write(&file, "").unwrap();
        assert!(authorities(&file).is_err());
        for _ in 0..2 {
            let made = rcgen::generate_simple_self_signed(["db".to_owned()]).unwrap();
            let pem = [made.cert.pem().into_bytes()];
            fs::write(&file, &pem[0]).unwrap();
            assert_eq!(authorities(&file).unwrap().1, pem);
            fs::write(&file, &pem[0][..100]).unwrap();
            assert_eq!(authorities(&file).unwrap().1, pem);
            fs::remove_file(&file).unwrap();
            assert_eq!(authorities(&file).unwrap().1, pem);
        }
    }
}
