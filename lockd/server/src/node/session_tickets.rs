//! TLS session tickets (RFC 8446, 2.2). A returning client presents one in place of its
//! certificate, and its handshake needs no signature. So a new leader takes over the clients of a
//! dead one sooner.
//!
//! Every node derives the keys for session tickets from the key for lock tickets, which all nodes
//! have, so a client resumes with any of them. TLS does not check the certificate of a resumed
//! session again. So the authorities and the revoked certificates are part of the derivation: when
//! either changes, the node opens no earlier ticket, and asks each client for its certificate. The
//! node itself refuses a resumed client whose certificate has expired since.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest;
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::server::ProducesTickets;

/// How long a client may use a TLS session ticket: as long as RFC 8446, 4.6.1 allows.
const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// The HKDF salt for deriving the keys of TLS session tickets, which names their purpose.
const SALT: &[u8] = b"lockd TLS session tickets 1";

/// The length in bytes of the number at the start of a TLS session ticket, which identifies the
/// period of its key.
const PERIOD_LEN: usize = 4;

/// Encrypts and decrypts session tickets, with a separate key for each [`LIFETIME`] period.
#[derive(Debug)]
pub(super) struct SessionTickets(Prk);

impl SessionTickets {
    /// Derives the keys for TLS session tickets. `trusted` contains the CA certificates and
    /// revocation lists by which clients are checked.
    pub(super) fn new<'a>(
        ticket_key: &[u8],
        trusted: impl IntoIterator<Item = &'a [u8]>,
    ) -> SessionTickets {
        let mut all = ticket_key.to_vec();
        for part in trusted {
            all.extend(digest::digest(&digest::SHA256, part).as_ref());
        }
        SessionTickets(Salt::new(HKDF_SHA256, SALT).extract(&all))
    }

    fn key(&self, period: [u8; PERIOD_LEN]) -> Option<LessSafeKey> {
        let info = [&period[..]];
        let key = self.0.expand(&info, &CHACHA20_POLY1305).ok()?;
        Some(LessSafeKey::new(UnboundKey::from(key)))
    }
}

impl ProducesTickets for SessionTickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        u32::try_from(LIFETIME.as_secs()).unwrap_or(u32::MAX)
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        let period = current_period().to_be_bytes();
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).ok()?;
        let mut sealed = plain.to_vec();
        let unique = Nonce::assume_unique_for_key(nonce);
        let key = self.key(period)?;
        key.seal_in_place_append_tag(unique, Aad::empty(), &mut sealed)
            .ok()?;
        Some([&period[..], &nonce, &sealed].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (period, rest) = ticket.split_first_chunk::<PERIOD_LEN>()?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_LEN>()?;
        // Also accept a TLS session ticket from the next key period, because the clock of the
        // issuing node may be a little ahead.
        if u32::from_be_bytes(*period).abs_diff(current_period()) > 1 {
            return None;
        }
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut sealed = sealed.to_vec();
        let plain = self.key(*period)?;
        let plain = plain.open_in_place(nonce, Aad::empty(), &mut sealed).ok()?;
        Some(plain.to_vec())
    }
}

fn current_period() -> u32 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let periods = now.unwrap_or_default().as_secs() / LIFETIME.as_secs();
    u32::try_from(periods).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tickets(ticket_key: &[u8], trusted: &[&[u8]]) -> SessionTickets {
        SessionTickets::new(ticket_key, trusted.iter().copied())
    }

    #[test]
    fn nodes_with_equal_credentials_share_tickets() {
        let ticket = tickets(b"seed", &[b"ca", b"crl"]).encrypt(b"session");
        let ticket = ticket.expect("there is a random number");
        let opened = tickets(b"seed", &[b"ca", b"crl"]).decrypt(&ticket);
        assert_eq!(opened.as_deref(), Some(&b"session"[..]));
        for other in [
            tickets(b"another", &[b"ca", b"crl"]),
            tickets(b"seed", &[b"another", b"crl"]),
            tickets(b"seed", &[b"ca", b"another"]),
            tickets(b"seed", &[b"ca"]),
        ] {
            assert_eq!(other.decrypt(&ticket), None);
        }
    }

    #[test]
    fn truncated_or_altered_ticket_is_rejected() {
        let tickets = tickets(b"seed", &[]);
        let ticket = tickets.encrypt(b"session").expect("a random number");
        for end in 0..ticket.len() {
            assert_eq!(tickets.decrypt(&ticket[..end]), None);
            let mut changed = ticket.clone();
            changed[end] ^= 1;
            assert_eq!(tickets.decrypt(&changed), None);
        }
    }
}
