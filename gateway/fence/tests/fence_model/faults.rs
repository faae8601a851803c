//! The guarantees that the model of the fence checks.

/// A violation of one of the fence's guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fault {
    /// A write takes effect after a higher token of its lock was admitted.
    StaleEffect,
    /// A write takes effect after any statement under a higher token, even a read.
    EffectBehindRead,
    /// A write of the newest admitted holder is refused, although no other session blocks it.
    ValidHolderRefused,
    /// The fence terminates the connection of the newest holder.
    ValidHolderEnded,
    /// A write takes effect although its snapshot lacks a write under a lower token.
    MissedWrite,
}

impl Fault {
    pub(crate) const ALL: [Fault; 5] = [
        Fault::StaleEffect,
        Fault::EffectBehindRead,
        Fault::ValidHolderRefused,
        Fault::ValidHolderEnded,
        Fault::MissedWrite,
    ];

    pub(crate) fn property(self) -> &'static str {
        match self {
            Fault::StaleEffect => "no write takes effect after a higher token was admitted",
            Fault::EffectBehindRead => "no write takes effect behind a read under a higher token",
            Fault::ValidHolderRefused => "the newest holder is not refused",
            Fault::ValidHolderEnded => "the newest holder is not ended",
            Fault::MissedWrite => "a writer's snapshot has all writes under lower tokens",
        }
    }
}

/// From every state the newest holder can still be admitted, if nothing more goes wrong.
pub(crate) const LIVE: &str = "the newest holder can be admitted";
