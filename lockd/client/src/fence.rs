//! Recognises the gateway's refusals among the errors of database drivers.

use crate::error::ErrorKind;

/// The reason why a gateway refused a ticket or a write.
///
/// ```
/// use lockd_client::FenceRefusal;
///
/// assert_eq!(FenceRefusal::from_sqlstate("FN001"), Some(FenceRefusal::Stale));
/// assert_eq!(FenceRefusal::from_sqlstate("23505"), None);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FenceRefusal {
    /// `FN001`: the lock is lost. Stop, and acquire it again before you repeat the work.
    #[error(
        "FN001: a newer holder of the lock has been admitted; stop the work, and acquire the lock \
         again"
    )]
    Stale,
    /// `FN002`: a guard rule covers the data, and no presented ticket covers the write. Without
    /// such a rule, a write without a ticket succeeds.
    #[error(
        "FN002: the write needs the ticket of a lock that covers it; acquire that lock, and \
         present its ticket first"
    )]
    NoTicket,
    /// `FN003`: the ticket is forged, of another cell, or of a shared lock.
    #[error(
        "FN003: the ticket is not valid for this gateway; present the unaltered ticket of an \
         exclusive lock from the gateway's cell"
    )]
    InvalidTicket,
    /// `FN004`: the fence cannot decide now. This is the only refusal that is worth a retry.
    #[error("FN004: the gateway cannot check the ticket now; try again")]
    Unavailable,
    /// `FN005`: the ticket has the wrong form or place, or the session cannot be fenced.
    #[error(
        "FN005: a ticket cannot be presented here; present it before the transaction's first \
         statement, and see the database driver's error for other causes"
    )]
    Misplaced,
}

impl FenceRefusal {
    /// Classifies a SQLSTATE of PostgreSQL, MariaDB or MySQL. Returns `None` for the database's own
    /// errors.
    ///
    /// The fence also ends the session of a stale writer that blocks a newer one. The driver then
    /// reports `57P01` or a closed connection, as it does for a restart of the server: use
    /// [`LockGuard::is_lost_after`](crate::LockGuard::is_lost_after) to distinguish the two.
    #[must_use]
    pub fn from_sqlstate(code: &str) -> Option<FenceRefusal> {
        match code {
            "FN001" => Some(FenceRefusal::Stale),
            "FN002" => Some(FenceRefusal::NoTicket),
            "FN003" => Some(FenceRefusal::InvalidTicket),
            "FN004" => Some(FenceRefusal::Unavailable),
            "FN005" => Some(FenceRefusal::Misplaced),
            _ => None,
        }
    }

    /// Classifies the text of a Redis error, as the gateway sends it (`FENCED FN001 ..`) or as a
    /// driver prints it.
    #[must_use]
    pub fn from_redis_error(text: &str) -> Option<FenceRefusal> {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric());
        let words = words.filter(|word| !word.is_empty());
        let code = words.skip_while(|word| *word != "FENCED").nth(1)?;
        FenceRefusal::from_sqlstate(code)
    }

    /// Returns whether the refused operation may be retried as it is.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            FenceRefusal::Unavailable => ErrorKind::Retry,
            _ => ErrorKind::Definite,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_is_classified_in_all_its_forms() {
        for code in ["FN001", "FN002", "FN003", "FN004", "FN005"] {
            let refusal = FenceRefusal::from_sqlstate(code).unwrap();
            assert!(refusal.to_string().starts_with(code));
            assert_eq!(refusal.kind() == ErrorKind::Retry, code == "FN004");
            for text in [
                format!("-FENCED {code} why"),
                format!("\"FENCED\": {code} why"),
            ] {
                assert_eq!(FenceRefusal::from_redis_error(&text), Some(refusal));
            }
        }
    }

    #[test]
    fn errors_of_redis_itself_are_not_refusals() {
        for text in ["", "FENCED", "NOPERM no access to FN001", "FENCED FN999"] {
            assert_eq!(FenceRefusal::from_redis_error(text), None, "{text}");
        }
    }
}
