//! Decides from one round of probes which server to use. No I/O.

use super::{Probe, Role};
use crate::config::Endpoint;
use crate::net::upstream::ErrorReply;

/// The latest result of probing one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Report {
    Answered(Probe),
    /// The server answers on an existing connection, but the address takes no new ones: a server or
    /// load balancer is shutting down, or drops connections because it is full.
    Lingering(Probe),
    /// The server is up, but refuses the gateway's login or query. Contains the reason, and the
    /// server's error if it has sent one.
    Refused(String, Option<ErrorReply>),
    Unreachable(String),
    /// The server has not answered the probe yet.
    Late {
        was_primary: bool,
        /// Whether the probe has taken so long that another address of the server is preferred.
        is_overdue: bool,
    },
}

/// The server that the gateway uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub(crate) endpoint: Endpoint,
    pub incarnation: String,
}

/// The outcome of probing all servers once. Each variant without a primary contains the reason, for
/// clients and the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Choice {
    Primary(Found),
    /// Some servers answer, and none takes writes.
    Standbys(String),
    /// No server answers a probe, but one is up and refuses the gateway's login or query. Also
    /// contains the errors that the servers have sent.
    Refused(String, Vec<ErrorReply>),
    /// No server answers a probe.
    Unreachable(String),
    /// More than one server takes writes.
    Several(String),
}

impl Report {
    pub(super) fn is_primary(&self) -> bool {
        matches!(self, Report::Answered(probe) if probe.role == Role::Primary)
    }

    fn in_words(&self) -> &str {
        match self {
            Report::Answered(probe) => match probe.role {
                Role::Primary => "takes writes",
                Role::ReadOnly => "is read-only",
                Role::Standby => "is a standby that takes no writes",
            },
            Report::Lingering(_) => "takes no new connections",
            Report::Refused(reason, _) | Report::Unreachable(reason) => reason,
            Report::Late { .. } => "has not answered yet",
        }
    }
}

/// Chooses the primary among the probed addresses of `hosts` configured hosts. `last` is the
/// previous choice.
pub(super) fn choose(
    last: Option<&Choice>,
    hosts: usize,
    reports: &[(&Endpoint, &Report)],
) -> Choice {
    let current = match last {
        Some(Choice::Primary(found)) => Some(found),
        _ => None,
    };
    let with_role = |role: Role, is_lingering: bool| -> Vec<Found> {
        let answers = reports.iter().filter_map(|(endpoint, report)| {
            let probe = match (report, is_lingering) {
                (Report::Answered(probe), false) | (Report::Lingering(probe), true) => probe,
                _ => return None,
            };
            (probe.role == role).then(|| Found {
                endpoint: (*endpoint).clone(),
                incarnation: probe.incarnation.clone(),
            })
        });
        answers.collect()
    };
    let (writable, lingering) = (
        with_role(Role::Primary, false),
        with_role(Role::Primary, true),
    );
    let read_only = [false, true]
        .map(|it| with_role(Role::ReadOnly, it))
        .concat();
    let only = one_server(&writable, current);
    if only.is_none() && !writable.is_empty() {
        let all: Vec<_> = writable.iter().map(|it| it.endpoint.to_string()).collect();
        return Choice::Several(format!(
            "several servers take writes ({}), so the gateway uses none: stop or demote all but \
             one",
            all.join(", ")
        ));
    }
    // If several servers were writable, keep reporting that while one of them is slow to answer a
    // probe: it may still be a primary.
    let is_late_primary = |report: &Report| {
        matches!(
            report,
            Report::Late {
                was_primary: true,
                ..
            }
        )
    };
    if let Some(several @ Choice::Several(_)) = last
        && reports.iter().any(|(_, report)| is_late_primary(report))
    {
        return several.clone();
    }
    let of_current = reports.iter().find_map(|(endpoint, report)| {
        current
            .filter(|it| it.endpoint == **endpoint)
            .and(Some(*report))
    });
    // Keep the current primary if it answers a probe late or refuses it: an overloaded server still
    // serves its sessions.
    let is_undecided = matches!(of_current, Some(Report::Late { .. } | Report::Refused(..)));
    // Do not hop between the addresses of a slow server.
    let is_slow = matches!(
        of_current,
        Some(Report::Late {
            is_overdue: false,
            ..
        })
    );
    let is_same = |found: &&Found| current.is_some_and(|it| it.incarnation == found.incarnation);
    let standbys = with_role(Role::Standby, false);
    let is_alone = hosts == 1 && standbys.is_empty();
    let chosen = only
        .filter(|found| !(is_slow && is_same(found)))
        .or(current.filter(|_| is_undecided))
        .or(one_server(&lingering, current))
        .or(one_server(&read_only, current).filter(|_| is_alone));
    if let Some(found) = chosen {
        return Choice::Primary(found.clone());
    }
    let describe = |(endpoint, report): &(&Endpoint, &Report)| match report {
        Report::Answered(_) | Report::Late { .. } => format!("{endpoint} {}", report.in_words()),
        _ => format!("{endpoint}: {}", report.in_words()),
    };
    let all: Vec<_> = reports.iter().map(describe).collect();
    let is_refused = reports.iter().any(|it| matches!(it.1, Report::Refused(..)));
    // A server that refuses the login may well be the primary.
    let summary = match is_refused {
        true => "a server refuses the login or the probe",
        false => "there is no primary",
    };
    let reason = format!("{summary}: {}", all.join("; "));
    let causes = reports.iter().filter_map(|(_, report)| match report {
        Report::Refused(_, reply) => reply.clone(),
        _ => None,
    });
    match standbys.is_empty() && read_only.is_empty() {
        true if is_refused => Choice::Refused(reason, causes.collect()),
        true => Choice::Unreachable(reason),
        false => Choice::Standbys(reason),
    }
}

/// Returns one of the probed addresses, preferably the one in use, if they all lead to the same
/// server.
fn one_server<'a>(all: &'a [Found], current: Option<&Found>) -> Option<&'a Found> {
    let first = all.first()?;
    let is_one = all.iter().all(|it| it.incarnation == first.incarnation);
    let kept = all.iter().find(|it| Some(*it) == current);
    is_one.then_some(kept.unwrap_or(first))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::topology::Replicas;
    use crate::net::upstream::CallError;

    fn answer(incarnation: &str, role: Role) -> Report {
        let incarnation = incarnation.to_owned();
        Report::Answered(Probe {
            incarnation,
            role,
            is_in_recovery: false,
            replicas: Replicas::Unlogged,
        })
    }

    /// Returns, for each round of probes, the port of the chosen primary or the reason why there is
    /// none.
    fn play(hosts: usize, rounds: &[[Report; 2]]) -> Vec<String> {
        let endpoints = [Endpoint::new("db", 1), Endpoint::new("db", 2)];
        let mut last = None;
        let round = |reports: &[Report; 2]| {
            let reports: Vec<_> = endpoints.iter().zip(reports).collect();
            let choice = choose(last.as_ref(), hosts, &reports);
            match last.insert(choice) {
                Choice::Primary(found) => found.endpoint.port.to_string(),
                Choice::Standbys(_) => "standbys".to_owned(),
                Choice::Refused(..) => "refused".to_owned(),
                Choice::Unreachable(_) => "unreachable".to_owned(),
                Choice::Several(_) => "several".to_owned(),
            }
        };
        rounds.iter().map(round).collect()
    }

    fn down() -> Report {
        Report::Unreachable("refused".into())
    }

    const LATE: Report = Report::Late {
        was_primary: true,
        is_overdue: false,
    };

    #[test]
    fn the_one_writable_server_is_chosen() {
        let rounds = [
            [answer("a", Role::Primary), answer("b", Role::Standby)],
            [answer("a", Role::ReadOnly), answer("b", Role::Standby)],
            [down(), down()],
            [answer("a", Role::ReadOnly), answer("b", Role::Primary)],
        ];
        assert_eq!(play(2, &rounds), ["1", "standbys", "unreachable", "2"]);
    }

    #[test]
    fn two_primaries_are_unused_until_one_is_gone() {
        let rounds = [
            [answer("a", Role::Primary), answer("b", Role::Primary)],
            [LATE, answer("b", Role::Primary)],
            [down(), answer("b", Role::Primary)],
        ];
        assert_eq!(play(2, &rounds), ["several", "several", "2"]);
    }

    #[test]
    fn two_addresses_of_one_server_are_one_primary() {
        let rounds = [
            [down(), answer("a", Role::Primary)],
            [answer("a", Role::Primary), answer("a", Role::Primary)],
        ];
        assert_eq!(play(1, &rounds), ["2", "2"]);
    }

    #[test]
    fn only_an_overdue_address_is_left_for_another_of_the_same_server() {
        let overdue = Report::Late {
            was_primary: true,
            is_overdue: true,
        };
        let rounds = [answer("a", Role::Primary), LATE, overdue];
        let rounds = rounds.map(|first| [first, answer("a", Role::Primary)]);
        assert_eq!(play(1, &rounds), ["1", "1", "2"]);
    }

    #[test]
    fn a_slow_primary_is_kept_until_another_appears() {
        let rounds = [
            [answer("a", Role::Primary), answer("b", Role::Standby)],
            [
                Report::Refused("full".into(), None),
                answer("b", Role::Standby),
            ],
            [LATE, answer("b", Role::Standby)],
            [LATE, answer("b", Role::Primary)],
            [LATE, answer("b", Role::Primary)],
        ];
        assert_eq!(play(2, &rounds), ["1", "1", "1", "2", "2"]);
    }

    #[test]
    fn a_refusal_keeps_the_error_of_the_server() {
        let reply = CallError::coded("denied", 1045).reply().cloned();
        let refused = Report::Refused("denied".into(), reply.clone());
        let [one, other] = [Endpoint::new("db", 1), Endpoint::new("db", 2)];
        let choice = choose(None, 2, &[(&one, &down()), (&other, &refused)]);
        assert!(matches!(choice, Choice::Refused(_, causes) if causes == reply.as_slice()));
    }

    #[test]
    fn a_read_only_server_is_used_only_when_alone() {
        let rounds = [[down(), answer("a", Role::ReadOnly)]];
        assert_eq!(play(1, &rounds), ["2"]);
        assert_eq!(play(2, &rounds), ["standbys"]);
        assert_eq!(
            play(1, &[[down(), answer("a", Role::Standby)]]),
            ["standbys"]
        );
    }
}
