//! Has a server save its users to its `aclfile`. They are only in its memory otherwise, so a
//! restart would undo `install` or `uninstall`.
//!
//! `CONFIG REWRITE` is no alternative. It resets the mode of the configuration file, copies
//! passwords into it, and repeats users from other places, after which the server does not start.

use gateway_core::config::{Endpoint, UpstreamTls};
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::findings::quoted;

use super::preflight::Obstacle;
use crate::wire::link::Link;
use crate::wire::resp::Value;

/// The steps with which an operator saves the users.
pub(crate) const HOW_TO_SAVE: &str = "with an `aclfile`, run `ACL SAVE` as an administrator; \
    otherwise store the lines of `ACL LIST` wherever the server's users are defined";

/// Returns whether the server has an `aclfile`, or `None` if it does not answer `CONFIG GET`.
pub(crate) async fn has_file(link: &mut Link) -> Result<Option<bool>, CallError> {
    Ok(link.setting("aclfile").await?.map(|it| !it.is_empty()))
}

/// Saves the users, and returns the reason if the server cannot. That is no error, because the
/// users are in effect anyway.
pub(crate) async fn save(link: &mut Link) -> Result<Option<String>, CallError> {
    if has_file(link).await? == Some(false) {
        return Ok(Some("the server has no `aclfile`".into()));
    }
    Ok(match link.try_ask(&["ACL", "SAVE"]).await? {
        Value::Error(reason) => Some(reason),
        _ => None,
    })
}

/// Describes a server that cannot save its users, with the commands by which `administrator` gives
/// it a file. The directory must be private, because each save resets the file's mode.
pub(crate) fn obstacle(
    reason: &str,
    server: &Endpoint,
    tls: UpstreamTls,
    administrator: &str,
) -> Obstacle {
    let tls = match tls >= UpstreamTls::Require {
        true => " --tls",
        false => "",
    };
    let (host, port, user) = (quoted(&server.host), server.port, quoted(administrator));
    let remedy = format!(
        "either give the server an `aclfile` that it can write. Take any other steps first, and \
         then run this as the server's account, in its `dir`, with the password in REDISCLI_AUTH:\n\
         mkdir -p -m 700 acl && redis-cli -h {host} -p {port}{tls} --user {user} ACL LIST \
         >acl/users.acl && grep -c '^user default' acl/users.acl\n\
         continue only if that prints 1, because an empty file disables `requirepass`. Remove \
         each `user` from the server's configuration and command line, add `aclfile \
         acl/users.acl`, and restart the server\n\
         or set fence = \"data\" in [redis], which needs no users\n\
         or repeat this command with --users-unsaved, and save the users yourself"
    );
    let what = format!("the users cannot be saved ({reason}), so a restart would undo the fence");
    (what, remedy)
}

/// Warns that the `aclfile` may be read-only. Only `ACL SAVE` shows that, and it rewrites the file,
/// so an installation that stops anyway does not try it.
pub(crate) fn untested() -> Obstacle {
    let what = "the next run also stops if the server cannot write its `aclfile`";
    let remedy = "if that file is read-only, add --users-unsaved, and save the users yourself";
    (what.into(), remedy.into())
}
