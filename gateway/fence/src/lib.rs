//! The fence's decision logic: the rights that tickets give, and the steps of an admission.
//!
//! Pure: no sockets, no clock, no runtime. Timeouts, the database and the cell are inputs.

#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod admission;
pub mod continuity;
pub mod limits;
pub mod order;
pub mod refusal;
pub mod set;
pub mod tickets;
mod verified;
pub mod verifiers;

#[cfg(feature = "sim")]
use lockd_protocol::planted;

use lockd_protocol::types::Token;

/// How a presented token compares with a fence's mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenOrder {
    /// The token is lower than the mark: a newer holder has been admitted.
    Stale { needed: Token },
    /// The token equals the mark, so it was admitted before.
    Current,
    /// The token is higher than the mark, or there is no mark yet: the mark must be raised first.
    Newer,
}

/// Compares a presented token with the highest one admitted so far, if any.
#[must_use]
pub fn standing(mark: Option<Token>, presented: Token) -> TokenOrder {
    match mark {
        Some(needed) if presented < needed => TokenOrder::Stale { needed },
        Some(mark) if presented == mark => TokenOrder::Current,
        _ => TokenOrder::Newer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_mark_itself_is_current() {
        assert_eq!(standing(None, Token(1)), TokenOrder::Newer);
        assert_eq!(standing(Some(Token(5)), Token(5)), TokenOrder::Current);
        assert_eq!(standing(Some(Token(5)), Token(6)), TokenOrder::Newer);
        let stale = TokenOrder::Stale { needed: Token(5) };
        assert_eq!(standing(Some(Token(5)), Token(4)), stale);
    }
}
