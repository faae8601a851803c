//! Decides when to set `@fence_scope`, which tells a client that its tickets fence whole
//! transactions. Setting it takes a round trip, so only clients that read it pay.

use crate::wire::command::Command;
use crate::wire::statement::names_variable;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Scope {
    #[default]
    Unwanted,
    /// A command has named the variable. If it is a preparation, a later command reads the value.
    Wanted,
    Set,
}

impl Scope {
    pub(super) fn look_at(&mut self, command: Command<'_>) {
        if *self == Scope::Unwanted && names_variable(command.payload(), "fence_scope") {
            *self = Scope::Wanted;
        }
    }
}
