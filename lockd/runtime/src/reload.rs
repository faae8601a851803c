//! Tells a server when to read its certificates, keys and revocation lists again: on SIGHUP, and
//! when the contents of the files change.
//!
//! Contents are polled by path. This finds every kind of replacement, including the symlink swap
//! with which Kubernetes updates a mounted secret, and works on every file system.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use crate::files;

/// The interval at which watched files are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The digest of each watched file's contents; `None` for a file that cannot be read.
type Digests = Vec<Option<Vec<u8>>>;

/// A function that lists the files to watch. It is called for each poll, because one file may name
/// others.
type Paths = dyn Fn() -> Vec<PathBuf> + Send + Sync;

/// Signals when a program should reload its files: on SIGHUP, or when they change. Create it before
/// the files are first read, so that no change is missed.
///
/// From its creation on, SIGHUP no longer ends the process. Both constructors need a runtime.
pub struct Reloads {
    paths: Arc<Paths>,
    hangups: Option<Signal>,
    changes: Changes,
    next_poll: Instant,
}

impl Reloads {
    /// Starts watching these files for changes, and listening for SIGHUP.
    #[must_use]
    pub fn of_files(paths: Vec<PathBuf>) -> Reloads {
        Reloads::without_hangups(paths).with_hangups()
    }

    /// Watches a `client.toml` and the files that it names for changes, including the files of the
    /// other cells in its `[[prefix]]` tables.
    #[must_use]
    pub fn of_client(config: PathBuf) -> Reloads {
        Reloads::new(Arc::new(move || client_files(&config, true))).with_hangups()
    }

    /// Watches these files for changes, without installing a handler for SIGHUP.
    pub fn without_hangups(paths: Vec<PathBuf>) -> Reloads {
        Reloads::new(Arc::new(move || paths.clone()))
    }

    fn with_hangups(self) -> Reloads {
        let hangups = signal(SignalKind::hangup());
        let hangups = hangups.inspect_err(|error| {
            tracing::error!(
                %error,
                "cannot handle SIGHUP, so that signal will reload nothing; changed files are still \
                 noticed"
            );
        });
        Reloads {
            hangups: hangups.ok(),
            ..self
        }
    }

    fn new(paths: Arc<Paths>) -> Reloads {
        Reloads {
            hangups: None,
            changes: Changes::new(digests(paths.as_ref())),
            paths,
            next_poll: Instant::now() + POLL_INTERVAL,
        }
    }

    /// Waits for a SIGHUP, or until the files have changed. Cancel safe.
    pub async fn next(&mut self) {
        loop {
            let hangup = async {
                match &mut self.hangups {
                    Some(hangups) => hangups.recv().await,
                    None => None,
                }
            };
            tokio::select! {
                Some(()) = hangup => return,
                () = sleep_until(self.next_poll) => {}
            }
            let paths = Arc::clone(&self.paths);
            // A slow file system must not stall the caller's thread.
            let polled = spawn_blocking(move || digests(paths.as_ref())).await;
            self.next_poll = Instant::now() + POLL_INTERVAL;
            if polled.is_ok_and(|polled| self.changes.has_settled(polled)) {
                return;
            }
        }
    }
}

/// Reports a change of the watched files once two polls in a row agree, so that a certificate and
/// its key that are copied one after the other are read together.
struct Changes {
    reported: Digests,
    previous: Digests,
}

impl Changes {
    fn new(first: Digests) -> Changes {
        Changes {
            reported: first.clone(),
            previous: first,
        }
    }

    fn has_settled(&mut self, polled: Digests) -> bool {
        let has_settled = polled == self.previous && polled != self.reported;
        if has_settled {
            self.reported.clone_from(&polled);
        }
        self.previous = polled;
        has_settled
    }
}

fn digests(paths: &Paths) -> Digests {
    let contents = paths()
        .into_iter()
        .map(|path| files::read_bytes(&path).ok());
    let hash = |bytes: Vec<u8>| digest(&SHA256, &bytes).as_ref().to_vec();
    contents.map(|bytes| bytes.map(hash)).collect()
}

/// Lists a client configuration and the files that it names.
#[must_use]
pub fn client_files(config: &Path, with_prefixes: bool) -> Vec<PathBuf> {
    let text = files::read(config).unwrap_or_default();
    let fields: toml::Table = files::parse(&text).unwrap_or_default();
    let directory = config.parent().unwrap_or(Path::new("."));
    let path = |value: Option<&toml::Value>| Some(directory.join(value?.as_str()?));
    let mut paths = vec![config.to_owned()];
    let named = ["ca", "certificate", "key"].map(|field| path(fields.get(field)));
    paths.extend(named.into_iter().flatten());
    let prefixes = fields.get("prefix").and_then(toml::Value::as_array);
    for prefix in prefixes.filter(|_| with_prefixes).into_iter().flatten() {
        if let Some(other) = path(prefix.get("client_config")) {
            paths.extend(client_files(&other, false));
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_change_is_reported_once_after_it_has_settled() {
        let version = |number: u8| vec![Some(vec![number])];
        let mut changes = Changes::new(version(1));
        let reported = [1, 2, 3, 3, 3, 1, 1].map(|number| changes.has_settled(version(number)));
        assert_eq!(reported, [false, false, false, true, false, false, true]);
    }

    #[tokio::test]
    async fn a_symlink_swap_behind_a_client_config_is_seen() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for version in ["old", "new"] {
            fs::create_dir(at(version)).unwrap();
            fs::write(at(version).join("cert.pem"), version).unwrap();
        }
        symlink("old", at("..data")).unwrap();
        symlink("..data/cert.pem", at("cert.pem")).unwrap();
        fs::write(at("other.toml"), "certificate = 'cert.pem'").unwrap();
        fs::write(
            at("client.toml"),
            "[[prefix]]\nclient_config = 'other.toml'",
        )
        .unwrap();
        let mut reloads = Reloads::of_client(at("client.toml"));
        symlink("new", at("..data_tmp")).unwrap();
        fs::rename(at("..data_tmp"), at("..data")).unwrap();
        let seen = tokio::time::timeout(Duration::from_secs(60), reloads.next());
        seen.await.expect("the change is seen");
    }
}
