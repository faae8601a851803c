//! Compares [`Parameters`] with libpq's `PQconninfoParse`, on seeded random connection strings.
//!
//! The gateway accepts more than libpq, such as a lone `%`, and [`is_deliberate`] lists the other
//! differences. No string repeats `host` or `port` in its query, which makes a list here, or has an
//! empty value there, which does not override the URL's own part here.

use std::collections::BTreeMap;
use std::process::Command;

use super::*;

const SEEDS: u64 = 4000;

/// The pieces of users, passwords, databases and values.
const PIECES: [&str; 24] = [
    "a", "gw", "shop", "é", "7", "5432", "x.y", "-", "+", "#", "%40", "%2F", "%3f", "%20", "%25",
    "%", ":", "/", "?", "@", "=", ",", "[", "?user=a",
];

const HOSTS: [&str; 6] = ["", "db", "127.0.0.1", "[::1]", "[fe80::1%25lo]", "%2Frun"];

const NAMES: [&str; 6] = ["user", "password", "dbname", "options", "host", "sslcert"];

#[test]
#[ignore = "needs libpq: `cargo xtask test` runs it"]
fn connection_strings_are_read_as_in_libpq() {
    let texts = (0..SEEDS).map(|seed| match seed % 4 {
        0 => Dice(seed).keywords(),
        _ => Dice(seed).url(),
    });
    let texts = Vec::from_iter(texts);
    let (mut same, mut in_query) = (0, 0);
    for (seed, (text, line)) in texts.iter().zip(ask_libpq(&texts)).enumerate() {
        let ours = Parameters::parse(text);
        let is_advised = Parameters::encoding_advice(text).is_some();
        let ours = ours.as_ref().map(|it| BTreeMap::from_iter(it.all()));
        let pairs = line.split('\t').filter_map(|pair| pair.split_once('='));
        let theirs = BTreeMap::from_iter(pairs);
        if line == "refused" {
            continue;
        } else if ours.as_ref() == Ok(&theirs) {
            same += 1;
        } else if is_advised || ours.as_ref().is_err_and(|reason| *reason == AMBIGUOUS) {
            let (before, _) = text.rsplit_once('@').unwrap();
            assert!(before.contains(['@', '?']), "seed {seed}: {text}");
            in_query += u64::from(!before.contains('@'));
        } else {
            assert!(
                is_deliberate(text, &theirs),
                "seed {seed}: {text}\n{ours:?}\n{theirs:?}"
            );
        }
    }
    assert!(same > SEEDS / 2 && in_query > 0, "{same}, {in_query}");
}

/// Whether the gateway reads a URL differently on purpose.
fn is_deliberate(text: &str, theirs: &BTreeMap<&str, &str>) -> bool {
    let Some((_, rest)) = text.split_once("://").filter(|it| !it.0.contains('=')) else {
        return false;
    };
    let is_port = |port: &str| port.is_empty() || port.parse::<u16>().is_ok();
    let mut ports = theirs.get("port").into_iter().flat_map(|it| it.split(','));
    // libpq could not connect with its own reading.
    if !ports.all(is_port) {
        return true;
    }
    // A `/` ends libpq's search for credentials. The gateway takes it for a part of the password,
    // but an `@` in libpq's query needs the advice to encode it.
    let (before, _) = rest.split_once('@').unwrap_or_default();
    let (_, query) = before.split_once('?').unwrap_or_default();
    before.contains('/') && !query.contains('=')
}

fn ask_libpq(texts: &[String]) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("libpq.c"), include_str!("libpq.c")).unwrap();
    let mut cc = Command::new("cc");
    cc.args(["libpq.c", "-o", "parse", "-l:libpq.so.5"]);
    let is_built = cc.current_dir(&dir).status().unwrap().success();
    assert!(is_built, "install PostgreSQL, which brings libpq");
    let mut parse = Command::new(dir.path().join("parse"));
    let output = parse.args(texts).output().unwrap().stdout;
    let lines = Vec::from_iter(String::from_utf8_lossy(&output).lines().map(str::to_owned));
    assert_eq!(lines.len(), texts.len());
    lines
}

struct Dice(u64);

impl Dice {
    fn url(&mut self) -> String {
        let mut url = self.pick(&["postgres://", "postgresql://"]).to_owned();
        url += &match self.below(3) {
            0 => String::new(),
            1 => format!("{}@", self.word(&PIECES)),
            _ => format!("{}:{}@", self.word(&PIECES), self.word(&PIECES)),
        };
        let servers = (0..=self.below(2)).map(|_| {
            let host = self.pick(&HOSTS);
            [host, self.pick(&["", ":", ":5433"])].concat()
        });
        url += &Vec::from_iter(servers).join(",");
        if self.below(3) > 0 {
            url += &format!("/{}", self.word(&PIECES));
        }
        for (at, name) in self.names().into_iter().enumerate() {
            let sign = if at == 0 { '?' } else { '&' };
            url += &format!("{sign}{name}={}", self.word(&PIECES));
        }
        url
    }

    fn keywords(&mut self) -> String {
        let pieces = ["a", "é", "@", "://", "%40", "=", "\\ ", "\\'", "\\\\", "\""];
        let pairs = self.names().into_iter().map(|name| {
            let (sign, quote) = (self.pick(&["=", " = "]), self.pick(&["", "'"]));
            format!("{name}{sign}{quote}{}{quote}", self.word(&pieces))
        });
        Vec::from_iter(pairs).join(" ")
    }

    fn names(&mut self) -> Vec<&'static str> {
        NAMES.into_iter().filter(|_| self.below(4) == 0).collect()
    }

    fn word(&mut self, pieces: &[&'static str]) -> String {
        (0..=self.below(3)).map(|_| self.pick(pieces)).collect()
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.below(choices.len())]
    }

    fn below(&mut self, bound: usize) -> usize {
        lockd_protocol::random::next(&mut self.0) as usize % bound
    }
}
