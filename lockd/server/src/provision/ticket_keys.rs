//! Rotates the key that signs the cell's tickets, while the cell serves. Gateways get the new key,
//! then the nodes sign with it, then gateways drop the old one. So every ticket can be verified at
//! every moment.

use std::fs;
use std::path::{Path, PathBuf};

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use lockd_protocol::CellId;
use lockd_protocol::ticket::Signer;
use lockd_runtime::files;
use ring::rand::SystemRandom;

use crate::provision::cell_directory::{self, TEMPLATE_FILE};
use crate::provision::error::InitError;
use crate::provision::init::{TICKET_KEY_FILE, draw};
use crate::provision::storage::{
    CLIENT_FILE, RETIRED_KEYS_FILE, in_directories, read, replace, replace_secret, unusable,
};
use crate::provision::succession::begin_change;

/// The file with the new ticket key that the nodes will sign with after the rotation.
pub(crate) const NEXT_KEY_FILE: &str = "ticket-next.key";

/// The field of `client.toml` that lists the public keys which verify tickets.
const FIELD: &str = "ticket_keys";

/// One of the three steps that rotate the ticket-signing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The first step of a key rotation: creates a ticket key, and adds its public key to the
    /// configurations of gateways.
    Announce,
    /// The second step of a key rotation: gives the new ticket key to the nodes, which then sign
    /// with it.
    Sign,
    /// The last step of a key rotation: removes the old public key from the configurations of
    /// gateways.
    Finish,
}

/// Performs one step of the ticket key's rotation in `dir`, where `lockd init` made the cell.
/// Returns the files that have changed, for nodes or for gateways.
///
/// # Errors
/// See [`InitError`] for the possible causes.
pub fn rotate(dir: &Path, cell: CellId, step: Step) -> Result<Vec<PathBuf>, InitError> {
    let _turn = begin_change(dir, cell)?;
    let next = dir.join(NEXT_KEY_FILE);
    match step {
        Step::Announce => {
            // Generate the new ticket key again if its file is unusable, because an interrupted
            // rotation step may have written only part of it.
            let is_broken = || matches!(public_half(&next, cell), Err(InitError::Unusable { .. }));
            if !next.exists() || is_broken() {
                let seed: [u8; 32] = draw(&SystemRandom::new())?;
                replace_secret(&next, &format!("{}\n", HEXLOWER.encode(&seed)))?;
            }
            let new = public_half(&next, cell)?;
            in_each_client(dir, |known| {
                known.retain(|key| *key != new);
                known.push(new.clone());
            })
        }
        Step::Sign => {
            let key = read(&next).map_err(|_| {
                let reason =
                    "no new ticket key exists yet: first run `lockd key rotate` without --sign";
                unusable(&next, reason)
            })?;
            public_half(&next, cell).map_err(|_| {
                let reason = "it is not a ticket key: make another one, without --sign";
                unusable(&next, reason)
            })?;
            retire(dir, cell)?;
            let mut places = in_directories(dir, TICKET_KEY_FILE)?;
            // Replace the copy of the ticket key in the cell's directory last, so that an
            // interrupted step can be repeated.
            places.push(dir.join(TICKET_KEY_FILE));
            for path in &places {
                replace_secret(path, &key)?;
            }
            fs::remove_file(&next).map_err(|source| InitError::Write { path: next, source })?;
            Ok(places)
        }
        Step::Finish if next.exists() => Err(unusable(
            &next,
            "the nodes do not sign with this key yet: continue with --sign",
        )),
        Step::Finish => {
            let current = public_half(&dir.join(TICKET_KEY_FILE), cell)?;
            in_each_client(dir, |known| *known = vec![current.clone()])
        }
    }
}

/// Returns the public key that all nodes must sign with before [`Step::Finish`]; `None` before
/// [`Step::Sign`].
pub fn signing_key(dir: &Path, cell: CellId) -> Result<Option<String>, InitError> {
    match dir.join(NEXT_KEY_FILE).exists() {
        true => Ok(None),
        false => public_half(&dir.join(TICKET_KEY_FILE), cell).map(Some),
    }
}

/// Returns the `ticket_keys` line that gateways need in their `client.toml` at this point of the
/// key rotation.
pub fn line_for_gateways(dir: &Path) -> Result<String, InitError> {
    Ok(line_of(&keys_of_gateways(dir)?))
}

/// Returns the public keys that gateways were last told to accept. There are several only during a
/// rotation.
pub fn keys_of_gateways(dir: &Path) -> Result<Vec<String>, InitError> {
    cell_directory::strings(&cell_directory::template(dir)?, FIELD)
}

/// Records the outgoing ticket key as retired.
fn retire(dir: &Path, cell: CellId) -> Result<(), InitError> {
    let next = public_half(&dir.join(NEXT_KEY_FILE), cell)?;
    // The outgoing key may be unreadable, which must not prevent its replacement, or an interrupted
    // step may have replaced it already.
    let outgoing = public_half(&dir.join(TICKET_KEY_FILE), cell).ok();
    let Some(outgoing) = outgoing.filter(|key| *key != next) else {
        return Ok(());
    };
    let path = dir.join(RETIRED_KEYS_FILE);
    let retired = match path.exists() {
        true => read(&path)?,
        false => String::new(),
    };
    let mut keys: Vec<&str> = retired.lines().filter(|key| *key != outgoing).collect();
    keys.push(&outgoing);
    replace(&path, &(keys.join("\n") + "\n"))
}

fn public_half(path: &Path, cell: CellId) -> Result<String, InitError> {
    let seed = HEXLOWER_PERMISSIVE
        .decode(read(path)?.trim().as_bytes())
        .ok();
    let signer = seed.and_then(|seed| Signer::from_seed(cell, &seed).ok());
    let signer =
        signer.ok_or_else(|| unusable(path, "a ticket key must be 64 hexadecimal digits"))?;
    Ok(HEXLOWER.encode(&signer.public_key()))
}

/// Changes the public keys that the `client.toml` of each client knows.
fn in_each_client(
    dir: &Path,
    change: impl Fn(&mut Vec<String>),
) -> Result<Vec<PathBuf>, InitError> {
    let mut paths = in_directories(dir, CLIENT_FILE)?;
    paths.extend(Some(dir.join(TEMPLATE_FILE)).filter(|path| path.exists()));
    for path in &paths {
        let mut keys = cell_directory::strings(path, FIELD)?;
        change(&mut keys);
        let text = read(path)?;
        let changed = with_keys(&text, &keys);
        // Check that the edited `client.toml` still parses, because hand-written TOML has forms
        // that `with_keys` does not handle.
        let changed = changed.filter(|text| files::parse::<toml::Table>(text).is_ok());
        let changed = changed.ok_or_else(|| {
            let reason = format!(
                "cannot edit this file automatically: write `{}` into it yourself",
                line_of(&keys)
            );
            unusable(path, reason)
        })?;
        replace(path, &changed)?;
    }
    Ok(paths)
}

/// Replaces the ticket keys in a client configuration, and preserves the rest of the text.
fn with_keys(text: &str, keys: &[String]) -> Option<String> {
    let is_other = |line: &&str| {
        let value = line.strip_prefix(FIELD);
        !value.is_some_and(|value| value.trim_start().starts_with('='))
    };
    let others = text.split_inclusive('\n').take_while(is_other);
    let (before, own) = text.split_at(others.map(str::len).sum());
    if own.is_empty() {
        return Some(format!("{}\n{text}", line_of(keys)));
    }
    let (_, after) = own.split_once(']')?;
    Some(format!("{before}{}{after}", line_of(keys)))
}

fn line_of(keys: &[String]) -> String {
    let keys: Vec<String> = keys.iter().map(|key| format!("\"{key}\"")).collect();
    format!("{FIELD} = [{}]", keys.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_keys_preserves_the_rest_of_the_file() {
        let keys = ["aa".to_owned(), "bb".to_owned()];
        let new = r#"ticket_keys = ["aa", "bb"]"#;
        for (old, wanted) in [
            ("ticket_keys = [\"aa\"]\n# end\n", format!("{new}\n# end\n")),
            (
                "# a key\nticket_keys=[\n  \"aa\",\n]\ncell = 1\n",
                format!("# a key\n{new}\ncell = 1\n"),
            ),
            ("cell = 1\n", format!("{new}\ncell = 1\n")),
            (
                "# ticket_keys = [\"aa\"]\nticket_keys = [\"aa\"]\n",
                format!("# ticket_keys = [\"aa\"]\n{new}\n"),
            ),
        ] {
            assert_eq!(with_keys(old, &keys), Some(wanted));
        }
    }
}
