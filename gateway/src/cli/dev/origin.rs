//! Tells the fence of a trial from one that `gateway install` has made, on which jobs may rely.

use crate::cli::{CONFIG, Failure};

/// The command that has made a server's fence.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Only `gateway dev`, or there is no fence yet.
    Trial,
    /// `gateway install`, possibly after a trial, or something that cannot be recognised.
    Other,
}

impl Origin {
    pub(super) fn new(is_trial: bool) -> Origin {
        if is_trial {
            Origin::Trial
        } else {
            Origin::Other
        }
    }

    /// Builds the refusal of a trial without rules on a server that already has a fence.
    pub(super) fn refuse_to_replace(self, place: &str, has_guards: bool) -> Failure {
        let (kind, remedy) = match self {
            Origin::Trial if has_guards => (
                "with guard rules",
                "Repeat the earlier trial's command, or add --uninstall to it",
            ),
            Origin::Trial => (
                "from a trial that ran as another user",
                "Put that trial's administrator into the URL, not your application's user",
            ),
            Origin::Other => (
                "for another gateway",
                "Use `gateway serve` with that fence's configuration",
            ),
        };
        refusal(format!(
            "{place} already has a fence {kind}, which this command would replace. Nothing was \
             changed. {remedy}"
        ))
    }

    /// Tells the user how to undo an installation.
    pub(super) fn how_to_remove(self) -> &'static str {
        match self {
            Origin::Trial => "to remove them, run this command again with --uninstall",
            Origin::Other => "the fence was there before, so only `gateway uninstall` removes it",
        }
    }
}

/// The state of a server before a trial.
pub(super) struct Existing {
    pub(super) origin: Origin,
    /// Whether the fence may serve gateways of another cell.
    pub(super) has_other_gateways: bool,
    pub(super) has_guards: bool,
}

pub(super) fn refusal(message: String) -> Failure {
    Failure {
        code: CONFIG,
        message,
    }
}
