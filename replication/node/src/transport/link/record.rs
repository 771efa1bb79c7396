//! Encrypts the stream of frames on a connection. See `docs/format/peer-protocol.md`.
//!
//! ```text
//! 0        2
//! +--------+------------+-----+
//! | length | ciphertext | tag |
//! +--------+------------+-----+
//! ```
//!
//! A *record* holds the next bytes of the stream, wherever its frames begin and end, so a batch of
//! short frames is encrypted in one call. The record's number is its nonce. A changed, dropped,
//! repeated or foreign record therefore ends the connection.

use super::error::{Error, Result};
use crate::transport::noise::{Nonce, Session, TAG_LEN};

const HEADER_LEN: usize = size_of::<u16>();

/// The most bytes that are sent in one record, which a receiver can use only once it is complete.
const PLAIN_LEN_MAX: usize = 32 << 10;

/// Encrypts one direction of a connection.
pub(super) struct Encryptor {
    session: Session,
    /// The number of the next record.
    number: u64,
}

impl Encryptor {
    /// Only one encryptor may be created for each end of a session.
    pub(super) fn new(session: Session) -> Encryptor {
        Encryptor { session, number: 0 }
    }

    /// Appends `plain` to `records`. They must all be sent, or the later ones are invalid.
    pub(super) fn encrypt(&mut self, plain: &[u8], records: &mut Vec<u8>) {
        for part in plain.chunks(PLAIN_LEN_MAX) {
            let len = u16::try_from(part.len() + TAG_LEN).expect("the limit fits 16 bits");
            records.extend_from_slice(&len.to_le_bytes());
            self.session.encrypt(Nonce::Record(self.number), part, records);
            self.number += 1;
        }
    }
}

/// Decrypts one direction of a connection.
pub(super) struct Decryptor {
    session: Session,
    /// The number of the next record.
    number: u64,
}

impl Decryptor {
    pub(super) fn new(session: Session) -> Decryptor {
        Decryptor { session, number: 0 }
    }

    /// Removes the complete records from `records`, and appends their contents to `plain`.
    ///
    /// # Errors
    ///
    /// [`Error::Altered`] for the first record that is not authentic. The connection must then be
    /// closed. `plain` has the contents of the earlier ones.
    pub(super) fn decrypt(&mut self, records: &mut Vec<u8>, plain: &mut Vec<u8>) -> Result<()> {
        let mut rest = &records[..];
        while let Some((len, after)) = rest.split_first_chunk::<HEADER_LEN>()
            && let Some((sealed, after)) = after.split_at_checked(u16::from_le_bytes(*len).into())
        {
            if !self.session.decrypt(Nonce::Record(self.number), sealed, plain) {
                return Err(Error::Altered { number: self.number });
            }
            self.number += 1;
            rest = after;
        }

        records.drain(..records.len() - rest.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records_of(encryptor: &mut Encryptor, plain: &[u8]) -> Vec<u8> {
        let mut records = Vec::new();
        encryptor.encrypt(plain, &mut records);
        records
    }

    fn decrypt(session: &Session, mut records: Vec<u8>) -> (Result<()>, Vec<u8>) {
        let mut plain = Vec::new();
        (Decryptor::new(session.clone()).decrypt(&mut records, &mut plain), plain)
    }

    #[test]
    fn a_stream_round_trips_however_its_records_are_split() {
        let [dialer, acceptor] = Session::pair();
        let stream: Vec<u8> = (0..3 * PLAIN_LEN_MAX).map(|at| (at % 251) as u8).collect();
        let mut encryptor = Encryptor::new(dialer);
        let parts = [&stream[..1], &[], &stream[1..]];
        let sent = parts.map(|part| records_of(&mut encryptor, part)).concat();

        for read_len in [1, 1000, sent.len()] {
            let mut decryptor = Decryptor::new(acceptor.clone());
            let (mut records, mut plain) = (Vec::new(), Vec::new());
            for read in sent.chunks(read_len) {
                records.extend_from_slice(read);
                decryptor.decrypt(&mut records, &mut plain).unwrap();
            }
            assert!(records.is_empty() && plain == stream, "in reads of {read_len}");
        }
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let [dialer, acceptor] = Session::pair();
        let valid = records_of(&mut Encryptor::new(dialer), b"some entries");
        for at in 0..8 * valid.len() {
            let mut records = valid.clone();
            records[at / 8] ^= 1 << (at % 8);
            // A corrupted length may need bytes beyond the record.
            records.extend(vec![0; 1 << 16]);
            let found = decrypt(&acceptor, records);
            assert!(
                matches!(&found, (Err(Error::Altered { number: 0 }), plain) if plain.is_empty())
            );
        }
    }

    #[test]
    fn a_record_is_valid_only_at_its_position() {
        let [dialer, acceptor] = Session::pair();
        let mut encryptor = Encryptor::new(dialer);
        let [first, second] = [(); 2].map(|()| records_of(&mut encryptor, b"same"));

        let (repeated, plain) = decrypt(&acceptor, first.repeat(2));
        assert!(matches!(repeated, Err(Error::Altered { number: 1 })) && plain == b"same");
        let (left_out, _) = decrypt(&acceptor, second);
        assert!(matches!(left_out, Err(Error::Altered { number: 0 })));
    }
}
