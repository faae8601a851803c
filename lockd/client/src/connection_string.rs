//! The lexer of connection strings, for this crate and for lockd's own programs.
//!
//! It only splits and decodes. Each caller decides which forms and keys it accepts. The forms are
//! specified in `contract/logins.txt`, which the Go and Java clients follow too.

use std::borrow::Cow;
use std::ops::Range;

use percent_encoding::percent_decode_str;

/// A connection string, split into its settings.
pub struct ConnectionString<'a> {
    pub form: Form<'a>,
    /// The settings in order. The parts of a URL or DSN are under libpq's keys, as is .NET's user.
    pub settings: Vec<Setting<'a>>,
}

/// The syntax of a connection string.
#[derive(Clone, Copy)]
pub enum Form<'a> {
    /// `Host=db;User ID="app"`
    Dotnet,
    /// `host=db user='app'`
    Keywords,
    /// `postgres://app@db/shop`
    Url(Url<'a>),
    /// `app@tcp(db)/shop`, for Go's MySQL driver.
    GoDsn(Url<'a>),
    /// `app`
    UserName,
}

/// A key and its value.
pub struct Setting<'a> {
    pub key: &'a str,
    /// The value without quotes and escapes. In a URL, these bytes need not be UTF-8.
    pub value: Vec<u8>,
    /// The value's bytes in the connection string, inside any quotes.
    pub range: Range<usize>,
}

/// The undecoded parts of `scheme://user:password@host:port,host:port/database?name=value`.
#[derive(Clone, Copy)]
pub struct Url<'a> {
    pub scheme: &'a str,
    /// The text before the `@`, if there is one.
    pub credentials: Option<&'a str>,
    /// The hosts and their ports, with commas between them.
    pub authority: &'a str,
    /// The path and the query, with their `/` and `?`.
    pub tail: &'a str,
}

impl<'a> ConnectionString<'a> {
    /// Reads a program's connection string. Returns `None` if the text breaks the rules of the
    /// first form that applies.
    pub fn read(text: &'a str) -> Option<ConnectionString<'a>> {
        let begins_with_key = |(key, _): (&str, _)| is_word(key.trim_matches(is_space), "_");
        let (form, settings) = if let Some(settings) = dotnet(text) {
            (Form::Dotnet, settings)
        } else if text.split_once('=').is_some_and(begins_with_key) {
            (Form::Keywords, keywords(text, is_space)?)
        } else if text.contains("://") {
            let url = Url::split_as_drivers(text)?;
            let query = url.parameters();
            let query = query.map(|(key, value)| (key, value.unwrap_or(&key[key.len()..])));
            let parts = url.parts().chain(query);
            let decode = |(key, raw)| Setting::new(text, key, raw, percent_decode_str(raw));
            (Form::Url(url), parts.map(decode).collect())
        } else if text.contains('/') {
            let dsn = Url::split_go_dsn(text)?;
            let plain = |(key, raw): (_, &str)| Setting::new(text, key, raw, raw.bytes());
            (Form::GoDsn(dsn), dsn.parts().map(plain).collect())
        } else {
            let user = Setting::new(text, "user", text, text.bytes());
            (Form::UserName, vec![user])
        };
        Some(ConnectionString { form, settings })
    }
}

impl<'a> Setting<'a> {
    /// Builds a setting whose value is written as `raw`, which must be a slice of `text`.
    fn new(text: &str, key: &'a str, raw: &str, value: impl Iterator<Item = u8>) -> Setting<'a> {
        let start = raw.as_ptr().addr() - text.as_ptr().addr();
        let (value, range) = (value.collect(), start..start + raw.len());
        Setting { key, value, range }
    }

    /// Returns the value, with invalid UTF-8 replaced.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.value)
    }
}

impl<'a> Url<'a> {
    /// Builds a URL whose `address` is the text behind the credentials.
    pub fn new(scheme: &'a str, credentials: Option<&'a str>, address: &'a str) -> Url<'a> {
        let (authority, tail) = address.split_at(before(address, &['/', '?']).len());
        Url {
            scheme,
            credentials,
            authority,
            tail,
        }
    }

    /// Splits a URL to which lockd itself connects. Returns `None` if the text has no scheme, like
    /// libpq's `host=.. password=a://b`.
    ///
    /// Unlike in RFC 3986, the credentials end at the last `@`, wherever it is. So a password may
    /// contain `/` and `?`, and no part of it becomes a host, which would be resolved and printed.
    pub fn split(text: &'a str) -> Option<Url<'a>> {
        Url::split_at(text, |rest| rest.rfind('@'))
    }

    /// Splits a URL as the drivers do, which take an `@` in the query for a part of a value.
    fn split_as_drivers(text: &'a str) -> Option<Url<'a>> {
        Url::split_at(text, |rest| {
            let head = before(rest, &['/', '?']);
            head.rfind('@').or_else(|| {
                // SQLAlchemy accepts `/` and `?` in a password, and libpq accepts `?`.
                let (name, after) = head.split_once(':')?;
                let is_port = before(after, &[',']).bytes().all(|b| b.is_ascii_digit());
                rest.find('@').filter(|_| !is_port && !name.contains('['))
            })
        })
    }

    /// Splits a URL at the `@` that `end_of_credentials` finds in the text behind `://`.
    fn split_at(text: &'a str, end_of_credentials: fn(&str) -> Option<usize>) -> Option<Url<'a>> {
        let (scheme, rest) = text.split_once("://").filter(|it| !it.0.contains('='))?;
        Some(match end_of_credentials(rest) {
            Some(at) => Url::new(scheme, Some(&rest[..at]), &rest[at + 1..]),
            None => Url::new(scheme, None, rest),
        })
    }

    /// Splits `user:password@tcp(address)/database?name=value`, a DSN of Go's MySQL driver. A DSN
    /// has no scheme, and its credentials are not percent-encoded.
    pub fn split_go_dsn(text: &'a str) -> Option<Url<'a>> {
        let (front, tail) = text.split_at(text.rfind('/')?);
        let (credentials, authority) = front.rsplit_once('@')?;
        let is_address = matches!(authority, "" | "tcp" | "unix") || authority.ends_with(')');
        is_address.then_some(Url {
            scheme: "",
            credentials: Some(credentials),
            authority,
            tail,
        })
    }

    /// Returns the user, which is empty if the URL names none.
    pub fn user(&self) -> &'a str {
        before(self.credentials.unwrap_or_default(), &[':'])
    }

    /// Returns the password, which is empty in `root:@host`.
    pub fn password(&self) -> Option<&'a str> {
        Some(self.credentials?.split_once(':')?.1)
    }

    /// Returns each host, without brackets, and its port. Either may be empty.
    pub fn servers(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.authority.split(',').map(|server| {
            let split = server.rsplit_once(':').filter(|it| !it.1.contains(']'));
            let (host, port) = split.unwrap_or((server, ""));
            (host.trim_matches(['[', ']']), port)
        })
    }

    /// Returns the address in an authority of Go's form `tcp(host:port)`.
    pub fn tcp_address(&self) -> Option<&'a str> {
        self.authority.strip_prefix("tcp(")?.strip_suffix(')')
    }

    /// Returns the path without its leading `/`.
    pub fn database(&self) -> &'a str {
        let path = before(self.tail, &['?']);
        path.strip_prefix('/').unwrap_or(path)
    }

    /// Returns the name of each parameter, and its value unless the `=` is missing.
    pub fn parameters(&self) -> impl Iterator<Item = (&'a str, Option<&'a str>)> {
        let (_, query) = self.tail.split_once('?').unwrap_or_default();
        let pairs = query.split('&').filter(|pair| !pair.is_empty());
        pairs.map(|pair| match pair.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (pair, None),
        })
    }

    /// Returns the parts before the query, under libpq's keys. The host includes its port.
    fn parts(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let parts = [
            ("user", self.credentials.map(|_| self.user())),
            ("password", self.password()),
            ("host", self.tcp_address().or(Some(self.authority))),
            ("dbname", Some(self.database())),
        ];
        parts.into_iter().filter_map(|(key, raw)| Some((key, raw?)))
    }
}

/// Reads `host=db user='app'` as libpq does, with `is_space` for the separators. Returns `None` if
/// a key has no `=`, or a quote is not closed.
pub fn keywords(text: &str, is_space: fn(char) -> bool) -> Option<Vec<Setting<'_>>> {
    let mut settings = Vec::new();
    let mut rest = text;
    while !rest.chars().all(is_space) {
        let (key, after) = rest.split_once('=')?;
        let after = after.trim_start_matches(is_space);
        let quoted = after.strip_prefix('\'');
        let inside = quoted.unwrap_or(after);
        let (mut chars, mut value) = (inside.chars(), String::new());
        let raw = loop {
            let raw = &inside[..inside.len() - chars.as_str().len()];
            match (chars.next(), quoted) {
                (Some('\\'), _) => value.extend(chars.next()),
                (Some('\''), Some(_)) | (None, None) => break raw,
                (Some(c), None) if is_space(c) => break raw,
                (c, _) => value.push(c?),
            }
        };
        let key = key.trim_matches(is_space);
        settings.push(Setting::new(text, key, raw, value.bytes()));
        rest = chars.as_str();
    }
    Some(settings)
}

/// Reads a connection string of .NET. Returns `None` unless the whole text has that form and names
/// a user, because libpq's strings can contain semicolons too.
fn dotnet(text: &str) -> Option<Vec<Setting<'_>>> {
    let is_separator = |c: char| c == ';' || is_space(c);
    let mut settings = Vec::new();
    let mut rest = text.trim_start_matches(is_separator);
    while !rest.is_empty() {
        let (key, after) = rest.split_once('=')?;
        let word = key.replace(is_space, "").to_ascii_lowercase();
        // In .NET, `==` is a part of the key.
        if !is_word(&word, "_-") || after.starts_with('=') {
            return None;
        }
        let is_user = matches!(&*word, "user" | "userid" | "username" | "uid");
        let after = after.trim_start_matches(is_space);
        let (raw, value, after) = if after.starts_with(['"', '\'']) {
            dotnet_quoted(after)?
        } else {
            let plain = before(after, &[';']).trim_end_matches(is_space);
            let mut later_words = plain.split(is_space).skip(1);
            let is_libpq = settings.is_empty() && later_words.any(|word| word.contains('='));
            if is_libpq || (is_user && plain.contains(['=', '{', '}'])) {
                return None;
            }
            (plain, plain.to_owned(), &after[plain.len()..])
        };
        if !before(after, &[';']).chars().all(is_space) {
            return None;
        }
        let key = if is_user { "user" } else { key };
        settings.push(Setting::new(text, key.trim_end(), raw, value.bytes()));
        rest = after.trim_start_matches(is_separator);
    }
    let has_user = settings.iter().any(|setting| setting.key == "user");
    (has_user && text.contains(';')).then_some(settings)
}

/// Reads a text that begins with a quote, and in which a doubled quote stands for one. Returns the
/// text inside the quotes, its decoded value, and the rest behind the closing quote.
fn dotnet_quoted(text: &str) -> Option<(&str, String, &str)> {
    let (quote, inside) = text.split_at_checked(1)?;
    let (_, mut rest) = inside.split_once(quote)?;
    while let Some(more) = rest.strip_prefix(quote) {
        (_, rest) = more.split_once(quote)?;
    }
    let raw = &inside[..inside.len() - rest.len() - quote.len()];
    Some((raw, raw.replace(&quote.repeat(2), quote), rest))
}

/// Returns whether `text` is not empty, and has only ASCII letters, digits and this punctuation.
pub(crate) fn is_word(text: &str, punctuation: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}

fn is_space(c: char) -> bool {
    matches!(c, '\t'..='\r' | ' ')
}

/// Returns `text` up to the first of the `ends`.
fn before<'a>(text: &'a str, ends: &[char]) -> &'a str {
    text.split_once(ends).map_or(text, |(front, _)| front)
}
