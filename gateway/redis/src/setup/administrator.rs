//! Logs in to a Redis server as the administrator that `--admin` names, and words the failures of
//! `install` and `uninstall` for the operator.

use gateway_core::config::{Endpoint, Sources, UpstreamTls, Url, variable};
use gateway_core::net::upstream::{CallError, InstallError};

use crate::config::RedisConfig;
use crate::wire::link::{self, Link};

/// A failure of `install` or `uninstall`. The conversion to [`InstallError`] builds its message.
pub(crate) struct SetupError {
    cause: InstallError,
    /// The failed step, if the message must name one of several nodes.
    step: Option<Box<NodeStep>>,
}

/// A step that `install` or `uninstall` performs on each node before it changes any of them.
pub(crate) enum NodeStep {
    Login(Endpoint),
    Preflight(Endpoint),
}

impl SetupError {
    pub(crate) fn at(step: NodeStep, cause: InstallError) -> SetupError {
        let step = Some(Box::new(step));
        SetupError { cause, step }
    }
}

impl From<InstallError> for SetupError {
    fn from(cause: InstallError) -> SetupError {
        SetupError { cause, step: None }
    }
}

impl From<CallError> for SetupError {
    fn from(cause: CallError) -> SetupError {
        InstallError::Call(cause).into()
    }
}

impl From<SetupError> for InstallError {
    fn from(SetupError { cause, step }: SetupError) -> InstallError {
        let error = advise_administrator(cause);
        match step.as_deref() {
            None => error,
            Some(NodeStep::Login(node)) => InstallError::Missing(format!(
                "cannot log in to the node {node} ({error}): every node needs the same \
                 administrator; remove a node that is gone from `host`, or with `SENTINEL RESET`; \
                 nothing was changed"
            )),
            Some(NodeStep::Preflight(node)) => InstallError::Missing(format!("{node}: {error}")),
        }
    }
}

/// Connects as an administrator, whose password may be percent-encoded, as in any URL.
pub(crate) async fn connect_by_url(
    config: &RedisConfig,
    admin: Option<&str>,
) -> Result<Link, InstallError> {
    let Some(url) = admin else {
        return Ok(Link::own(config).await?);
    };
    let mut encrypted = config.clone();
    if url.starts_with("rediss://") {
        // Never send a password in the clear if the URL asks for TLS.
        encrypted.tls = config.tls.max(rediss_mode(config.ca.is_some()));
    }
    let target = &link::target(&encrypted)?;
    let (user, password) = credentials(url).ok_or_else(|| {
        let form = "write redis://user:password@host (user and password may be left out)";
        InstallError::Url(form.into())
    })?;
    let Some(password) = password else {
        let names = ["REDISCLI_AUTH", "VALKEYCLI_AUTH"];
        let found = names.iter().find_map(|name| Some((name, variable(name)?)));
        return match found {
            Some((name, password)) => match Link::connect(target, &user, Some(&password)).await {
                // The caller goes on to the host's next address after this error.
                Err(error @ CallError::Dial(_)) => Err(error.into()),
                linked => {
                    linked.map_err(|error| InstallError::authentication(error, &Sources::of(name)))
                }
            },
            None if user == "default" => Ok(Link::connect(target, &user, None).await?),
            // `redis-cli` takes a lone word before the `@` for the password, so do not guess.
            None => Err(InstallError::Url(
                "set REDISCLI_AUTH to the password, or write redis://user:password@host".into(),
            )),
        };
    };
    let decoded = decoded(&password);
    match Link::connect(target, &user, Some(&decoded)).await {
        // The password may be unencoded, and merely contain something like `%41`.
        Err(CallError::NotInstalled { .. }) if decoded != password => {
            Ok(Link::connect(target, &user, Some(&password)).await?)
        }
        linked => Ok(linked?),
    }
}

/// Advises passing `--admin` if the server has refused a login or a command. [`Link`] advises
/// running `install` instead, which is only right while the gateway serves.
fn advise_administrator(error: InstallError) -> InstallError {
    let reason = error.causes().iter().find_map(|cause| match cause {
        CallError::NotInstalled { reason, .. } if link::is_denied(reason) => Some(reason),
        _ => None,
    });
    let Some(reason) = reason else {
        return error;
    };
    let sources = match &error {
        InstallError::Authentication { sources, .. } => sources.as_str(),
        _ => "",
    };
    InstallError::Missing(format!(
        "the server refused this user ({reason}); name an administrator in --admin, as \
         redis://user@host, with the password in REDISCLI_AUTH{sources}"
    ))
}

/// Returns the TLS mode of a `rediss://` URL. `redis-cli` verifies the server's authority, but not
/// its name.
fn rediss_mode(has_authorities: bool) -> UpstreamTls {
    if has_authorities {
        return UpstreamTls::VerifyCa;
    }
    tracing::warn!("rediss:// cannot verify the server without its authorities: set redis.ca");
    UpstreamTls::Require
}

/// Returns the user and the still encoded password of a URL.
fn credentials(url: &str) -> Option<(String, Option<String>)> {
    let url = Url::split(url).filter(|url| matches!(url.scheme, "redis" | "rediss"))?;
    let user = Some(url.user()).filter(|user| !user.is_empty());
    let password = url.password().map(str::to_owned);
    Some((decoded(user.unwrap_or("default")), password))
}

/// Percent-decodes a text. Returns it unchanged if the result is not UTF-8.
fn decoded(text: &str) -> String {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();
    decoded.map_or_else(|_| text.to_owned(), |decoded| decoded.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_admin_url_has_an_optional_login() {
        let some = |user: &str, password: &str| Some((user.into(), Some(password.into())));
        assert_eq!(
            credentials("redis://root:a@b@127.0.0.1:6379"),
            some("root", "a@b")
        );
        assert_eq!(credentials("rediss://:secret@h"), some("default", "secret"));
        assert_eq!(
            credentials("redis://127.0.0.1"),
            Some(("default".into(), None))
        );
        assert_eq!(credentials("http://x"), None);
        assert_eq!(credentials("redis://root@h"), Some(("root".into(), None)));
        assert_eq!(credentials("redis://a%40b:x%y@h"), some("a@b", "x%y"));
        assert_eq!(decoded("a%20b%25c"), "a b%c");
        for plain in ["50%off", "a%", "%ff"] {
            assert_eq!(decoded(plain), plain);
        }
    }
}
