//! Turns the text of tickets into a verified set. Verification happens here and nowhere else; the
//! fence decides whether a genuine ticket is still current.
//!
//! lockd signs its tickets. etcd and ZooKeeper sign nothing, so the gateway queries them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dashmap::DashMap;
use lockd_fence::limits::TICKETS_PER_SESSION_MAX;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_fence::tickets;
use lockd_fence::verifiers::Verifiers;
use lockd_protocol::cell_map::InvalidPrefix;
use lockd_protocol::ticket::Verifier;
use lockd_protocol::types::CellId;
use lockd_runtime::files;
use lockd_runtime::reload::Reloads;
use serde::Deserialize;
use tokio::sync::watch;

use crate::config::ConfigError;
use crate::limits::{TICKETS_CONFIRMED_TIMEOUT, VERIFIED_SETS_MAX, VERIFIED_TEXT_BYTES_MAX};
use crate::lock_service::Witness;
use crate::net::tasks;

/// How a gateway knows that a ticket is genuine.
#[derive(Clone)]
pub enum Tickets {
    /// The gateway verifies a ticket's signature against the current keys.
    Signed(watch::Receiver<Keys>),
    /// The gateway verifies a ticket by querying the lock service.
    Confirmed(Arc<dyn Witness>),
}

impl From<Verifier> for Tickets {
    fn from(verifier: Verifier) -> Tickets {
        Tickets::Signed(watch::channel(Keys::new(verifier.into())).1)
    }
}

impl Tickets {
    /// Builds a verifier for the ticket keys in a client configuration, which is reloaded when it
    /// changes and at each SIGHUP. Needs a runtime.
    ///
    /// # Errors
    /// The errors of [`verifiers`].
    pub(crate) fn signed(client_config: &Path) -> Result<Tickets, ConfigError> {
        let reloads = Reloads::of_client(client_config.to_owned());
        let (keys, known) = watch::channel(Keys::new(verifiers(client_config)?));
        tasks::spawn(reload(client_config.to_owned(), reloads, keys));
        Ok(Tickets::Signed(known))
    }

    /// Verifies tickets separated by spaces. No ticket at all is the empty set.
    ///
    /// # Errors
    /// The errors of [`tickets::read`]. With etcd or ZooKeeper, also [`Refusal::Stale`] for a lock
    /// that is no longer held, and [`Refusal::Unavailable`] if the service does not respond.
    pub async fn read(&self, text: &str) -> Result<TicketSet, Refusal> {
        match self {
            Tickets::Signed(keys) => keys.borrow().read(text),
            Tickets::Confirmed(witness) => {
                let words = tickets::words(text, TICKETS_PER_SESSION_MAX)?;
                TicketSet::new(confirm(witness.as_ref(), &words).await?)
            }
        }
    }

    /// Whether the current keys have verified this text before. Tickets of etcd and ZooKeeper are
    /// confirmed each time.
    pub fn is_verified(&self, text: &str) -> bool {
        matches!(self, Tickets::Signed(keys) if keys.borrow().verified.contains_key(text))
    }

    /// Returns whether this file names other cells than the keys in use, which no reload changes.
    pub(crate) fn has_other_cells(&self, client_config: &Path) -> bool {
        match (self, verifiers(client_config)) {
            (Tickets::Signed(keys), Ok(read)) => read.map() != keys.borrow().verifiers.map(),
            _ => false,
        }
    }

    /// Like [`Tickets::read`], but refuses more than `most` tickets.
    pub async fn read_at_most(&self, text: &str, most: usize) -> Result<TicketSet, Refusal> {
        tickets::words(text, most)?;
        self.read(text).await
    }
}

/// Ticket keys, and a cache of the sets verified with them. An HTTP client presents its ticket with
/// each request, and a pool on each connection.
pub struct Keys {
    verifiers: Verifiers,
    verified: DashMap<Box<str>, TicketSet>,
}

impl Keys {
    fn new(verifiers: Verifiers) -> Keys {
        let verified = DashMap::new();
        Keys {
            verifiers,
            verified,
        }
    }

    fn read(&self, text: &str) -> Result<TicketSet, Refusal> {
        if let Some(set) = self.verified.get(text) {
            return Ok(set.clone());
        }
        let set = tickets::read(&self.verifiers, text)?;
        if self.verified.len() >= VERIFIED_SETS_MAX {
            // Empty the full cache. Each ticket that is still in use costs only one more
            // verification.
            self.verified.clear();
        }
        if text.len() <= VERIFIED_TEXT_BYTES_MAX {
            self.verified.insert(text.into(), set.clone());
        }
        Ok(set)
    }
}

async fn confirm(witness: &dyn Witness, tickets: &[&str]) -> Result<Vec<VerifiedTicket>, Refusal> {
    let confirmed = async {
        let mut all = Vec::new();
        for ticket in tickets {
            all.push(witness.confirm(ticket).await?);
        }
        Ok(all)
    };
    let confirmed = tokio::time::timeout(TICKETS_CONFIRMED_TIMEOUT, confirmed).await;
    confirmed.unwrap_or_else(|_| {
        let (name, seconds) = (witness.name(), TICKETS_CONFIRMED_TIMEOUT.as_secs());
        let reason = format!("{name} did not confirm all tickets within {seconds} s");
        Err(Refusal::Unavailable(reason))
    })
}

async fn reload(client_config: PathBuf, mut reloads: Reloads, keys: watch::Sender<Keys>) {
    loop {
        tokio::select! {
            () = reloads.next() => {}
            () = keys.closed() => return,
        }
        match verifiers(&client_config) {
            // Refuse a reload that assigns locks to other cells, because this process's lock
            // clients would keep querying the old ones.
            Ok(read) if read.map() != keys.borrow().verifiers.map() => tracing::error!(
                "the `[[prefix]]` tables now assign locks to other cells, which takes effect only \
                 when the gateway is started again; the previous ticket keys stay in use"
            ),
            Ok(read) => {
                keys.send_replace(Keys::new(read));
                tracing::info!("reloaded the ticket keys");
            }
            Err(error) => tracing::error!(
                %error,
                "cannot reload the ticket keys; the previous ones stay in use until you correct \
                 the file and reload"
            ),
        }
    }
}

/// The fields of a client configuration that verifying tickets needs; the rest of the file belongs
/// to the client library.
#[derive(Deserialize)]
struct TicketKeys {
    cell: String,
    ticket_keys: Vec<String>,
    #[serde(default)]
    prefix: Vec<PrefixTable>,
}

/// An additional cell in a client configuration, and the name prefix of the locks that belong to
/// it.
#[derive(Deserialize)]
struct PrefixTable {
    names: String,
    client_config: PathBuf,
}

/// Builds the ticket verifiers for the cells that a client configuration (`client.toml`) names.
///
/// # Errors
/// [`ConfigError`] if a file cannot be read, or if its `cell`, `ticket_keys` or `prefix` are not
/// usable.
pub fn verifiers(client_config: &Path) -> Result<Verifiers, ConfigError> {
    let (own, prefixes) = verifier(client_config)?;
    let mut verifiers = Verifiers::from(own);
    let invalid = |file: &Path, reason: String| ConfigError::Field {
        file: file.to_path_buf(),
        field: "prefix".to_owned(),
        reason,
    };
    let directory = client_config.parent().unwrap_or(Path::new("."));
    for table in prefixes {
        let file = directory.join(table.client_config);
        let (other, further) = verifier(&file)?;
        if !further.is_empty() {
            let reason = "a file that a `[[prefix]]` table names must not have such tables itself: \
                          move them to the main client.toml";
            return Err(invalid(&file, reason.to_owned()));
        }
        let inserted = verifiers.insert(&table.names, other);
        inserted
            .map_err(|error: InvalidPrefix| invalid(client_config, format!("`names` {error}")))?;
    }
    Ok(verifiers)
}

/// Reads a client configuration, and returns the ticket verifier for its own cell and its
/// references to other cells.
fn verifier(client_config: &Path) -> Result<(Verifier, Vec<PrefixTable>), ConfigError> {
    let invalid = |field: &'static str, reason: String| ConfigError::Field {
        file: client_config.to_path_buf(),
        field: field.to_owned(),
        reason,
    };
    let text = files::read(client_config).map_err(|source| ConfigError::Read {
        file: client_config.to_path_buf(),
        source,
    })?;
    let keys: TicketKeys = files::parse(&text).map_err(|problem| ConfigError::Syntax {
        file: client_config.to_path_buf(),
        problem,
    })?;
    let cell: CellId = keys
        .cell
        .parse()
        .map_err(|e| invalid("cell", format!("{e}")))?;
    let public_keys = keys
        .ticket_keys
        .iter()
        .map(|key| from_hex(key).ok_or(()))
        .collect::<Result<Vec<_>, ()>>()
        .map_err(|()| {
            invalid(
                "ticket_keys",
                "each key must be 64 hexadecimal digits, as `lockd init` wrote it".into(),
            )
        })?;
    if public_keys.is_empty() {
        return Err(invalid(
            "ticket_keys",
            "at least one key is needed to verify tickets".into(),
        ));
    }
    let verifier = Verifier::new(cell, public_keys);
    let verifier = verifier.map_err(|error| invalid("ticket_keys", error.to_string()))?;
    Ok((verifier, keys.prefix))
}

fn from_hex(text: &str) -> Option<[u8; 32]> {
    let key = data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes());
    key.ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use lockd_protocol::ticket::Signer;
    use lockd_protocol::types::{LockName, Mode, SessionId, Token};

    use super::*;

    const CELL: CellId = CellId([3; 16]);

    fn signer() -> Signer {
        Signer::from_seed(CELL, &[1; 32]).unwrap()
    }

    fn ticket(lock: &str, token: u64) -> String {
        let lock = LockName::new(lock).unwrap();
        signer()
            .sign(&lock, Token(token), Mode::Exclusive, SessionId(1))
            .to_string()
    }

    #[test]
    fn the_cache_keeps_a_bounded_number_of_valid_sets() {
        let keys = Keys::new(
            Verifier::new(CELL, vec![signer().public_key()])
                .unwrap()
                .into(),
        );
        let text = ticket("a", 1);
        let set = keys.read(&text).unwrap();
        assert_eq!(keys.read(&text).unwrap(), set);
        assert!(keys.read(&text[..text.len() - 4]).is_err());
        assert_eq!(
            keys.read(&(text + &" ".repeat(VERIFIED_TEXT_BYTES_MAX)))
                .unwrap(),
            set
        );
        assert_eq!(keys.verified.len(), 1);
        for other in 1..VERIFIED_SETS_MAX {
            keys.verified.insert(other.to_string().into(), set.clone());
        }
        assert_ne!(keys.read(&ticket("a", 2)).unwrap(), set);
        assert_eq!(keys.verified.len(), 1);
    }

    #[test]
    fn verifier_errors_name_the_invalid_field() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("client.toml");
        let key: String = signer()
            .public_key()
            .iter()
            .map(|b| format!("{b:02x}"))
            .collect();
        std::fs::write(
            &file,
            format!("cell = \"{CELL}\"\nnodes = []\nticket_keys = [\"{key}\"]"),
        )
        .unwrap();
        assert!(tickets::read(&verifiers(&file).unwrap(), &ticket("a", 1)).is_ok());
        for (text, field) in [
            (format!("cell = \"x\"\nticket_keys = [\"{key}\"]"), "cell"),
            (
                format!("cell = \"{CELL}\"\nticket_keys = [\"zz\"]"),
                "ticket_keys",
            ),
            (
                format!("cell = \"{CELL}\"\nticket_keys = []"),
                "ticket_keys",
            ),
        ] {
            std::fs::write(&file, text).unwrap();
            let error = verifiers(&file).unwrap_err().to_string();
            assert!(error.contains(field), "{error}");
        }
    }

    #[test]
    fn each_lock_needs_a_ticket_of_its_own_cell() {
        let dir = tempfile::tempdir().unwrap();
        let billing = Signer::from_seed(CellId([4; 16]), &[2; 32]).unwrap();
        let write = |name: &str, cell: CellId, signer: &Signer, tables: &str| {
            let key = signer.public_key();
            let key: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
            let text = format!("cell = \"{cell}\"\nticket_keys = [\"{key}\"]\n{tables}");
            let file = dir.path().join(name);
            std::fs::write(&file, text).unwrap();
            file
        };
        let table = "[[prefix]]\nnames = \"billing/\"\nclient_config = \"billing.toml\"\n";
        let file = write("client.toml", CELL, &signer(), table);
        write("billing.toml", CellId([4; 16]), &billing, "");
        let both = verifiers(&file).unwrap();
        assert!(tickets::read(&both, &ticket("orders/1", 1)).is_ok());
        let refused = tickets::read(&both, &ticket("billing/1", 1)).unwrap_err();
        assert_eq!(refused.code(), "FN003");
        let lock = LockName::new("billing/1").unwrap();
        let own = billing.sign(&lock, Token(1), Mode::Exclusive, SessionId(1));
        assert!(tickets::read(&both, own.as_str()).is_ok());

        for (name, tables) in [
            ("client.toml", table.replace("billing/", "")),
            ("client.toml", table.repeat(2)),
            ("billing.toml", table.to_owned()),
        ] {
            write("client.toml", CELL, &signer(), table);
            write(name, CELL, &signer(), &tables);
            let error = verifiers(&file).unwrap_err().to_string();
            assert!(error.contains(name) && error.contains("prefix"), "{error}");
        }
    }
}
