//! Splits a connection string of libpq, a URL or `host=.. user=..`, into its parameters. Knows
//! nothing of their meaning.

#[cfg(test)]
#[cfg(target_os = "linux")]
mod libpq;

use std::collections::BTreeMap;

use gateway_core::config::url::{AMBIGUOUS, Url, other_reading, refuse_unencoded};
use lockd_client::connection_string::keywords;
use percent_encoding::percent_decode_str;

use super::{FORM, Support};

/// The decoded parameters of a connection string. The parts of a URL are under their keywords.
#[derive(Default)]
pub struct Parameters {
    values: BTreeMap<String, String>,
    /// Whether an error may quote the name of an unknown parameter. After `password=`, a space or
    /// an `&` in the password would make the rest of it such a name.
    pub(super) has_public_names: bool,
    /// Whether the `@` behind the credentials could also be part of a parameter's value. Any
    /// failure with such a URL needs the advice to encode it.
    pub(super) is_ambiguous: bool,
}

impl Parameters {
    pub fn parse(text: &str) -> Result<Parameters, String> {
        let Some(url) = Url::split(text.trim()) else {
            return Parameters::of_keywords(text);
        };
        match url.scheme {
            "postgres" | "postgresql" => Parameters::of_url(&url),
            "jdbc:postgresql" => Err(format!("remove `jdbc:`, and {FORM}")),
            scheme if scheme.starts_with("postgres") && scheme.contains('+') => {
                Err(format!("remove the `+` and the driver's name, and {FORM}"))
            }
            _ => Err(FORM.into()),
        }
    }

    /// Returns the remedy for a failure with a URL that [`Parameters::parse`] may have misread.
    pub fn encoding_advice(text: &str) -> Option<&'static str> {
        let parameters = Parameters::parse(text).ok()?;
        parameters.is_ambiguous.then_some(AMBIGUOUS)
    }

    /// Returns a parameter's value. As in libpq, an empty value counts as none.
    pub fn get(&self, name: &str) -> Option<&str> {
        let value = self.values.get(name);
        value.map(String::as_str).filter(|it| !it.is_empty())
    }

    /// Returns the comma-separated entries of `host`, `hostaddr` or `port`. Some may be empty.
    pub fn list(&self, name: &str) -> impl Iterator<Item = &str> {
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
    pub fn to_keywords(&self) -> String {
        let pairs = self.all().map(|(name, value)| {
            let quoted = value.replace('\\', "\\\\").replace('\'', "\\'");
            format!("{name}='{quoted}'")
        });
        pairs.collect::<Vec<_>>().join(" ")
    }

    fn of_url(url: &Url<'_>) -> Result<Parameters, String> {
        refuse_unencoded(url, &['@'])?;
        // In `a:5432/b?user=c@d`, `a` may be a host, or a user whose password contains `/` and `?`.
        // Released programs take it for a user.
        let is_known = |(name, value): (&str, Option<&str>)| {
            value.is_some() && !matches!(Support::of(name), Support::Unknown)
        };
        let other = other_reading(url);
        let Some(other) = other.filter(|other| other.parameters().any(is_known)) else {
            return Parameters::of_parts(url);
        };
        // The end of `?password=pa@ss` must not become a host, which is resolved and printed.
        let has_secret = other.parameters().any(|(name, _)| name == "password");
        let has_ports = url.servers().all(|(_, port)| port.parse::<u16>().is_ok());
        if url.authority.contains('&') || (has_secret && !has_ports) {
            return Err(AMBIGUOUS.into());
        }
        Ok(Parameters {
            is_ambiguous: true,
            ..Parameters::of_parts(url).or(Err(AMBIGUOUS))?
        })
    }

    fn of_parts(url: &Url<'_>) -> Result<Parameters, String> {
        let mut parameters = Parameters::default();
        for (name, value) in url.parameters() {
            parameters.add(&decoded(name)?, &decoded(value.ok_or(FORM)?)?);
        }
        parameters.has_public_names = !parameters.values.contains_key("password");
        let (hosts, ports): (Vec<_>, Vec<_>) = url.servers().unzip();
        for (name, value) in [
            ("user", url.user()),
            ("password", url.password().unwrap_or_default()),
            ("host", &hosts.join(",")),
            ("port", &ports.join(",")),
            ("dbname", url.database()),
        ] {
            parameters.fill(name, Some(&decoded(value)?));
        }
        Ok(parameters)
    }

    fn of_keywords(text: &str) -> Result<Parameters, String> {
        let mut parameters = Parameters::default();
        // Any Unicode space separates, so that a pasted no-break space cannot make `password=..` a
        // part of a host or user, which errors print.
        for setting in keywords(text, char::is_whitespace).ok_or(FORM)? {
            parameters.add(setting.key, &setting.text());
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

fn decoded(value: &str) -> Result<String, String> {
    match percent_decode_str(value).decode_utf8() {
        Ok(text) => Ok(text.into_owned()),
        Err(_) => Err("a part of the URL is not UTF-8 after percent-decoding".into()),
    }
}
