//! Decides whether a login or a change of user has rested on a secret of the client. The server
//! does not say which method has accepted a client, so the gateway follows the exchange, and asks
//! for the account's definition where the exchange cannot tell.

use gateway_core::net::stream::Stream;
use lockd_fence::refusal::Refusal;

use super::authentication::{SWITCH, WHOLE_PASSWORD};
use super::messages::Unwelcome;
use super::packet::Fields;
use super::probe::{self, Unanswered};
use super::response::Dialect;

/// The methods of MariaDB and MySQL that accept the gateway's system user, and ignore the answer.
const SOCKET_METHODS: [&str; 2] = ["unix_socket", "auth_socket"];

/// The client's part in the last method that the server has tried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Proof {
    has_answer: bool,
    /// Whether the server has asked for the whole password. An empty one is then encrypted, and
    /// looks like any other.
    is_opaque: bool,
    /// Whether the gateway has seen the whole password, and it was not empty.
    has_password: bool,
}

impl Proof {
    /// Begins an exchange with a user name and the first answer, as both a handshake response and
    /// a change of user contain them.
    pub(crate) fn begin(credentials: &[u8]) -> Proof {
        let mut fields = Fields(credentials);
        let answer = fields.text().and_then(|_| fields.counted());
        let mut proof = Proof::default();
        proof.note_answer(answer.map_or(0, <[u8]>::len));
        proof
    }

    /// Notes a request of the server. Answers to an earlier method have proved nothing.
    pub(crate) fn note_request(&mut self, payload: &[u8]) {
        if payload.first() == Some(&SWITCH) {
            *self = Proof::default();
        }
        self.is_opaque |= payload == WHOLE_PASSWORD;
    }

    /// Notes an answer of this many bytes. A single byte is an empty password, or asks for a key.
    pub(crate) fn note_answer(&mut self, length: usize) {
        self.has_answer |= length > 1;
    }

    /// Notes an answer on a secure connection, where a whole password comes in clear text, with a
    /// zero byte at its end.
    pub(crate) fn note_secure_answer(&mut self, payload: &[u8]) {
        let password = payload.strip_suffix(b"\0").filter(|_| self.is_opaque);
        self.has_password = password.is_some_and(|it| !it.is_empty() && !it.contains(&0));
    }

    pub(crate) fn has_answer(self) -> bool {
        self.has_answer
    }
}

/// Fails if a remote client has this `proof`, and the server may have accepted it without checking
/// a secret. The connection must be idle.
pub(crate) async fn require(
    proof: Option<Proof>,
    server: &mut Stream,
    dialect: Dialect,
) -> Result<(), Unwelcome> {
    let is_by_socket = server.wire_mut().tcp().is_none();
    match proof {
        Some(proof) if !proof.has_answer => Err(Unwelcome::Unproven),
        Some(proof) if is_by_socket || proof.is_opaque => {
            let account = probe::account(server, dialect).await.map_err(|error| {
                let reason = format!("cannot ask the server how this account logs in: {error}");
                Unwelcome::Refusal(Refusal::Unavailable(reason))
            })?;
            match account {
                Ok(account) if needs_secret(&account, is_by_socket) => Ok(()),
                // An expired account may have no password, so the client must have shown one.
                Err(Unanswered::PasswordExpired) if proof.has_password => Ok(()),
                Err(Unanswered::PasswordExpired) => Err(Unwelcome::PasswordExpired),
                Ok(_) | Err(Unanswered::Other) => Err(Unwelcome::Unproven),
            }
        }
        _ => Ok(()),
    }
}

/// Whether the account of this `CREATE USER` statement accepts no client without a secret. A
/// password beside a socket's method is not enough, because either may have accepted the client.
fn needs_secret(account: &str, is_by_socket: bool) -> bool {
    let trusts_socket = is_by_socket && SOCKET_METHODS.iter().any(|it| account.contains(it));
    let method = account.split_once(" WITH 'caching_sha2_password'");
    let is_empty = method.is_some_and(|(_, rest)| !rest.starts_with(" AS "));
    account.starts_with("CREATE USER ") && !trusts_socket && !is_empty
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_first_answer_is_no_proof_in_any_encoding() {
        for empty in [
            &b"app\0\0db\0"[..],
            b"app\0\x01\0db\0",
            b"app\0\xfc\0\0db\0",
            b"app",
        ] {
            assert!(!Proof::begin(empty).has_answer(), "{empty:?}");
        }
        assert!(Proof::begin(b"app\0\x04abcddb\0").has_answer());
    }

    #[test]
    fn only_the_answers_to_the_last_method_count() {
        let mut proof = Proof::begin(b"app\0\x04abcd");
        proof.note_request(b"\xfemysql_native_password\0nonce");
        proof.note_answer(0);
        assert!(!proof.has_answer());
        proof.note_request(b"\xfeclient_ed25519\0nonce");
        proof.note_answer(64);
        assert!(proof.has_answer());
    }

    #[test]
    fn only_a_whole_password_that_is_not_empty_counts_as_shown() {
        let is_shown = |request: &[u8], answer: &[u8]| {
            let mut proof = Proof::begin(b"app\0\x04abcd");
            proof.note_request(request);
            proof.note_secure_answer(answer);
            proof.has_password
        };
        assert!(is_shown(&WHOLE_PASSWORD, b"old\0"));
        for empty in [&b""[..], b"\0", b"\0old\0", b"o", b"\x02"] {
            assert!(!is_shown(&WHOLE_PASSWORD, empty), "{empty:?}");
        }
        assert!(!is_shown(b"\xfeauth_socket\0", b"old\0"));
    }

    #[test]
    fn an_accounts_definition_shows_whether_it_needs_a_secret() {
        for (methods, by_socket, by_tcp) in [
            ("BY PASSWORD '*01'", true, true),
            (
                "VIA mysql_native_password USING '*01' OR unix_socket",
                false,
                true,
            ),
            ("WITH 'auth_socket' AS 'lockd' REQUIRE NONE", false, true),
            (
                "WITH 'caching_sha2_password' AS '<secret>' REQUIRE NONE",
                true,
                true,
            ),
            ("WITH 'caching_sha2_password' REQUIRE NONE", false, false),
        ] {
            let account = format!("CREATE USER `app`@`localhost` IDENTIFIED {methods}");
            assert_eq!(needs_secret(&account, true), by_socket, "{account}");
            assert_eq!(needs_secret(&account, false), by_tcp, "{account}");
        }
        assert!(!needs_secret("", false));
    }
}
