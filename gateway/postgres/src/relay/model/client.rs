//! The actions of the model, and the messages in which a client sends them.

use std::fmt;

use crate::relay::conversations::statements::split;
use crate::wire::messages::{bind, execute, frontend, message, parse, query};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// One or more statements.
    Sql(&'static str),
    SetLocal(&'static str),
    SetConfig(&'static str),
    /// Presents a ticket for the session, which the gateway refuses.
    SetSession,
    /// Sends a Sync.
    EndUnit,
    /// Stays idle until the relay's timer fires.
    Pause,
    /// Another gateway admits the successor while the client is idle.
    Handover,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framing {
    /// A Query for each action.
    Queries,
    OneQuery,
    /// The extended protocol, with a Sync after each action.
    Units,
    /// The extended protocol with only a Flush, so that the next flight continues the unit.
    OpenUnit,
}

/// Actions that the client sends without waiting for an answer.
pub(super) struct Flight {
    pub(super) actions: Vec<Action>,
    pub(super) bytes: Vec<u8>,
    framing: Framing,
}

impl Action {
    /// Whether the action can be sent in each framing, and together with others.
    pub(super) fn is_statement(self) -> bool {
        matches!(self, Action::Sql(_) | Action::SetSession) || self.local_ticket().is_some()
    }

    pub(super) fn local_ticket(self) -> Option<&'static str> {
        match self {
            Action::SetLocal(ticket) | Action::SetConfig(ticket) => Some(ticket),
            _ => None,
        }
    }

    fn text(self) -> String {
        match self {
            Action::Sql(sql) => sql.into(),
            Action::SetLocal(it) => format!("set local fence.ticket = '{it}'"),
            Action::SetConfig(it) => format!("select set_config('fence.ticket', '{it}', true)"),
            Action::SetSession => "set fence.ticket = 's'".into(),
            Action::EndUnit | Action::Pause | Action::Handover => String::new(),
        }
    }

    fn extended(self) -> Vec<u8> {
        let run = |sql: &str, values: &[&str]| {
            [
                parse(b"", sql.as_bytes()),
                bind(b"", b"", values),
                execute(b""),
            ]
            .concat()
        };
        match self {
            Action::SetConfig(it) => run("select set_config('fence.ticket', $1, true)", &[it]),
            _ => split(&self.text())
                .iter()
                .flat_map(|it| run(it, &[]))
                .collect(),
        }
    }
}

impl Flight {
    pub(super) fn new(actions: &[Action], framing: Framing) -> Flight {
        let [sync, flush] = [frontend::SYNC, frontend::FLUSH].map(|it| message(it, b""));
        let texts = Vec::from_iter(actions.iter().map(|it| it.text()));
        let extended = Vec::from_iter(actions.iter().map(|it| it.extended()));
        let bytes = match (actions, framing) {
            ([Action::Pause | Action::Handover], _) => Vec::new(),
            ([Action::EndUnit], _) => sync,
            (_, Framing::Queries) => texts.iter().flat_map(|it| query(it)).collect(),
            (_, Framing::OneQuery) => query(&texts.join("; ")),
            (_, Framing::Units) => [extended.join(&sync[..]), sync].concat(),
            (_, Framing::OpenUnit) => [extended.concat(), flush].concat(),
        };
        Flight {
            actions: actions.to_vec(),
            bytes,
            framing,
        }
    }

    /// Splits the bytes behind the first action's unit, if another unit follows.
    pub(super) fn split(&self) -> Option<(&[u8], &[u8])> {
        let ([first, _], Framing::Queries | Framing::Units) = (&self.actions[..], self.framing)
        else {
            return None;
        };
        Some(
            self.bytes
                .split_at(Flight::new(&[*first], self.framing).bytes.len()),
        )
    }
}

impl fmt::Display for Flight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?}", self.framing, self.actions)
    }
}
