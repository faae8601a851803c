//! Turns the outcomes of logins and queries into a verdict with its remedy. Does no I/O.

use lockd_protocol::login::PREFIX;

use super::answer::{Error, ErrorKind, Staleness};
use super::{Absent, Address, unavailable, unusable};
use crate::cli::{CHECK_FAILED, Failure, UNREACHABLE};

/// Judges the old holder's query and login after a handover. Returns its connection's fate.
pub(super) fn of_handover(
    first: &Address,
    next: &Address,
    late_query: Result<(), Error>,
    late_login: Result<(), Error>,
) -> Result<&'static str, Failure> {
    let (at, next) = (&first.endpoint, &next.endpoint);
    match (late_query, late_login) {
        (_, Ok(())) => Err(failed(format!(
            "{at} accepts a holder that has lost its lock. Run `gateway check` for it"
        ))),
        (Ok(()), _) => Err(failed(format!(
            "the old connection at {at} still works after a successor's login at {next}. All \
             gateways behind this URL must lead to the same database. Run `gateway check` for each"
        ))),
        (Err(query), Err(login)) => match (query.kind, login.kind) {
            (ErrorKind::Stale(_), ErrorKind::Stale(_)) => Ok("refused (FN001)"),
            (ErrorKind::Ended, ErrorKind::Stale(_)) => Ok("ended"),
            (_, ErrorKind::Stale(_)) => Err(disturbed(first, &query)),
            _ => Err(disturbed(first, &login)),
        },
    }
}

/// Fails if the job might later reach an unchecked server at one of these addresses. Otherwise
/// returns a note for each: `localhost` often has an address on which nothing listens.
pub(super) fn of_absent(absent: &[Absent]) -> Result<Vec<String>, Failure> {
    let unchecked = absent.iter().filter(|it| !it.is_vacant_loopback);
    let unchecked = Vec::from_iter(unchecked.map(|it| it.description.as_str()));
    if unchecked.is_empty() {
        let note = |it: &Absent| format!("nothing listens at {}", it.description);
        return Ok(absent.iter().map(note).collect());
    }
    Err(Failure {
        code: UNREACHABLE,
        message: format!(
            "the check is incomplete: cannot reach {}. The other addresses passed, but the job's \
             driver may choose any. Start a gateway at each address and repeat this check, or give \
             the job a URL with only the addresses of gateways",
            unchecked.join(", ")
        ),
    })
}

/// Explains why the lock's current holder could not log in.
pub(super) fn of_failed_login(address: &Address, error: &Error) -> Failure {
    let at = &address.endpoint;
    let with_cause = |text: String| failed(format!("{text}.\nThe error was: {error}"));
    // A gateway removes the prefix, so a server behind one can neither see it nor object to it.
    let is_direct = error.message.contains(PREFIX) || address.without_lock.is_ok();
    match error.kind {
        ErrorKind::Stale(Staleness::BelowMark) => with_cause(format!(
            "the fence behind {at} remembers the higher tokens of another cell. Run `gateway \
             check`, which names the remedy"
        )),
        ErrorKind::Stale(Staleness::NotGranted) => with_cause(format!(
            "the gateway at {at} belongs to another cell: it does not know the lock that this \
             client holds. Set LOCKD_CONFIG to a client.toml of the gateway's cell, with the same \
             `cell` and `[[prefix]]` tables as the gateway's"
        )),
        ErrorKind::NoFence => with_cause(format!(
            "the gateway at {at} cannot use its fence or its cell. Run `gateway check` there, and \
             `gateway install` if the fence is missing. If the gateway may read only some locks, \
             name a free one of those in --lock"
        )),
        ErrorKind::NeedsLock | ErrorKind::Unfenceable => {
            with_cause(format!("the gateway at {at} cannot fence this login"))
        }
        ErrorKind::Denied if is_direct => with_cause(format!(
            "{at} is no gateway, but the server's own port or a pooler: it does not understand \
             the lock in the user name. Put the gateway's `listen` address into the URL"
        )),
        ErrorKind::Settings => unusable(format!("cannot log in at {at}: {error}")),
        _ => unavailable(format!("cannot log in at {at}: {error}")),
    }
}

/// Reports an error that shows neither a working fence nor a missing one.
pub(super) fn disturbed(address: &Address, error: &Error) -> Failure {
    unavailable(format!(
        "a connection at {} failed unexpectedly ({error}). See the gateway's log, and try again",
        address.endpoint
    ))
}

/// Says whether the job's user can avoid the fence at this address.
pub(super) fn without_lock(user: &str, address: &Address) -> String {
    let at = &address.endpoint;
    match &address.without_lock {
        Ok(()) => format!(
            "{user} can also log in without a lock at {at}, and is then not fenced. If only jobs \
             have this user, list it in `fenced_users` under [postgres] or [mysql] in each \
             gateway.toml, and reload the gateways. The server's own port still admits it."
        ),
        Err(error) if error.kind == ErrorKind::NeedsLock => format!(
            "{user} cannot log in without a lock at {at} (FN002). Other gateways and the server's \
             own port may still allow that."
        ),
        Err(error) => format!("cannot tell whether {user} needs a lock at {at}: {error}"),
    }
}

fn failed(reason: String) -> Failure {
    Failure {
        code: CHECK_FAILED,
        message: format!("the check failed: {reason}"),
    }
}

#[cfg(test)]
mod tests {
    use gateway_core::config::Endpoint;

    use super::ErrorKind::{Denied, Ended, NoFence, Other, Stale, Unreachable};
    use super::*;

    #[test]
    fn an_absent_address_prevents_a_pass_unless_it_is_vacant_on_loopback() {
        let absent = |description: &str, is_vacant_loopback| Absent {
            description: description.into(),
            is_vacant_loopback,
        };
        let notes = of_absent(&[absent("local", true)]).ok();
        assert_eq!(notes.unwrap(), ["nothing listens at local"]);
        let failure = of_absent(&[absent("local", true), absent("remote", false)]).unwrap_err();
        assert_eq!(failure.code, UNREACHABLE);
        assert!(failure.message.contains("cannot reach remote."));
    }

    #[test]
    fn a_pass_needs_a_stopped_connection_and_a_stale_login() {
        let at = Address {
            endpoint: Endpoint::new("db", 6543),
            without_lock: Ok(()),
        };
        let stale = Stale(Staleness::BelowMark);
        let errors = [stale, Ended, NoFence, Denied, Unreachable, Other].map(Err);
        let outcomes = [&errors[..], &[Ok(())]].concat();
        let error = |kind| Error::new(kind, "");
        let mut passes = Vec::new();
        for &query in &outcomes {
            for &login in &outcomes {
                let verdict = of_handover(&at, &at, query.map_err(error), login.map_err(error));
                passes.extend(verdict.is_ok().then_some((query, login)));
            }
        }
        assert_eq!(passes, [(Err(stale), Err(stale)), (Err(Ended), Err(stale))]);
    }
}
