//! Tries TLS with each remote server whose mode the file leaves to the gateway, before a command
//! relies on that mode.
//!
//! A gateway can start without its pooler, its replicas and some of its Sentinels. Without this
//! step it would replace a working gateway, and only then fail at those servers.

use std::io::ErrorKind;

use tokio::task::JoinSet;

use super::{Reading, Role, hosts};
use crate::config::{Config, UpstreamTls};
use crate::net::tasks::{Boxed, SpawnBoxed as _};
use crate::net::upstream::{CallError, DialError};
use crate::process::ServeError;

/// A server that the gateway must verify by default, and cannot.
#[derive(Debug, thiserror::Error)]
#[error(
    "{reason}\n\
     A server on another machine is verified, unless [{section}] has `tls`. Add the first of \
     these that works there:\n\
     ca = \"ca.pem\"      # verifies the server with the certificates in this file\n\
     tls = \"verify-ca\"  # together with `ca`: verifies the certificate, but not its name\n\
     tls = \"require\"    # encrypts, and does not verify the server\n\
     tls = \"disable\"    # does not encrypt"
)]
pub struct Unverified {
    pub reason: String,
    section: &'static str,
}

/// Fails if a server does not pass the verification that applies by default. A server that is down
/// is no error here.
pub fn require_verified(config: &Config) -> Boxed<'_, Result<(), ServeError>> {
    Box::pin(async move {
        if config.upstream.default_tls().is_empty() {
            return Ok(());
        }
        let mut reading = JoinSet::new();
        for host in hosts(config).await {
            if let Some(role) = host.by_default {
                config.require_stated_tls(&config.listen, UpstreamTls::VerifyFull)?;
                reading.spawn_boxed(async move { (role, host.read().await) });
            }
        }
        let read = reading.join_all().await.into_iter();
        let all = read.flat_map(|(role, all)| all.into_iter().map(move |it| (role, it)));
        first_failure(&Vec::from_iter(all)).map_or(Ok(()), |it| Err(it.into()))
    })
}

fn first_failure(all: &[(Role, Reading)]) -> Option<Unverified> {
    let has_verified = |role| all.iter().any(|(of, it)| *of == role && it.chain.is_ok());
    all.iter().find_map(|(role, reading)| {
        let error = reading.chain.as_ref().err()?;
        // If a server in the same role has TLS, a stall is the more likely cause of silence.
        let may_be_plain = role.is_silent_without_tls && !has_verified(*role);
        let is_failure = error.is_tls_failure()
            || matches!(error, CallError::Tls(_))
            || (may_be_plain && is_unanswered(error));
        let mut reason = format!("cannot verify the server at {}: {error}", reading.server);
        if let CallError::Dial(DialError::NoTls { advice, .. }) = error {
            reason = reason.replace(advice, "");
        }
        let section = role.section;
        is_failure.then_some(Unverified { reason, section })
    })
}

fn is_unanswered(error: &CallError) -> bool {
    let CallError::Dial(DialError::Connect { source, .. }) = error else {
        return error.is_timeout();
    };
    [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset].contains(&source.kind())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: Role = Role::of_section("server");
    const POOLER: Role = Role::of_section("pooler");
    const NODE: Role = Role {
        is_silent_without_tls: true,
        ..SERVER
    };
    const SENTINEL: Role = Role {
        name: "Sentinel",
        ..NODE
    };

    fn stops(servers: &[(Role, bool)]) -> bool {
        let reading = |&(role, answers): &(Role, bool)| {
            let chain = answers.then(Vec::new).ok_or(CallError::Timeout);
            let server = String::new();
            (role, Reading { server, chain })
        };
        first_failure(&Vec::from_iter(servers.iter().map(reading))).is_some()
    }

    #[test]
    fn silence_counts_as_missing_tls_only_if_no_redis_server_in_that_role_has_tls() {
        assert!(stops(&[(SENTINEL, false)]));
        assert!(stops(&[(SENTINEL, true), (NODE, false)]));
        assert!(!stops(&[(NODE, true), (NODE, false)]));
        assert!(!stops(&[(SERVER, false), (POOLER, false)]));
    }
}
