//! Tells a silence, after which a check of tickets may be repeated, from a verdict.

use lockd_fence::refusal::Refusal;

/// The reason why tickets have not passed the check against a failback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Unconfirmed {
    /// No term is in effect, because the server is silent, slow or read-only.
    SilentServer(String),
    /// The lock service has given no answer.
    SilentCell(String),
    /// A verdict, which no repetition changes.
    Refused(Refusal),
}

impl From<Unconfirmed> for Refusal {
    fn from(unconfirmed: Unconfirmed) -> Refusal {
        match unconfirmed {
            Unconfirmed::SilentServer(reason) | Unconfirmed::SilentCell(reason) => {
                Refusal::Unavailable(reason)
            }
            Unconfirmed::Refused(refusal) => refusal,
        }
    }
}
