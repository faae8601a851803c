//! The kinds of upstream that a program supports, each with a section in the configuration file.

use std::fmt;
use std::path::Path;

use lockd_runtime::files;
use serde::de::DeserializeOwned;
use toml::de::{DeTable, Deserializer, ValueDeserializer};

use super::{Policy, RawGuard, Upstream, Wrong};

/// A program's kinds of upstream, in the order in which messages list them.
pub type Kinds = &'static [&'static Kind];

/// A kind of server or store that can stand behind the gateway.
pub struct Kind {
    /// The name of its section.
    pub name: &'static str,
    /// Whether it is an SQL server. Such a server has terms and stalls, and needs no guard rule.
    pub is_sql: bool,
    /// Whether its clients speak HTTP, and so have no sessions.
    pub speaks_http: bool,
    /// Whether it supports [`Policy::Observe`].
    pub may_observe: bool,
    /// Whether its guard rules have a `path`.
    pub guards_paths: bool,
    /// Deserializes its section: an instance of [`read`].
    pub read: fn(ValueDeserializer<'_>) -> Result<Box<dyn RawSection>, toml::de::Error>,
}

/// An upstream's section as deserialized, before validation.
pub trait RawSection {
    fn validate(self: Box<Self>, context: &Context<'_>) -> Result<Upstream, Wrong>;
}

/// The settings outside an upstream's section that its validation needs.
pub struct Context<'a> {
    /// The configuration file's directory, against which its relative paths are resolved.
    pub dir: &'a Path,
    pub guards: &'a [RawGuard],
    pub policy: Policy,
    /// Whether clients that connect over TCP without TLS are refused.
    pub requires_tls: bool,
}

/// The upstreams' sections that a file has.
pub(super) type Sections = Vec<Box<dyn RawSection>>;

/// Deserializes a section of type `R`.
pub fn read<R: RawSection + DeserializeOwned + 'static>(
    value: ValueDeserializer<'_>,
) -> Result<Box<dyn RawSection>, toml::de::Error> {
    Ok(Box::new(R::deserialize(value)?))
}

/// Deserializes the sections of `kinds` in a file's text, and the rest of it as `T`.
pub(super) fn split<T: DeserializeOwned>(
    text: &str,
    kinds: Kinds,
) -> Result<(T, Sections), String> {
    let describe = |error| files::describe(text, &error);
    let mut table = DeTable::parse(text).map_err(describe)?;
    let mut sections = Vec::new();
    for kind in kinds {
        if let Some(value) = table.get_mut().remove(kind.name) {
            sections.push((kind.read)(value.into()).map_err(describe)?);
        }
    }
    let rest = T::deserialize(Deserializer::from(table)).map_err(|error| {
        // An unknown key may be a misspelt section, so add those to the list of expected keys.
        let names = String::from_iter(kinds.iter().map(|it| format!("`{}`, ", it.name)));
        describe(error).replace("`tls`, `guard`", &format!("`tls`, {names}`guard`"))
    })?;
    Ok((rest, sections))
}

/// Lists the sections of the kinds that `is_wanted` selects, as in "[a], [b] and [c]".
pub(super) fn listed(kinds: Kinds, is_wanted: fn(&Kind) -> bool) -> String {
    let wanted = kinds.iter().filter(|kind| is_wanted(kind));
    in_words(wanted.map(|kind| kind.name))
}

/// Lists sections by their names.
pub(super) fn in_words<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names = Vec::from_iter(names.map(|name| format!("[{name}]")));
    match names.split_last() {
        None => "other kinds of server".to_owned(),
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
    }
}

impl PartialEq for Kind {
    fn eq(&self, other: &Kind) -> bool {
        self.name == other.name
    }
}

impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
