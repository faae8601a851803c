//! Tickets: the signed, printable form of a grant.
//!
//! ```text
//! "lk1." base64url( version u8 = 1 | key id u32 | cell [u8; 16] | token u64 | session u64
//!                   | mode u8 | [permits u32, for mode 2 only] | name length u16 | name
//!                   | Ed25519 signature [u8; 64] )
//! ```
//!
//! Modes are 0 exclusive, 1 shared, 2 permit of a semaphore. A permit's ticket has the name of
//! its own fence, `name#slot`, so that each permit fences off its own earlier holders only.
//!
//! Integers are big-endian; base64url is without padding and must be canonical. The signature
//! (RFC 8032) covers [`SIGNING_CONTEXT`] and everything before it. Ed25519 is deterministic, so a
//! grant has exactly one ticket per key, and a retry after a failover gets the same text.
//!
//! A ticket proves *that its holder was granted a token*. Only the fence can tell whether that
//! token is still current.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use crate::limits::TICKET_TEXT_BYTES_MAX;
use crate::types::{CellId, InvalidName, LockName, Mode, SessionId, Token};

/// The prefix of every printed ticket.
pub const PREFIX: &str = "lk1.";

/// A domain separator that is prepended to a ticket's bytes for signing, so that no other signature
/// can pass for a ticket's.
pub const SIGNING_CONTEXT: &[u8] = b"lockd ticket v1\0";

/// The version of the ticket format.
pub const VERSION: u8 = 1;
const EXCLUSIVE: u8 = 0;
const SHARED: u8 = 1;
const PERMIT: u8 = 2;
const SIGNATURE_BYTES: usize = 64;
const HEADER_BYTES: usize = 1 + 4 + 16 + 8 + 8 + 1 + 4 + 2;

/// A ticket in its text form, which is opaque to the program that carries it.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TicketText(String);

impl TicketText {
    /// Returns the ticket as the text that is presented to a gateway.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TicketText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Hides the text, because anyone who reads a ticket in a log can write under its lock.
impl fmt::Debug for TicketText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TicketText(..)")
    }
}

/// Which key signed a ticket: the first four bytes of the SHA-256 of the public key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct KeyId(pub u32);

impl KeyId {
    fn of(public_key: &[u8]) -> KeyId {
        let hash = digest::digest(&digest::SHA256, public_key);
        let first = hash
            .as_ref()
            .first_chunk::<4>()
            .copied()
            .unwrap_or_default();
        KeyId(u32::from_be_bytes(first))
    }
}

/// The contents of a ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The id of the cell that granted the lock.
    pub cell: CellId,
    /// The name of the granted lock, or for a semaphore's permit the name from
    /// [`LockName::of_permit`].
    pub lock: LockName,
    /// The grant's token.
    pub token: Token,
    /// The mode in which the lock is held: exclusive, shared, or as a semaphore's permit.
    pub mode: Mode,
    /// The session that received the grant.
    pub session: SessionId,
}

/// The reason why a text is not a valid ticket of the cell.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TicketError {
    /// The text is not a ticket: it is not `lk1.` followed by base64url, or it is too long.
    #[error("this is not a ticket: it must be {PREFIX:?} and canonical base64url, unaltered")]
    NotATicket,
    /// The ticket has a format version that this program does not know.
    #[error(
        "the ticket has version {0}, this program knows version {VERSION}: upgrade the older of \
         this program and the nodes"
    )]
    Version(u8),
    /// The ticket's length does not match its fields.
    #[error("the ticket is truncated or has extra bytes: present it unaltered")]
    Length,
    /// The ticket was signed by a key that this verifier does not trust.
    #[error(
        "the ticket was signed by key {0:08x}, which is not one of this cell's keys: check \
         `ticket_keys` in client.toml"
    )]
    UnknownKey(u32),
    /// The ticket's signature is wrong, so the ticket was altered or forged.
    #[error("the ticket's signature is wrong: it was altered or not issued by this cell")]
    Signature,
    /// The ticket was issued by another cell that uses the same signing key.
    #[error(
        "the ticket was issued by cell {0}, not by this one: check that the application and the \
         gateway are configured for the same cell"
    )]
    OtherCell(CellId),
    /// The ticket names a lock mode that this program does not know.
    #[error("the ticket's lock mode {0} is unknown to this program: upgrade it")]
    Mode(u8),
    /// The ticket's token is outside the valid range.
    #[error("the ticket's token {0} is out of range: present the ticket as it was issued")]
    Token(u64),
    /// The ticket's lock name is invalid.
    #[error("the ticket's lock name is not allowed: {0}")]
    Name(InvalidName),
}

/// The error for an invalid ticket key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The ticket key is not 32 bytes long.
    #[error("a ticket key must have exactly 32 bytes")]
    Length,
    /// The signature library rejected the ticket key as not a valid Ed25519 key.
    #[error("the ticket key is not a valid Ed25519 key")]
    Invalid,
}

/// Signs tickets. Held by the nodes of a cell, never by a gateway.
pub struct Signer {
    cell: CellId,
    key_id: KeyId,
    key: Ed25519KeyPair,
    /// Signs instead of `key`, with the same result.
    implementation: Option<Box<SignFn>>,
}

type SignFn = dyn Fn(&[u8]) -> [u8; SIGNATURE_BYTES] + Send + Sync + UnwindSafe + RefUnwindSafe;

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer")
            .field("cell", &self.cell)
            .field("key_id", &self.key_id)
            .finish()
    }
}

impl Signer {
    /// Creates a ticket signer from a 32-byte Ed25519 seed (RFC 8032).
    ///
    /// # Errors
    /// [`KeyError`] if the seed is invalid.
    pub fn from_seed(cell: CellId, seed: &[u8]) -> Result<Signer, KeyError> {
        if seed.len() != 32 {
            return Err(KeyError::Length);
        }
        let key = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| KeyError::Invalid)?;
        let key_id = KeyId::of(key.public_key().as_ref());
        Ok(Signer {
            cell,
            key_id,
            key,
            implementation: None,
        })
    }

    /// Signs with another Ed25519 implementation that has the same key. Nodes supply a faster one,
    /// which programs that only verify tickets then need not compile.
    ///
    /// # Errors
    /// [`KeyError::Invalid`] if its signature of a test message differs from this signer's.
    pub fn with_implementation(
        mut self,
        sign: impl Fn(&[u8]) -> [u8; 64] + Send + Sync + UnwindSafe + RefUnwindSafe + 'static,
    ) -> Result<Signer, KeyError> {
        if sign(SIGNING_CONTEXT) != self.key.sign(SIGNING_CONTEXT).as_ref() {
            return Err(KeyError::Invalid);
        }
        self.implementation = Some(Box::new(sign));
        Ok(self)
    }

    /// Returns the 32-byte public key that verifies this signer's tickets.
    #[must_use]
    pub fn public_key(&self) -> Vec<u8> {
        self.key.public_key().as_ref().to_vec()
    }

    /// Signs a grant and returns its ticket.
    #[must_use]
    pub fn sign(
        &self,
        lock: &LockName,
        token: Token,
        mode: Mode,
        session: SessionId,
    ) -> TicketText {
        let name = lock.as_str().as_bytes();
        let mut signed =
            Vec::with_capacity(SIGNING_CONTEXT.len() + HEADER_BYTES + name.len() + SIGNATURE_BYTES);
        signed.extend_from_slice(SIGNING_CONTEXT);
        signed.push(VERSION);
        signed.extend_from_slice(&self.key_id.0.to_be_bytes());
        signed.extend_from_slice(&self.cell.0);
        signed.extend_from_slice(&token.0.to_be_bytes());
        signed.extend_from_slice(&session.0.to_be_bytes());
        match mode {
            Mode::Exclusive => signed.push(EXCLUSIVE),
            Mode::Shared => signed.push(SHARED),
            Mode::Permit { of } => {
                signed.push(PERMIT);
                signed.extend_from_slice(&of.to_be_bytes());
            }
        }
        signed.extend_from_slice(&(name.len() as u16).to_be_bytes());
        signed.extend_from_slice(name);
        match &self.implementation {
            Some(sign) => signed.extend_from_slice(&sign(&signed)),
            None => signed.extend_from_slice(self.key.sign(&signed).as_ref()),
        }
        let mut text = String::with_capacity(PREFIX.len() + signed.len().div_ceil(3) * 4);
        text.push_str(PREFIX);
        URL_SAFE_NO_PAD.encode_string(&signed[SIGNING_CONTEXT.len()..], &mut text);
        TicketText(text)
    }
}

/// Verifies the tickets of one cell. It needs only public keys, and has several while keys are
/// rotated.
#[derive(Clone, Debug)]
pub struct Verifier {
    cell: CellId,
    keys: Vec<(KeyId, Vec<u8>)>,
}

impl Verifier {
    /// A verifier for the tickets of `cell` under any of the 32-byte public keys.
    ///
    /// # Errors
    /// [`KeyError::Length`] if one is not 32 bytes.
    pub fn new<K: AsRef<[u8]>>(
        cell: CellId,
        public_keys: impl IntoIterator<Item = K>,
    ) -> Result<Verifier, KeyError> {
        let keys = public_keys
            .into_iter()
            .map(|key| {
                let key = key.as_ref();
                if key.len() == 32 {
                    Ok((KeyId::of(key), key.to_vec()))
                } else {
                    Err(KeyError::Length)
                }
            })
            .collect::<Result<_, _>>()?;
        Ok(Verifier { cell, keys })
    }

    /// Returns the id of the cell whose tickets this verifier accepts.
    #[must_use]
    pub fn cell(&self) -> CellId {
        self.cell
    }

    /// Verifies that `text` is a genuine ticket of this cell, and returns its contents.
    ///
    /// # Errors
    /// [`TicketError`] gives the reason. No part of a rejected ticket may be trusted.
    pub fn verify(&self, text: &str) -> Result<Ticket, TicketError> {
        if text.len() > TICKET_TEXT_BYTES_MAX {
            return Err(TicketError::NotATicket);
        }
        let encoded = text.strip_prefix(PREFIX).ok_or(TicketError::NotATicket)?;
        let bytes = URL_SAFE_NO_PAD
            .decode(encoded)
            .map_err(|_| TicketError::NotATicket)?;
        let mut fields = Fields(&bytes);
        let [version] = fields.take()?;
        if version != VERSION {
            return Err(TicketError::Version(version));
        }
        let key_id = KeyId(u32::from_be_bytes(fields.take()?));
        self.check_signature(key_id, &bytes)?;
        let cell = CellId(fields.take()?);
        let token = u64::from_be_bytes(fields.take()?);
        let session = SessionId(u64::from_be_bytes(fields.take()?));
        let mode = match fields.take()? {
            [EXCLUSIVE] => Mode::Exclusive,
            [SHARED] => Mode::Shared,
            [PERMIT] => Mode::Permit {
                of: u32::from_be_bytes(fields.take()?),
            },
            [other] => return Err(TicketError::Mode(other)),
        };
        let name_length = usize::from(u16::from_be_bytes(fields.take()?));
        let name = fields.0.get(..name_length).ok_or(TicketError::Length)?;
        if fields.0.len() != name_length + SIGNATURE_BYTES {
            return Err(TicketError::Length);
        }
        if cell != self.cell {
            return Err(TicketError::OtherCell(cell));
        }
        if !Token(token).is_valid() {
            return Err(TicketError::Token(token));
        }
        Ok(Ticket {
            cell,
            lock: LockName::from_bytes(name).map_err(TicketError::Name)?,
            token: Token(token),
            mode,
            session,
        })
    }

    fn check_signature(&self, key_id: KeyId, bytes: &[u8]) -> Result<(), TicketError> {
        let end = bytes
            .len()
            .checked_sub(SIGNATURE_BYTES)
            .ok_or(TicketError::Length)?;
        let (payload, signature) = bytes.split_at(end);
        let (_, key) = self
            .keys
            .iter()
            .find(|(id, _)| *id == key_id)
            .ok_or(TicketError::UnknownKey(key_id.0))?;
        let signed = [SIGNING_CONTEXT, payload].concat();
        UnparsedPublicKey::new(&ED25519, key)
            .verify(&signed, signature)
            .map_err(|_| TicketError::Signature)
    }
}

/// A cursor over the bytes of a ticket that have not been parsed yet.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], TicketError> {
        let (field, rest) = self.0.split_first_chunk::<N>().ok_or(TicketError::Length)?;
        self.0 = rest;
        Ok(*field)
    }
}

#[cfg(test)]
mod golden;

#[cfg(test)]
mod tests {
    use super::golden::GOLDEN;
    use super::*;

    const CELL: CellId = CellId(*b"0123456789abcdef");

    fn signer() -> Signer {
        Signer::from_seed(CELL, &[7; 32]).unwrap()
    }

    fn verifier() -> Verifier {
        Verifier::new(CELL, [signer().public_key()]).unwrap()
    }

    fn name(text: &str) -> LockName {
        LockName::new(text).unwrap()
    }

    #[test]
    fn golden_tickets_stay_as_they_are() {
        for (lock, token, session, text) in GOLDEN {
            let ticket = signer().sign(
                &name(lock),
                Token(*token),
                Mode::Exclusive,
                SessionId(*session),
            );
            assert_eq!(ticket.as_str(), *text);
            let read = verifier().verify(text).unwrap();
            assert_eq!((read.lock, read.token), (name(lock), Token(*token)));
            assert_eq!(
                (read.session, read.mode),
                (SessionId(*session), Mode::Exclusive)
            );
        }
    }

    #[test]
    fn a_permit_has_the_ticket_of_its_own_fence() {
        let fence = name("workers").of_permit(3).unwrap();
        let mode = Mode::Permit { of: 10 };
        let text = signer().sign(&fence, Token(9), mode, SessionId(2));
        let read = verifier().verify(text.as_str()).unwrap();
        assert_eq!((read.lock.as_str(), read.mode), ("workers#3", mode));
        let shared = signer().sign(&name("a"), Token(9), Mode::Shared, SessionId(2));
        let read = verifier().verify(shared.as_str()).unwrap();
        assert_eq!(read.mode, Mode::Shared);
    }

    #[test]
    fn every_flipped_bit_is_rejected() {
        let text = signer().sign(&name("orders/42"), Token(77), Mode::Exclusive, SessionId(5));
        let bytes = text.as_str().as_bytes();
        for at in 0..bytes.len() * 8 {
            let mut altered = bytes.to_vec();
            altered[at / 8] ^= 1 << (at % 8);
            if let Ok(altered) = std::str::from_utf8(&altered) {
                assert!(
                    verifier().verify(altered).is_err(),
                    "bit {at} flipped: {altered}"
                );
            }
        }
        let raw = URL_SAFE_NO_PAD
            .decode(&text.as_str()[PREFIX.len()..])
            .unwrap();
        for at in 0..raw.len() * 8 {
            let mut altered = raw.clone();
            altered[at / 8] ^= 1 << (at % 8);
            let altered = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(&altered));
            assert!(verifier().verify(&altered).is_err(), "bit {at} flipped");
        }
    }

    #[test]
    fn truncated_extended_and_foreign_tickets_are_rejected() {
        let text = signer().sign(&name("a"), Token(1), Mode::Exclusive, SessionId(1));
        for end in 0..text.as_str().len() {
            assert!(verifier().verify(&text.as_str()[..end]).is_err());
        }
        assert!(verifier().verify(&format!("{text}A")).is_err());
        assert!(verifier().verify(&format!("{text}=")).is_err());
        assert!(
            verifier()
                .verify(&format!("{PREFIX}{}", "A".repeat(5000)))
                .is_err()
        );
        let other_key = Signer::from_seed(CELL, &[8; 32]).unwrap();
        let foreign = other_key.sign(&name("a"), Token(1), Mode::Exclusive, SessionId(1));
        let refused = verifier().verify(foreign.as_str());
        assert!(
            matches!(refused, Err(TicketError::UnknownKey(_))),
            "{refused:?}"
        );
        let other_cell = Signer::from_seed(CellId([1; 16]), &[7; 32]).unwrap();
        let foreign = other_cell.sign(&name("a"), Token(1), Mode::Exclusive, SessionId(1));
        let refused = verifier().verify(foreign.as_str());
        assert!(
            matches!(refused, Err(TicketError::OtherCell(_))),
            "{refused:?}"
        );
    }

    #[test]
    fn the_longest_name_fits_the_longest_ticket() {
        let text = signer().sign(
            &name(&"x".repeat(256)),
            Token(1),
            Mode::Exclusive,
            SessionId(1),
        );
        assert!(text.as_str().len() <= TICKET_TEXT_BYTES_MAX);
        assert!(verifier().verify(text.as_str()).is_ok());
    }

    #[test]
    fn another_implementation_must_sign_like_ring() {
        let refused = signer().with_implementation(|_| [0; SIGNATURE_BYTES]);
        assert!(matches!(refused, Err(KeyError::Invalid)));
    }
}
