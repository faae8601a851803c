//! Decides from a running gateway's report whether `gateway setup` has succeeded. No I/O.

use std::fmt::Display;

use gateway_core::config::Config;
use gateway_core::process::in_use;
use lockd_runtime::status_socket::InUse;
use tokio::net::unix::UCred;

use crate::cli::running::{Running, pending_restart};
use crate::cli::{CHECK_FAILED, CONFIG, Failure, UNREACHABLE};

/// The state that the gateway should reach.
pub(super) struct Expected<'a> {
    pub(super) config: &'a Config,
    /// The gateway's unit, or `None` without systemd.
    pub(super) unit: Option<&'a str>,
    /// Whether the unit ran before this command.
    pub(super) was_active: bool,
    pub(super) reload: Reload,
    /// Whether this command has reached the cell, so that the gateway must reach it too.
    pub(super) needs_cell: bool,
}

/// The reload that a report must reflect.
#[derive(Clone, Copy)]
pub(super) enum Reload {
    /// No gateway answered before, so any that answers now has just read its file.
    Needless,
    /// The reload that follows this number of earlier ones, in this process.
    After(u64, UCred),
    /// A gateway ran, but could not be asked or signalled.
    Untracked,
}

pub(super) enum Verdict {
    Works {
        summary: String,
        warning: Option<String>,
    },
    /// The gateway could not be examined, which deserves this warning.
    Unconfirmed(String),
    /// The gateway's next reload or probe may end this failure.
    NotYet(Failure),
    Fails(Failure),
}

impl Expected<'_> {
    pub(super) fn judge(&self, running: &Running) -> Verdict {
        let (listen, restart) = (&self.config.listen, self.restart());
        let outdated = running.outdated(self.config);
        let outdated = outdated.map(|what| format!("{what}.\n{restart}"));
        match (running, self.reload) {
            (Running::Own(it, now), Reload::After(count, then))
                if *now == then && it.reloads <= count =>
            {
                Verdict::NotYet(self.fault(CHECK_FAILED, "has not finished its reload"))
            }
            (Running::Own(it, _), Reload::Needless | Reload::After(..)) => {
                self.judge_own(it, outdated)
            }
            // A reload drops a connection to the status socket that it finds in flight.
            (Running::Other(_) | Running::Unidentified | Running::Absent, Reload::After(..)) => {
                Verdict::NotYet(self.fault(CHECK_FAILED, "has stopped answering"))
            }
            (Running::Other(it), _) if it.server != in_use::server(&self.config.upstream) => {
                let message = format!(
                    "another gateway listens on {listen}, and uses {:?}. Stop that gateway, or \
                     change `listen`",
                    it.server
                );
                Verdict::Fails(Failure {
                    code: CONFIG,
                    message,
                })
            }
            (Running::Other(_), _) => Verdict::Unconfirmed(format!(
                "the gateway on {listen} was started with another configuration file, so it was \
                 not checked"
            )),
            (Running::Absent, _) if self.was_active => self.needs_restart(format_args!(
                "the running gateway needs a restart, because it does not listen on {listen}"
            )),
            (Running::Absent, _) => Verdict::Unconfirmed(format!(
                "no gateway runs yet on {listen}. Start it, and repeat this command to check it"
            )),
            _ => Verdict::Unconfirmed(outdated.unwrap_or_else(|| {
                format!(
                    "the gateway on {listen} cannot be asked what it uses. Check that it runs \
                     under the account lockd, and repeat this command"
                )
            })),
        }
    }

    fn judge_own(&self, gateway: &InUse, warning: Option<String>) -> Verdict {
        let InUse { listen, server, .. } = gateway;
        if let Some(file) = &gateway.unreadable {
            Verdict::Fails(unreadable(file))
        } else if let Some(what) = pending_restart(gateway) {
            self.needs_restart(what)
        } else if gateway.reload_failed || *server != in_use::server(&self.config.upstream) {
            let what = format!("has not applied its configuration file, and still uses {server}");
            Verdict::Fails(self.fault(CHECK_FAILED, &what))
        } else if !gateway.server_works {
            Verdict::NotYet(self.fault(UNREACHABLE, &format!("cannot use its server {server}")))
        } else if self.needs_cell && !gateway.cell_works {
            let what = "cannot use the cell, although this command could";
            Verdict::NotYet(self.fault(UNREACHABLE, what))
        } else {
            let summary = format!("the running gateway listens on {listen}, and uses {server}");
            Verdict::Works { summary, warning }
        }
    }

    fn needs_restart(&self, what: impl Display) -> Verdict {
        Verdict::Fails(Failure {
            code: CHECK_FAILED,
            message: format!("{what}.\n{}", self.restart()),
        })
    }

    fn restart(&self) -> String {
        let advice = "A restart ends running jobs. While none runs, restart the gateway, and then \
                      repeat this command";
        match self.unit {
            Some(unit) => format!("{advice}:\nsystemctl restart {unit}"),
            None => advice.to_owned(),
        }
    }

    /// Builds a failure whose cause is only in the log, because a status quotes no error.
    fn fault(&self, code: u8, what: &str) -> Failure {
        let mut message = format!("the running gateway {what}. Its log has the reason");
        message.extend(self.unit.map(|unit| format!(":\njournalctl -u {unit}")));
        Failure { code, message }
    }
}

pub(super) fn unreadable(file: impl Display) -> Failure {
    Failure {
        code: CHECK_FAILED,
        message: format!(
            "the gateway's account cannot read {file}. Give the account lockd access to that file \
             and its directories, as with `chown lockd:`, and repeat this command"
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::kinds::KINDS;

    /// Judges a healthy gateway's report after `change`. Returns the kind of verdict and its text.
    fn judged(change: fn(&mut InUse, &mut Expected<'_>)) -> String {
        let text = "listen = '1'\n[postgres]\nurl = 'postgres://gw@db/shop'\n\
                    [cell]\nclient_config = 'client.toml'";
        let config = Config::parse(Path::new("gateway.toml"), text, KINDS).unwrap();
        let (socket, _other) = tokio::net::UnixStream::pair().unwrap();
        let peer = socket.peer_cred().unwrap();
        let mut expected = Expected {
            config: &config,
            unit: Some("unit"),
            was_active: true,
            reload: Reload::After(1, peer),
            needs_cell: true,
        };
        let mut report = InUse {
            build: in_use::build(),
            server: "db:5432/shop".into(),
            server_works: true,
            cell_works: true,
            reloads: 2,
            ..InUse::default()
        };
        change(&mut report, &mut expected);
        match expected.judge(&Running::Own(report, peer)) {
            Verdict::Works { warning, .. } => format!("works{}", warning.unwrap_or_default()),
            Verdict::Unconfirmed(warning) => format!("warns: {warning}"),
            Verdict::NotYet(it) => format!("waits {}: {}", it.code, it.message),
            Verdict::Fails(it) => format!("fails {}: {}", it.code, it.message),
        }
    }

    #[tokio::test]
    async fn only_a_fresh_and_healthy_report_passes() {
        assert_eq!(judged(|_, _| {}), "works");
        for (verdict, start) in [
            (judged(|it, _| it.reloads = 1), "waits 1"),
            (judged(|it, _| it.server_works = false), "waits 3"),
            (judged(|it, _| it.cell_works = false), "waits 3"),
            (judged(|it, _| it.reload_failed = true), "fails 1"),
            (judged(|it, _| it.is_draining = true), "fails 1"),
            (judged(|it, _| it.server = "old".into()), "fails 1"),
            (
                judged(|it, _| it.unreadable = Some("key".into())),
                "fails 1",
            ),
            (judged(|_, it| it.reload = Reload::Untracked), "warns"),
        ] {
            assert!(verdict.starts_with(start), "{verdict}");
        }
    }

    #[tokio::test]
    async fn a_gateway_need_not_reach_a_cell_that_is_down() {
        let verdict = judged(|it, expected| (it.cell_works, expected.needs_cell) = (false, false));
        assert_eq!(verdict, "works");
    }

    #[tokio::test]
    async fn another_build_passes_with_the_command_for_a_restart() {
        let verdict = judged(|it, _| it.build = "0.0.1".into());
        assert!(verdict.starts_with("works") && verdict.contains("outdated"));
        assert!(verdict.ends_with("\nsystemctl restart unit"));
    }
}
