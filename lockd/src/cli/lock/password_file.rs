//! Finds a line of libpq's password file that a fenced login misses.
//!
//! libpq looks the password up under the prefixed user name, so only a line for the user `*`
//! matches. This module returns no password.

use std::env;
use std::io::Read as _;
use std::path::PathBuf;

use lockd_client::connection_string::{ConnectionString, Form, Setting};
use lockd_client::protocol::login;

use crate::limits::PASSWORD_FILE_BYTES_MAX;

/// A line's host, port, database, user and password.
struct Line([String; 5]);

/// Returns the password file's path and the number of a line that has the password for the plain
/// user of `login`, if no line has it for the prefixed one.
pub(super) fn missed_line(login: &str) -> Option<(PathBuf, usize)> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    if variable("PGPASSWORD").is_some() {
        return None;
    }
    let path = match variable("PGPASSFILE") {
        Some(path) => PathBuf::from(path),
        None => env::home_dir()?.join(".pgpass"),
    };
    // Opening a pipe could hang, and libpq reads only plain files too.
    let file = path.is_file().then(|| std::fs::File::open(&path))?.ok()?;
    let mut bytes = Vec::new();
    let mut bounded = file.take(PASSWORD_FILE_BYTES_MAX);
    bounded.read_to_end(&mut bytes).ok()?;
    Some((path, missed_in(&String::from_utf8_lossy(&bytes), login)?))
}

fn missed_in(file: &str, login: &str) -> Option<usize> {
    let login = ConnectionString::read(login)?;
    let user = user_without_password(&login)?;
    let lines = file.lines().zip(1..);
    let lines = Vec::from_iter(lines.filter_map(|(text, number)| Some((parse(text)?, number))));
    let of = |user| lines.iter().filter(move |(line, _)| line.0[3] == user);
    let is_replaced = |plain: &Line| of("*").any(|(line, _)| line.replaces(plain, &login));
    let mut plain = of(user.as_str());
    let missed = plain.find(|(line, _)| line.may_match(&login) && !is_replaced(line));
    missed.map(|(_, number)| *number)
}

impl Line {
    /// Returns whether this line serves a connection for which `plain` has the password.
    fn replaces(&self, plain: &Line, login: &ConnectionString<'_>) -> bool {
        let mut places = self.0[..3].iter().zip(&plain.0);
        places.all(|(own, other)| own == "*" || own == other)
            || (self.0[4] == plain.0[4] && self.may_match(login))
    }

    /// Returns `false` if the login is a URL for another database.
    fn may_match(&self, login: &ConnectionString<'_>) -> bool {
        let database = find(login, "dbname").filter(|_| matches!(login.form, Form::Url(_)));
        let database = database.map(Setting::text).unwrap_or_default();
        database.is_empty() || self.0[2] == "*" || self.0[2] == database
    }
}

/// Returns the plain user of a login, unless the login has a password or is not for PostgreSQL.
fn user_without_password(login: &ConnectionString<'_>) -> Option<String> {
    let is_other = match login.form {
        Form::Url(url) => url.scheme.contains("mysql") || url.scheme.contains("mariadb"),
        Form::GoDsn(_) => true,
        Form::Dotnet | Form::Keywords | Form::UserName => false,
    };
    if is_other || find(login, "password").is_some() {
        return None;
    }
    let (_, user) = login::split(&find(login, "user")?.value).ok()?;
    Some(String::from_utf8_lossy(user).into_owned())
}

fn find<'a>(login: &'a ConnectionString<'a>, key: &str) -> Option<&'a Setting<'a>> {
    let mut settings = login.settings.iter();
    settings.find(|setting| setting.key.eq_ignore_ascii_case(key))
}

fn parse(text: &str) -> Option<Line> {
    let mut fields = vec![String::new()];
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            ':' => fields.push(String::new()),
            '\\' => fields.last_mut()?.extend(characters.next()),
            other => fields.last_mut()?.push(other),
        }
    }
    fields.truncate(5);
    let fields = fields.try_into().ok().filter(|_| !text.starts_with('#'));
    fields.map(Line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_line_that_the_prefix_hides_is_reported() {
        let (bare, url) = ("lk~7~job~app", "postgres://lk~7~job~app@gw/shop");
        let plain = "gw:6432:shop:app:pw";
        for (file, login, missed) in [
            (plain, bare, Some(1)),
            (plain, url, Some(1)),
            (plain, "host=gw user=lk~8~a~lk~7~job~app port=1", Some(1)),
            ("# old\n\\:\\:1:*:*:app:pw\r\n", bare, Some(2)),
            ("*:*:*:a@b:pw", "postgres://lk~7~job~a%40b@gw", Some(1)),
            ("gw:6432:shop:app:pw\nother:1:crm:*:else", url, Some(1)),
            ("gw:6432:shop:app:pw\n*:*:shop:*:pw", url, None),
            ("db:5432:shop:app:pw\ngw:6432:shop:*:pw", url, None),
            ("#gw:6432:shop:app:pw", bare, None),
            ("gw:6432:crm:app:pw", url, None),
            ("gw:6432:shop:application:pw", bare, None),
            (plain, "postgres://lk~7~job~app:pw@gw/shop", None),
            (plain, "user=lk~7~job~app password=pw", None),
            (plain, "mysql://lk~7~job~app@gw/shop", None),
        ] {
            assert_eq!(missed_in(file, login), missed, "{file} {login}");
        }
    }
}
