//! Splits a connection string of libpq, a URL or `host=.. user=..`, into its parameters. Knows
//! nothing of their meaning.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

use super::FORM;
use crate::config::server;

/// The decoded parameters of a connection string. The parts of a URL are under their keywords.
#[derive(Default)]
pub(crate) struct Parameters {
    values: BTreeMap<String, String>,
    /// Whether the text was a URL. In a keyword string, an unquoted password with a space can be
    /// mistaken for a further parameter, whose name is then secret too.
    pub(super) is_url: bool,
}

impl Parameters {
    pub(crate) fn parse(text: &str) -> Result<Parameters, String> {
        let split = text.trim().split_once("://");
        match split.filter(|(scheme, _)| !scheme.contains('=')) {
            None => Parameters::of_keywords(text),
            Some(("postgres" | "postgresql", rest)) => {
                server::refuse_unencoded(text, &['@'])?;
                Parameters::of_url(rest)
            }
            Some(("jdbc:postgresql", _)) => Err(format!("remove `jdbc:`, and {FORM}")),
            Some((scheme, _)) if scheme.starts_with("postgres") && scheme.contains('+') => {
                Err(format!("remove the `+` and the driver's name, and {FORM}"))
            }
            Some(_) => Err(FORM.into()),
        }
    }

    /// Returns a parameter's value. As in libpq, an empty value counts as none.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let value = self.values.get(name);
        value.map(String::as_str).filter(|it| !it.is_empty())
    }

    /// Returns the comma-separated entries of `host`, `hostaddr` or `port`. Some may be empty.
    pub(crate) fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        self.get(name).into_iter().flat_map(|it| it.split(','))
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.values.insert(name.to_owned(), value.to_owned());
    }

    /// Sets a parameter unless it has a value.
    pub(super) fn fill(&mut self, name: &str, value: Option<&str>) {
        if let (None, Some(value)) = (self.get(name), value) {
            self.set(name, value);
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&str, &str)> {
        let names = self.values.keys();
        names.filter_map(|name| Some((name.as_str(), self.get(name)?)))
    }

    /// Writes the parameters as `name='value'`.
    pub(super) fn to_keywords(&self) -> String {
        let pairs = self.all().map(|(name, value)| {
            let quoted = value.replace('\\', "\\\\").replace('\'', "\\'");
            format!("{name}='{quoted}'")
        });
        pairs.collect::<Vec<_>>().join(" ")
    }

    /// Reads a URL without its scheme. A password may contain `/` and `?`.
    fn of_url(text: &str) -> Result<Parameters, String> {
        let (login, rest) = text.split_once('@').unwrap_or(("", text));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (servers, database) = address.split_once('/').unwrap_or((address, ""));
        let mut parameters = Parameters {
            is_url: true,
            ..Parameters::default()
        };
        for pair in query.split('&').filter(|it| !it.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or(FORM)?;
            parameters.add(&decoded(name)?, &decoded(value)?);
        }
        let servers = servers.split(',').map(|it| match it.rsplit_once(':') {
            Some((host, port)) if !port.contains(']') => (host.trim_matches(['[', ']']), port),
            _ => (it.trim_matches(['[', ']']), ""),
        });
        let (hosts, ports): (Vec<_>, Vec<_>) = servers.unzip();
        for (name, value) in [
            ("user", user),
            ("password", password),
            ("host", &hosts.join(",")),
            ("port", &ports.join(",")),
            ("dbname", database),
        ] {
            parameters.fill(name, Some(&decoded(value)?));
        }
        Ok(parameters)
    }

    fn of_keywords(text: &str) -> Result<Parameters, String> {
        let mut parameters = Parameters::default();
        let mut rest = text.trim_start();
        while !rest.is_empty() {
            let (name, after) = rest.split_once('=').ok_or(FORM)?;
            let (value, after) = first_value(after.trim_start()).ok_or(FORM)?;
            parameters.add(name.trim_end(), &value);
            rest = after.trim_start();
        }
        Ok(parameters)
    }

    /// Sets a parameter. Repeated hosts and ports make a list, as in SQLAlchemy's URLs.
    fn add(&mut self, name: &str, value: &str) {
        let is_list = matches!(name, "host" | "hostaddr" | "port");
        match self.values.get_mut(name).filter(|_| is_list) {
            Some(list) => list.extend([",", value]),
            None => self.set(name, value),
        }
    }
}

/// Returns the value with which the text begins, and the rest. Fails if a quote is not closed.
fn first_value(text: &str) -> Option<(String, &str)> {
    let quoted = text.strip_prefix('\'');
    let (mut characters, mut value) = (quoted.unwrap_or(text).chars(), String::new());
    loop {
        match (characters.next(), quoted) {
            (None, Some(_)) => return None,
            (None, None) | (Some('\''), Some(_)) => break,
            (Some(character), None) if character.is_whitespace() => break,
            (Some('\\'), _) => value.extend(characters.next()),
            (Some(character), _) => value.push(character),
        }
    }
    Some((value, characters.as_str()))
}

fn decoded(value: &str) -> Result<String, String> {
    match percent_decode_str(value).decode_utf8() {
        Ok(text) => Ok(text.into_owned()),
        Err(_) => Err("a part of the URL is not UTF-8 after percent-decoding".into()),
    }
}
