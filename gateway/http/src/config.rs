//! The `[http]` section: an HTTP server that does not check fencing tokens itself, and the guard
//! rules for its paths.

use std::path::{Path, PathBuf};
use std::time::Duration;

use gateway_core::config::http_url::HttpUrl;
use gateway_core::config::kind::{Context, RawSection};
use gateway_core::config::server::{self, SectionName, UpstreamTls};
use gateway_core::config::{RawGuard, Upstream, Wrong, wrong};
use hyper::header::HeaderValue;
use lockd_protocol::types::LockName;
use serde::Deserialize;

use crate::limits::ANSWER_TIMEOUT_DEFAULT;
use crate::rules::{Free, PathGuard, PathRules};

/// The HTTP methods that count as read-only, unless the configuration says otherwise.
const READS_DEFAULT: [&str; 3] = ["GET", "HEAD", "OPTIONS"];

/// An HTTP server and its guard rules.
#[derive(Clone, Debug, PartialEq)]
pub struct HttpConfig {
    /// The HTTP server's host name or address.
    pub host: String,
    pub port: u16,
    /// The server's name in the header `Host`.
    pub authority: HeaderValue,
    /// Whether connections to the server are encrypted.
    pub tls: UpstreamTls,
    /// Certificate authorities of the server, a PEM file.
    pub ca: Option<PathBuf>,
    /// The lock that elects the active gateway. All gateways in front of this server must use the
    /// same one.
    pub lock: LockName,
    /// How long a write may still take effect after its sender has abandoned it. `None` means that
    /// only an operator can tell.
    pub settle: Option<Duration>,
    /// Timeout of a guarded write and its response. Progress of the upload restarts it, until a
    /// newer holder arrives.
    pub answer_timeout: Duration,
    /// The HTTP methods that count as read-only.
    pub reads: Vec<String>,
    /// The values of a client's `Host` header that are forwarded unchanged. Any other is replaced
    /// by the HTTP server's own name.
    pub hosts: Vec<String>,
    /// Whether tickets are forwarded to the server.
    pub forward_tickets: bool,
    /// Whether older tokens are shut out as soon as their lock is granted again.
    pub eager: bool,
    /// Whether a write to a guarded path must have an `If-Match` or `If-None-Match` header.
    pub needs_precondition: bool,
    /// Additional HTTP status codes that count as a write's definite outcome.
    pub final_statuses: Vec<u16>,
    pub control: Option<PathBuf>,
    /// The guard rules, which say which locks cover which paths.
    pub rules: PathRules,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    url: String,
    ca: Option<PathBuf>,
    lock: String,
    settle: String,
    answer_timeout: Option<String>,
    reads: Option<Vec<String>>,
    #[serde(default)]
    free: Vec<String>,
    #[serde(default)]
    hosts: Vec<String>,
    #[serde(default)]
    forward_tickets: bool,
    #[serde(default)]
    eager: bool,
    #[serde(default)]
    preconditions: Preconditions,
    #[serde(default)]
    final_statuses: Vec<u16>,
    control: Option<PathBuf>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Preconditions {
    #[default]
    Optional,
    Required,
}

const SECTION: SectionName = SectionName("http");

impl RawSection for Raw {
    fn validate(self: Box<Raw>, context: &Context<'_>) -> Result<Upstream, Wrong> {
        self.check(context.dir, context.guards).map(Upstream::new)
    }
}

impl Raw {
    fn check(self, dir: &Path, guards: &[RawGuard]) -> Result<HttpConfig, Wrong> {
        let server = HttpUrl::parse(&self.url).or_else(|reason| SECTION.wrong("url", reason))?;
        let lock = LockName::new(&self.lock);
        let lock = lock.or_else(|error| SECTION.wrong("lock", error.to_string()))?;
        let settle = match self.settle.as_str() {
            "never" => None,
            _ if !cfg!(target_os = "linux") => {
                let reason = "only Linux can stop retransmitting an abandoned write in time. On \
                              this system, set it to \"never\"";
                return SECTION.wrong("settle", reason);
            }
            text => Some(duration("settle", text)?),
        };
        let answer_timeout = match self.answer_timeout.as_deref() {
            Some(text) => duration("answer_timeout", text)?,
            None => ANSWER_TIMEOUT_DEFAULT,
        };
        let defaults = || READS_DEFAULT.map(str::to_owned).to_vec();
        let reads = self.reads.unwrap_or_else(defaults);
        let is_method = |method: &String| {
            !method.is_empty() && method.bytes().all(|byte| byte.is_ascii_uppercase())
        };
        if !reads.iter().all(is_method) {
            return SECTION.wrong(
                "reads",
                "write HTTP methods in capital letters, as in [\"GET\"]",
            );
        }
        if let Some(bad) = self
            .final_statuses
            .iter()
            .find(|s| !(200..600).contains(*s))
        {
            return SECTION.wrong(
                "final_statuses",
                format!("{bad} is not an HTTP status from 200 to 599"),
            );
        }
        Ok(HttpConfig {
            ca: match server.encrypted {
                false => None,
                true => Some(authorities(dir, self.ca)?),
            },
            host: server.host,
            port: server.port,
            authority: server.authority,
            tls: match server.encrypted {
                false => UpstreamTls::Disable,
                true => UpstreamTls::VerifyFull,
            },
            lock,
            settle,
            answer_timeout,
            reads,
            hosts: self.hosts,
            forward_tickets: self.forward_tickets,
            eager: self.eager,
            needs_precondition: self.preconditions == Preconditions::Required,
            final_statuses: self.final_statuses,
            control: self.control.map(|path| dir.join(path)),
            rules: path_rules(guards, &self.free)?,
        })
    }
}

fn authorities(dir: &Path, given: Option<PathBuf>) -> Result<PathBuf, Wrong> {
    if let Some(given) = given {
        return Ok(dir.join(given));
    }
    server::system_authorities().or_else(|reason| SECTION.wrong("ca", reason))
}

fn duration(field: &str, text: &str) -> Result<Duration, Wrong> {
    match lockd_runtime::durations::parse(text) {
        Ok(time) if !time.is_zero() => Ok(time),
        Ok(_) => SECTION.wrong(field, "must be longer than zero"),
        Err(error) => SECTION.wrong(field, error),
    }
}

fn path_rules(guards: &[RawGuard], free: &[String]) -> Result<PathRules, Wrong> {
    if guards.is_empty() {
        let reason = "no path is under guard: add [[guard]] with `path` and `lock`";
        return wrong("guard", reason);
    }
    let in_field = |field: &'static str| {
        move |reason| Wrong {
            field: field.into(),
            reason,
        }
    };
    let guard = |guard: &RawGuard| match (&guard.path, &guard.key, &guard.keys, &guard.table) {
        (Some(path), None, None, None) => {
            PathGuard::parse(path, &guard.lock).map_err(in_field("guard.path"))
        }
        _ => wrong(
            "guard",
            "with [http], each rule must have `path` and `lock`",
        ),
    };
    let guards = guards.iter().map(guard).collect::<Result<Vec<_>, _>>()?;
    let free = free
        .iter()
        .map(|text| Free::parse(text))
        .collect::<Result<Vec<_>, _>>();
    PathRules::new(guards, free.map_err(in_field("http.free"))?).map_err(in_field("guard.path"))
}

#[cfg(test)]
mod tests {
    use gateway_core::config::{Config, ConfigError, Kinds, Policy};

    use super::*;
    use crate::KIND;

    fn parse(text: &str) -> Result<Config, ConfigError> {
        static KINDS: Kinds = &[&KIND];
        Config::parse(Path::new("/etc/gateway/gateway.toml"), text, KINDS)
    }

    const HTTP: &str = r#"
        listen = "127.0.0.1:0"
        [http]
        url = "http://files.example:9000"
        lock = "gateways/files"
        settle = "30s"
        free = ["POST /orders"]
        [[guard]]
        path = "/orders/{id}"
        lock = "orders/{id}"
        [cell]
        client_config = "client.toml"
    "#;

    fn http(text: &str) -> HttpConfig {
        parse(text)
            .unwrap()
            .upstream
            .get::<HttpConfig>()
            .unwrap()
            .clone()
    }

    #[test]
    fn changing_the_rules_needs_a_restart() {
        let change = |from, to| {
            let next = parse(&HTTP.replace(from, to)).unwrap();
            parse(HTTP).unwrap().blocking_change(&next)
        };
        let rules = Some("`[[guard]]` or `http.free`");
        assert_eq!(change("\"orders/", "\"sales/"), rules);
        assert_eq!(change("POST /orders", "POST /sales"), rules);
        let reads = "reads = [\"REPORT\"]\nsettle";
        assert_eq!(change("settle", reads), Some("`http.reads`"));
        assert_eq!(change("9000", "9001"), None);
    }

    #[test]
    fn the_http_section_is_parsed() {
        let config = http(HTTP);
        assert_eq!((config.host.as_str(), config.port), ("files.example", 9000));
        assert_eq!(config.authority, "files.example:9000");
        assert_eq!(config.settle, Some(Duration::from_secs(30)));
        assert_eq!(config.rules.count(), 1);
        assert!(!config.needs_precondition && !config.forward_tickets);
        let never = HTTP.replace("\"30s\"", "\"never\"\npreconditions = \"required\"");
        assert_eq!(
            (http(&never).settle, http(&never).needs_precondition),
            (None, true)
        );
        let ipv6 = http(&HTTP.replace("files.example:9000", "[::1]"));
        assert_eq!((ipv6.host.as_str(), ipv6.port), ("::1", 80));
        let tls = HTTP.replace(
            "http://files.example:9000\"",
            "https://files.example\"\nca = \"ca\"",
        );
        let tls = http(&tls);
        assert_eq!((tls.port, tls.tls), (443, UpstreamTls::VerifyFull));
        assert_eq!(tls.ca, Some(PathBuf::from("/etc/gateway/ca")));
        let observe = format!("policy = \"observe\"\n{HTTP}");
        assert_eq!(parse(&observe).unwrap().policy, Policy::Observe);
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (from, to, named) in [
            ("http://files", "ftp://files", "http.url"),
            ("http://files", "http://user@files", "http.url"),
            (":9000", ":9000/base", "http.url"),
            ("lock = \"gateways/files\"", "lock = \"\"", "http.lock"),
            ("lock = \"gateways/files\"", "", "lock"),
            ("settle = \"30s\"", "", "settle"),
            ("\"30s\"", "\"soon\"", "http.settle"),
            ("\"30s\"", "\"0s\"", "http.settle"),
            (
                "settle",
                "answer_timeout = \"x\"\nsettle",
                "http.answer_timeout",
            ),
            ("settle", "reads = [\"get\"]\nsettle", "http.reads"),
            (
                "settle",
                "final_statuses = [99]\nsettle",
                "http.final_statuses",
            ),
            ("POST /orders", "/orders", "http.free"),
            ("path = ", "key = ", "guard"),
            ("/orders/{id}\"", "/orders/*\"", "guard.path"),
        ] {
            assert!(HTTP.contains(from), "{from}");
            let error = parse(&HTTP.replacen(from, to, 1)).unwrap_err().to_string();
            assert!(error.contains(named), "{named}: {error}");
        }
        let rule = "[[guard]]\npath = \"/orders/7\"\nlock = \"a\"\n";
        let twice = parse(&format!("{HTTP}{rule}")).unwrap_err().to_string();
        assert!(twice.contains("may name one path"), "{twice}");
    }
}
