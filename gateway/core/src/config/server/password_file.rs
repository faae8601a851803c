//! Reads a `password_file`, and warns of content that is probably a mistake. A server says only
//! that a login has failed, and white space is hard to see in a file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use lockd_runtime::files;

/// The files whose present content was warned of. Each login reads its file again.
static WARNED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Reads a password file, without its trailing newline. Spaces stay, because a password may end
/// with one.
pub(super) fn read(file: &Path) -> std::io::Result<String> {
    let text = files::read(file)?;
    let password = text.trim_end_matches(['\r', '\n']);
    let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    match oddity(password) {
        None => drop(warned.remove(file)),
        // `gateway serve` starts its log only after it has read the configuration.
        Some(oddity) if tracing::enabled!(tracing::Level::WARN) && warned.insert(file.into()) => {
            let file = file.display();
            tracing::warn!(
                "the password in {file} {oddity}; if the login fails, correct that file"
            );
        }
        Some(_) => {}
    }
    Ok(password.to_owned())
}

fn oddity(password: &str) -> Option<&'static str> {
    if password.is_empty() {
        Some("is empty")
    } else if password.contains(['\r', '\n']) {
        Some("has several lines")
    } else if password.ends_with(char::is_whitespace) {
        Some("ends with white space")
    } else if password.starts_with(char::is_whitespace) {
        Some("begins with white space")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_passwords_are_named_and_kept() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, password, named) in [
            ("two words\r\n", "two words", None),
            ("secret \r\n", "secret ", Some("ends with white space")),
            (
                "\u{a0}secret",
                "\u{a0}secret",
                Some("begins with white space"),
            ),
            (
                "secret\n# old\n",
                "secret\n# old",
                Some("has several lines"),
            ),
            ("\n", "", Some("is empty")),
        ] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(read(file.path()).unwrap(), password);
            assert_eq!(oddity(password), named);
        }
    }
}
