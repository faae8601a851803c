//! The gateway's own messages to clients: refusals in the form of server errors.

use gateway_core::admission::login;
use gateway_core::net::locality::{UNPROVEN, UNPROVEN_REMEDY};
use gateway_core::telemetry;
use lockd_fence::refusal::Refusal;

use super::packet;

/// The error code of the gateway's refusals: ER_SIGNAL_EXCEPTION, which the fence's triggers raise
/// too. The SQLSTATE identifies the refusal.
const FENCE: u16 = 1644;
const NOT_SUPPORTED: u16 = 1235;
const UNKNOWN_STATEMENT: u16 = 1243;
const DENIED: u16 = 1045;
const HANDSHAKE: u16 = 1043;
const INSECURE: u16 = 3159;
const PASSWORD_EXPIRED: u16 = 1862;

// `gateway verify` of any release recognises these two refusals by their texts, because other
// causes have the same codes.
pub const TLS_REQUIRED: &str = "this gateway takes encrypted connections only; connect with TLS";
pub const CLIENT_UNSAFE: &str = "the server takes this account's password over a protected \
    connection only (caching_sha2_password): connect to the gateway with TLS";

/// Why the gateway refuses a command instead of forwarding it to the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The command presents a ticket in an unsupported form.
    Misplaced,
    /// The command presents a ticket for the session. The gateway then closes the connection, so
    /// that a client which ignores the error cannot continue as an ordinary writer.
    SessionTicket,
    /// The command contains a statement that would run after the end of the transaction for which
    /// tickets were presented.
    PastTransaction,
    /// The command may write, and the session's own table locks block the release of expired
    /// tickets.
    UnderTableLocks,
    /// The command may write, and expired tickets could not be released.
    NotReleased,
    /// The transaction's tickets have been revoked.
    Tickets(Refusal),
    /// A lock of the login was lost.
    Login(Refusal),
    /// The command's tickets were lost, with the reason and the remedy.
    Lost(&'static str),
    /// The command may write to this tenant's schema, in which a table lacks its guard.
    Unguarded(String),
    Xa,
    /// The command starts replication, or copies the server's data.
    Replication,
    /// A command refers to the last prepared statement, whose preparation was refused.
    NotPrepared,
    /// The command changes the session's user to the gateway's own account.
    OwnAccount,
}

/// Why the gateway refuses to serve a session.
pub(crate) enum Unwelcome {
    /// The session's account could disable the fence with these privileges.
    Superuser(String),
    OwnAccount,
    /// The client connected without TLS, which the configuration requires.
    Unencrypted,
    /// The client is on another machine, and the server has checked no secret of it.
    Unproven,
    /// The client is on another machine, and an expired password hides how its account logs in.
    PasswordExpired,
    Refusal(Refusal),
    /// The refusal of a login under a lock, or of one that needs a lock.
    Login(Refusal),
}

/// The refusal for a ticket in an unsupported form.
pub(crate) const MISPLACED: Refusal = Refusal::Misplaced(
    "the gateway does not accept this form of the statement that sets the ticket",
);

const PAST_TRANSACTION: Refusal = Refusal::Misplaced(
    "this message continues after the end of the transaction that has the tickets; send its \
     statements separately",
);

pub(crate) const AFTER_SNAPSHOT: Refusal = Refusal::Misplaced(
    "the transaction may have a snapshot from before the last holder's commit; present tickets \
     before its first read or write, or use READ COMMITTED",
);

pub(crate) const AFTER_WRITE: Refusal = Refusal::Misplaced(
    "the transaction has written under its tickets, so it can only add to them; present the \
     earlier ones too",
);

/// Encodes a refusal of the fence as an error packet.
pub(crate) fn refusal(sequence: u8, refusal: &Refusal) -> Vec<u8> {
    let hint = match refusal {
        _ if *refusal == PAST_TRANSACTION => {
            "None of them was run. With autocommit, each statement is a transaction; a login \
             under the lock fences the whole connection."
        }
        _ if *refusal == MISPLACED => {
            "Send SET @fence_transaction_ticket = '...' alone, as a plain statement, at the start \
             of a transaction."
        }
        _ if *refusal == Refusal::SESSION_TICKET => {
            "Send SET @fence_transaction_ticket = '...' after BEGIN, in every transaction. It \
             fences only that one."
        }
        // The other reasons name their own remedy.
        Refusal::Misplaced(_) => "The tickets were not admitted.",
        other => other.hint(),
    };
    let text = format!("{refusal}. {hint} ({})", refusal.code());
    packet::error(sequence, FENCE, refusal.code(), &text)
}

/// Encodes the error for a session that ends during a command which the server has begun to run.
pub(crate) fn unknown_outcome(sequence: u8, reason: &Refusal) -> Vec<u8> {
    let text = format!(
        "the gateway has closed this session before the server answered, so whether the last \
         statement took effect is not known: {reason}"
    );
    packet::error(sequence, FENCE, "08006", &text)
}

/// Builds the error packet for a refused command.
pub(crate) fn refused(sequence: u8, why: Refused) -> Vec<u8> {
    match why {
        Refused::Misplaced => refusal(sequence, &MISPLACED),
        Refused::SessionTicket => refusal(sequence, &Refusal::SESSION_TICKET),
        Refused::PastTransaction => refusal(sequence, &PAST_TRANSACTION),
        Refused::Tickets(why) => refusal(sequence, &why),
        Refused::Login(why) => unwelcome(sequence, &Unwelcome::Login(why)).0,
        Refused::Lost(reason) => {
            let text = format!("the statement was not run, because {reason} (FN002)");
            packet::error(sequence, FENCE, "FN002", &text)
        }
        Refused::UnderTableLocks => packet::error(
            sequence,
            FENCE,
            "FN002",
            "the transaction that had the tickets has ended, and this session still locks a \
             guarded table. Present the tickets again, or send UNLOCK TABLES before other writes. \
             (FN002)",
        ),
        Refused::NotReleased => packet::error(
            sequence,
            FENCE,
            "FN004",
            "the statement was not run, because the tickets of this session's last transaction \
             could not be released (does another session hold LOCK TABLES .. WRITE on a guarded \
             table?). Try again. (FN004)",
        ),
        Refused::Unguarded(schema) => {
            let text = format!(
                "the statement was not run, because a table of {schema} is not under guard. Wait \
                 for the end of its restore, or ask the operator to run `gateway install`. (FN004)"
            );
            packet::error(sequence, FENCE, "FN004", &text)
        }
        Refused::Xa => packet::error(
            sequence,
            NOT_SUPPORTED,
            "0A000",
            "XA transactions are refused under a ticket, and on a server under guard: a prepared \
             one outlives the session whose ticket covers it. Commit in one phase.",
        ),
        Refused::Replication => packet::error(
            sequence,
            NOT_SUPPORTED,
            "0A000",
            "replication does not go through the gateway; connect to the server itself",
        ),
        Refused::OwnAccount => unwelcome(sequence, &Unwelcome::OwnAccount).0,
        Refused::NotPrepared => packet::error(
            sequence,
            UNKNOWN_STATEMENT,
            "HY000",
            "the prepared statement does not exist, because the gateway refused to prepare it; see \
             the error of that PREPARE",
        ),
    }
}

/// A refusal of the fence that the server has sent to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerRefusal {
    code: String,
    text: String,
    resource: String,
    lock: String,
}

impl ServerRefusal {
    /// Whether an error packet begins like a refusal from the fence's triggers.
    fn is_one(payload: &[u8]) -> bool {
        let [low, high] = FENCE.to_le_bytes();
        payload.starts_with(&[packet::ERR, low, high, b'#', b'F', b'N'])
    }

    /// Reads an error of the fence's triggers.
    pub(crate) fn read(payload: &[u8]) -> Option<ServerRefusal> {
        let body = payload
            .get(4..)
            .filter(|_| ServerRefusal::is_one(payload))?;
        let (code, text) = body.split_at_checked(5)?;
        let text = String::from_utf8_lossy(text).into_owned();
        let code = String::from_utf8_lossy(code).into_owned();
        let words = text.strip_suffix(&format!(" ({code})")).unwrap_or(&text);
        let (resource, lock) = names_in(words).unwrap_or_default();
        Some(ServerRefusal {
            code,
            resource: resource.to_owned(),
            lock: lock.to_owned(),
            text,
        })
    }

    pub(crate) fn as_refusal(&self) -> telemetry::Refused<'_> {
        telemetry::Refused {
            code: &self.code,
            resource: &self.resource,
            lock: &self.lock,
            text: &self.text,
        }
    }
}

/// Returns the table and the lock in a trigger's message, each empty if the message has none.
fn names_in(message: &str) -> Option<(&str, &str)> {
    const OF_ROW: &str = " needs the ticket of lock ";
    if let Some(rest) = message.strip_prefix("stale ticket: ") {
        return Some(("", rest.split_once(", of lock ")?.1));
    }
    if let Some(rest) = message.strip_prefix("a null in a column of ") {
        return Some((rest.rsplit_once(" names no lock of ")?.1, ""));
    }
    let rest = message.strip_prefix("a write to ")?;
    let (table, rest) = split_name(rest, &[OF_ROW, " needs a ticket of "]);
    let rest = rest.strip_prefix(OF_ROW).unwrap_or_default();
    let endings = [" and has none", " and has only tickets of other locks: "];
    Some((table, split_name(rest, &endings).0))
}

/// Splits a text before the first of the phrases that can follow a name. Names may contain spaces,
/// and a trigger cuts a long message anywhere, even within such a phrase.
fn split_name<'a>(text: &'a str, phrases: &[&str]) -> (&'a str, &'a str) {
    let mut splits = text.match_indices(' ').map(|(at, _)| text.split_at(at));
    let begins = |rest: &str, phrase: &str| rest.starts_with(phrase) || phrase.starts_with(rest);
    let split = splits.find(|(_, rest)| phrases.iter().any(|phrase| begins(rest, phrase)));
    split.unwrap_or((text, ""))
}

/// Builds the error packet and the log message for a refused session.
pub(crate) fn unwelcome(sequence: u8, why: &Unwelcome) -> (Vec<u8>, String) {
    match why {
        Unwelcome::Superuser(rights) => {
            let text = format!(
                "this account could switch the fence off ({rights}) and is refused here: let \
                 backups and administrators connect to the server itself, grant such rights on \
                 single databases, or see `allow_superusers` in the gateway's configuration"
            );
            (packet::error(sequence, DENIED, "28000", &text), text)
        }
        Unwelcome::OwnAccount => {
            let text = "the gateway does not relay logins as its own account; give the application \
                        an account of its own";
            (packet::error(sequence, DENIED, "28000", text), text.into())
        }
        Unwelcome::Unencrypted => {
            let error = packet::error(sequence, INSECURE, "HY000", TLS_REQUIRED);
            (error, TLS_REQUIRED.into())
        }
        Unwelcome::Unproven => {
            let text = format!("{UNPROVEN}, or could accept by its socket. {UNPROVEN_REMEDY}");
            (packet::error(sequence, DENIED, "28000", &text), text)
        }
        Unwelcome::PasswordExpired => {
            let text = "this account's password has expired. Change it on the server itself, or \
                        through the gateway from the gateway's machine; until then the gateway \
                        cannot tell whether the server has checked a password";
            let error = packet::error(sequence, PASSWORD_EXPIRED, "HY000", text);
            (error, text.into())
        }
        Unwelcome::Refusal(why) => (refusal(sequence, why), why.to_string()),
        Unwelcome::Login(why) => {
            let (code, (text, hint)) = (why.code(), login::explain(why));
            let message = format!("{text}. {hint} ({code})");
            (packet::error(sequence, FENCE, code, &message), text)
        }
    }
}

/// Adds the remedy to the server's error packet about a connection limit.
pub(crate) fn with_room_made(error: &[u8]) -> Vec<u8> {
    let hint = b". The gateway has shut out any earlier holder of this lock. Connect again.";
    let sequence = packet::header(error).map_or(0, |header| header.sequence);
    let payload = error.get(packet::HEADER_BYTES..).unwrap_or_default();
    packet::packet(sequence, &[payload, hint].concat())
}

/// Builds the error packet for a login that could not be relayed to the server.
pub(crate) fn no_session(sequence: u8, text: &str) -> Vec<u8> {
    packet::error(sequence, HANDSHAKE, "08S01", text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trigger_refusals_are_distinguished_from_other_errors() {
        let read = |state: &str, text: &str| {
            let error = packet::error(1, FENCE, state, text);
            ServerRefusal::read(&error[packet::HEADER_BYTES..])
        };
        let text = "stale ticket: token 5 was shown, 7 is needed, of lock orders/1";
        assert_eq!(read("FN001", text).unwrap().lock, "orders/1");
        let text = "a write to shop.orders needs a ticket of orders/%, and has none";
        assert_eq!(read("FN002", text).unwrap().resource, "shop.orders");
        assert_eq!(read("45000", "a write to"), None);
    }

    #[test]
    fn names_with_spaces_are_read_from_whole_and_cut_messages() {
        let (table, lock) = ("shop.order lines", "a and has b");
        let of_row = format!("a write to {table} needs the ticket of lock {lock}");
        let of_table = format!("a write to {table} needs a ticket of kind of lock %, and has none");
        let null = format!("a null in a column of a {{b}} names no lock of {table}");
        let stale = format!("stale ticket: token 5 was shown, 7 is needed, of lock {lock}");
        for (message, names) in [
            (format!("{of_row} and has none"), (table, lock)),
            (
                format!("{of_row} and has only tickets of other locks: x y"),
                (table, lock),
            ),
            (format!("{of_row} and has on"), (table, lock)),
            (of_row, (table, lock)),
            (format!("a write to {table} needs the ti"), (table, "")),
            (of_table, (table, "")),
            (null, (table, "")),
            (stale, ("", lock)),
        ] {
            assert_eq!(names_in(&message), Some(names), "{message}");
        }
    }
}
