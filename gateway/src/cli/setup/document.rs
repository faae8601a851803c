//! Reads and edits the keys of a `gateway.toml`, however its author has spelled them.

use toml_edit::{DocumentMut, Item, TableLike};

/// The sections of the servers that `gateway setup` supports.
const SERVERS: [&str; 2] = ["postgres", "mysql"];

/// Returns the server's section if its `key` has this `value`.
pub(super) fn server_with<'a>(
    document: &'a mut DocumentMut,
    key: &str,
    value: &str,
) -> Option<&'a mut dyn TableLike> {
    let name = SERVERS.into_iter().find(|it| document.contains_key(it))?;
    let section = document.get_mut(name)?.as_table_like_mut()?;
    (section.get(key)?.as_str()? == value).then_some(section)
}

/// Returns the keys and strings of `wanted` that `existing` does not have in the same section.
pub(super) fn missing<'a>(wanted: &'a Item, existing: Option<&Item>) -> Vec<(&'a str, &'a str)> {
    let mut found = Vec::new();
    for (key, item) in wanted.as_table().into_iter().flatten() {
        let own = existing.and_then(|it| it.get(key));
        match item.as_str() {
            Some(text) if own.and_then(Item::as_str) == Some(text) => {}
            Some(text) => found.push((key, text)),
            None => found.extend(missing(item, own)),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_counts_in_any_spelling_but_only_in_its_section() {
        let wanted: DocumentMut = "[mysql]\nca = \"a\"\n".parse().unwrap();
        for (text, has_key) in [
            ("[mysql]\n  ca='a' # ours", true),
            ("mysql = { ca = 'a' }", true),
            ("mysql.ca = 'a'", true),
            ("[mysql]\nca = 'b'", false),
            ("[mysql]\n# ca = \"a\"\n", false),
            ("[mysql]\n[etcd]\nca = \"a\"\n", false),
        ] {
            let mut own: DocumentMut = text.parse().unwrap();
            let missing = missing(wanted.as_item(), Some(own.as_item()));
            assert_eq!(missing.is_empty(), has_key, "{text}");
            assert_eq!(server_with(&mut own, "ca", "a").is_some(), has_key);
        }
    }
}
