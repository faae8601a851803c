//! Finds an administrator's password where the clients of MariaDB and MySQL look for it: in their
//! option files, and then in `MYSQL_PWD`.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use gateway_core::config::Sources;
use gateway_core::config::server::variable;
use lockd_runtime::files;

/// The groups of options that the command-line clients read.
const GROUPS: [&str; 5] = [
    "client",
    "client-server",
    "client-mariadb",
    "mysql",
    "mariadb-client",
];

/// The deepest nesting of `!include`, as in the clients.
const INCLUDE_DEPTH_MAX: usize = 10;

/// Returns the password that `mariadb` or `mysql` would use without one in its arguments.
pub fn password() -> Option<String> {
    password_with_source().map(|(password, _)| password)
}

/// Like [`password`], with the file or variable that has it.
pub(super) fn password_with_source() -> Option<(String, Sources)> {
    let server_home = variable("MARIADB_HOME").or_else(|| variable("MYSQL_HOME"));
    let files = [
        Some("/etc/my.cnf".into()),
        Some("/etc/mysql/my.cnf".into()),
        server_home.map(|home| Path::new(&home).join("my.cnf")),
        std::env::home_dir().map(|home| home.join(".my.cnf")),
    ];
    let mut search = Search::default();
    for file in files.iter().flatten() {
        search.read(file, 0);
    }
    let in_variable = || Some((variable("MYSQL_PWD")?, Sources::of("MYSQL_PWD")));
    search.password.or_else(in_variable)
}

#[derive(Default)]
struct Search {
    /// The last password so far, which overrides earlier ones.
    password: Option<(String, Sources)>,
    /// The files that were included, so that files that include each other are read once.
    included: BTreeSet<PathBuf>,
}

impl Search {
    fn read(&mut self, file: &Path, depth: usize) {
        let mut applies = false;
        for line in contents(file).unwrap_or_default().lines().map(str::trim) {
            if let Some(directory) = line.strip_prefix("!includedir") {
                for file in option_files_in(directory.trim()) {
                    self.include(file, depth);
                }
            } else if let Some(file) = line.strip_prefix("!include") {
                self.include(file.trim().into(), depth);
            } else if let Some((group, _)) =
                line.strip_prefix('[').and_then(|it| it.split_once(']'))
            {
                applies = GROUPS.contains(&group.trim().to_ascii_lowercase().as_str());
            } else if let Some((name, text)) = line.split_once('=')
                && applies
                && matches!(
                    name.trim(),
                    "password" | "loose-password" | "loose_password"
                )
            {
                let source = format!("the password in {}", file.display());
                self.password = Some((value(text), Sources::of(&source)));
            }
        }
    }

    fn include(&mut self, file: PathBuf, depth: usize) {
        if depth < INCLUDE_DEPTH_MAX && self.included.insert(file.clone()) {
            self.read(&file, depth + 1);
        }
    }
}

/// Reads an option file, unless the clients would ignore it.
fn contents(file: &Path) -> Option<String> {
    let metadata = file.metadata().ok().filter(std::fs::Metadata::is_file)?;
    if metadata.permissions().mode() & 0o002 != 0 {
        let file = file.display();
        tracing::warn!("ignoring the option file {file}: everyone may write it; run `chmod 600`");
        return None;
    }
    Some(String::from_utf8_lossy(&files::read_bytes(file).ok()?).into_owned())
}

fn option_files_in(directory: &str) -> BTreeSet<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    let is_option_file = |path: &PathBuf| path.extension().is_some_and(|it| it == "cnf");
    paths.filter(is_option_file).collect()
}

/// Returns an option's value without its comment, quotes and escapes.
fn value(text: &str) -> String {
    let text = without_comment(text).trim();
    let between = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    let mut characters = between('"').or(between('\'')).unwrap_or(text).chars();
    let mut value = String::new();
    while let Some(character) = characters.next() {
        if character != '\\' {
            value.push(character);
            continue;
        }
        match characters.next() {
            Some('b') => value.push('\u{8}'),
            Some('n') => value.push('\n'),
            Some('r') => value.push('\r'),
            Some('s') => value.push(' '),
            Some('t') => value.push('\t'),
            Some(escaped @ ('\\' | '"' | '\'')) => value.push(escaped),
            other => value.extend(std::iter::once('\\').chain(other)),
        }
    }
    value
}

fn without_comment(text: &str) -> &str {
    let (mut quote, mut is_escaped) = (None, false);
    for (at, character) in text.char_indices() {
        match (character, quote) {
            ('#', None) => return text.get(..at).unwrap_or(text),
            ('"' | '\'', None) => quote = Some(character),
            (_, Some(open)) if character == open && !is_escaped => quote = None,
            _ => {}
        }
        is_escaped = quote.is_some() && character == '\\' && !is_escaped;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_lose_their_comments_quotes_and_escapes() {
        for (text, expected) in [
            (" plain # comment", "plain"),
            ("\"a#b\" # comment", "a#b"),
            ("'it\\'s #1'", "it's #1"),
            ("a\\sb\\\\c\\d\\", "a b\\c\\d\\"),
            ("\"", "\""),
            ("''", ""),
        ] {
            assert_eq!(value(text), expected, "{text}");
        }
    }

    #[test]
    fn the_last_password_of_a_clients_group_counts_also_in_included_files() {
        let dir = tempfile::tempdir().unwrap();
        let (first, directory) = (dir.path().join("a.cnf"), dir.path().display());
        let own = format!("[client]\npassword=early\n!includedir {directory}\n");
        std::fs::write(&first, own).unwrap();
        let included = "[Client]\npassword = right\n#password=no\n[mysqldump]\npassword=dump";
        std::fs::write(dir.path().join("b.cnf"), included).unwrap();
        std::fs::write(dir.path().join("c.bak"), "[client]\npassword=old").unwrap();
        let mut search = Search::default();
        search.read(&first, 0);
        let (password, source) = search.password.unwrap();
        assert_eq!(password, "right");
        assert!(source.to_string().ends_with("b.cnf"), "{source}");
    }
}
