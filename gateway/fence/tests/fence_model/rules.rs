//! The rules of the fence, each of which can be switched off to see what breaks.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// A write locks its session's rows in the fence until its transaction ends.
    WritesLockTheirRows,
    /// The admission of a higher token waits for the row locks of older writers.
    AdvanceWaitsForWriters,
    /// The admission of a higher token revokes the write rights of every session that has a lower
    /// one.
    AdvanceTakesRights,
    /// A token below the mark is refused.
    LowerTokensAreStale,
    /// If one of the tickets that a session carries goes stale, it may not write under the others.
    WhatIsStaleIsStaleAsAWhole,
    /// A gateway presents a session's tickets only when the session has nothing in flight.
    PresentedWhenIdle,
    /// Statements after a ticket are held back until the ticket is admitted.
    HeldUntilAdmitted,
    /// A command that releases tickets names the admission that it undoes, so it cannot undo a
    /// later one.
    GivingBackNamesTheRegistration,
    /// A gateway terminates a broken admin connection in the server before it uses another one.
    BrokenLinksAreEnded,
    /// Writers are terminated only for a token that has already raised the mark above theirs.
    OnlyTheClosedAreEvicted,
    /// After a restart the server knows that it may have forgotten marks.
    EraEndsWithTheServer,
    /// The cell's answer counts only in the era in which it was requested.
    AnswersAreOfTheEra,
    /// The gateway asks the cell about tokens after the fence's era has begun, not before.
    TheCellIsAskedAfterwards,
    /// Marks are removed only together with raising the floor above them.
    MarksAreRemovedBelowTheFloor,
    /// An admission commits on the gateway's connection, so the client's rollback cannot undo it.
    AdmissionsCommitApart,
    /// The trigger looks up passes in the writer's snapshot, which refuses a snapshot that is older
    /// than the admission.
    PassesAreReadFromTheSnapshot,
    /// A batch admits no ticket that needs the cell's confirmation.
    BatchesRespectTheHorizon,
    /// A batch of admissions is rolled back if a session whose rights it would revoke has a write
    /// in flight.
    BatchesYieldToWriters,
    /// A batch of admissions has at most one ticket of each lock, because it revokes lower tokens
    /// without seeing its own entries.
    BatchesNameNoLockTwice,
    /// If the gateway's connection for batched admissions breaks, it is terminated in the server
    /// before the batch's sessions continue.
    BrokenBatchLinksAreEnded,
    /// The cleanup of old marks removes only those whose token is at most the horizon.
    SweepsRaiseTheHorizon,
    /// A sweep of old marks begins a new era, which voids the cell's earlier answers about grants,
    /// and removes only marks of earlier eras.
    SweepsBeginAnEra,
    /// The cleanup of old marks removes no mark whose token is still granted.
    SweepsSpareHolders,
    /// An admission reads the era and the horizon after it has locked its marks.
    TheHorizonIsReadUnderTheLock,
}

impl Rule {
    pub(crate) const ALL: [Rule; 24] = [
        Rule::WritesLockTheirRows,
        Rule::AdvanceWaitsForWriters,
        Rule::AdvanceTakesRights,
        Rule::LowerTokensAreStale,
        Rule::WhatIsStaleIsStaleAsAWhole,
        Rule::PresentedWhenIdle,
        Rule::HeldUntilAdmitted,
        Rule::GivingBackNamesTheRegistration,
        Rule::BrokenLinksAreEnded,
        Rule::OnlyTheClosedAreEvicted,
        Rule::EraEndsWithTheServer,
        Rule::AnswersAreOfTheEra,
        Rule::TheCellIsAskedAfterwards,
        Rule::MarksAreRemovedBelowTheFloor,
        Rule::AdmissionsCommitApart,
        Rule::PassesAreReadFromTheSnapshot,
        Rule::BatchesRespectTheHorizon,
        Rule::BatchesYieldToWriters,
        Rule::BatchesNameNoLockTwice,
        Rule::BrokenBatchLinksAreEnded,
        Rule::SweepsRaiseTheHorizon,
        Rule::SweepsBeginAnEra,
        Rule::SweepsSpareHolders,
        Rule::TheHorizonIsReadUnderTheLock,
    ];
}

/// The safety rules that the model enforces: all except those in `off`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rules {
    pub(crate) off: &'static [Rule],
}

impl Rules {
    pub(crate) fn on(self, rule: Rule) -> bool {
        !self.off.contains(&rule)
    }
}
