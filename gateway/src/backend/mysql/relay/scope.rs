//! Decides when to set `@fence_scope`, which tells a client that its tickets fence whole
//! transactions. Setting it takes a round trip, so only clients that read it pay. No I/O.

pub(super) const SET: &str = "set @fence_scope = 'transaction'";

#[derive(Debug, Default)]
pub(crate) struct Scope {
    /// Whether the session's transactions can be fenced, and the variable does not say so yet.
    pub(crate) is_due: bool,
    /// Whether a command has named the variable. A prepared statement may read it later.
    is_wanted: bool,
}

impl Scope {
    pub(super) fn new(is_due: bool) -> Scope {
        Scope {
            is_due,
            is_wanted: false,
        }
    }

    /// Returns whether the variable must be set before this command.
    pub(super) fn is_needed_by(&mut self, payload: &[u8]) -> bool {
        const NAME: &[u8] = b"fence_scope";
        if !self.is_wanted && payload.contains(&b'@') {
            let mut names = payload.split(|byte| *byte == b'@');
            self.is_wanted = names.any(|it| {
                it.get(..NAME.len())
                    .is_some_and(|it| it.eq_ignore_ascii_case(NAME))
            });
        }
        self.is_due && self.is_wanted
    }
}
