//! The facts about an SQL server's fence and users that decide whether `gateway setup` may proceed.

use std::cmp::Ordering;

use lockd_protocol::types::Token;

/// The state of a fence. A server without one has no rules, no version, and the token 0.
pub struct Installed {
    pub has_rules: bool,
    pub observes: bool,
    /// The fence's version, compared with the one that this program installs.
    pub version: Option<Ordering>,
    pub highest: Token,
}

/// The reason why jobs cannot log in under a lock as a certain user.
#[derive(Clone, Copy)]
pub enum Unfit {
    Missing,
    Administrator,
    Superuser,
    CannotLogIn,
}
