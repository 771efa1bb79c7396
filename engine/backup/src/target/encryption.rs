//! Encrypts and authenticates objects with XChaCha20-Poly1305. See `docs/format/backup.md`.
//!
//! A `Target` with a key passes every object that it writes or reads through this module.
//!
//! ```text
//! | SLBE | version | key ID | nonce | ciphertext | tag |
//!    4        4        8       24                   16
//! ```
//!
//! Each object is one message, so it cannot be truncated or reordered. The tag also covers its
//! path, so it cannot take the place of another. Nonces are random, because several nodes write
//! with one key. They are long enough never to repeat.
//!
//! An editor may change the line ends of a key file, the white space beside them, or its encoding.
//! Objects are therefore written with the key of the plain text, and read with the key of whichever
//! *spelling* has their ID. Earlier programs derived the key from the file as it was.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::format::{Invalid, JSON_START, hex};
use crate::{Error, Result};

const MAGIC: &[u8; 4] = b"SLBE";
const VERSION: u32 = 1;
const ID_LEN: usize = 8;
const NONCE_LEN: usize = 24;
const TAG_LEN: usize = 16;
/// The magic number, the version and the key ID.
const PREFIX_LEN: usize = 8 + ID_LEN;
const HEADER_LEN: usize = PREFIX_LEN + NONCE_LEN;

/// The key with which backups are encrypted. It needs the feature `encryption`. See
/// [`Target::with_key`](crate::Target::with_key).
#[derive(Clone)]
pub struct Key {
    /// The keys of all spellings of the secret. The first is used for writing.
    spellings: Vec<Derived>,
}

/// The values that are derived from one spelling of a secret.
#[derive(Clone)]
struct Derived {
    cipher: [u8; 32],
    /// The key of the HMAC that names chunks. A plain hash would let a reader of the target confirm
    /// a guess of their contents.
    names: [u8; 32],
    /// Tells a wrong key from a damaged object.
    id: [u8; ID_LEN],
}

impl Derived {
    fn from_secret(secret: &[u8]) -> Derived {
        let id = hmac(secret, b"strandline backup key id");
        Derived {
            cipher: hmac(secret, b"strandline backup cipher"),
            names: hmac(secret, b"strandline backup chunk names"),
            id: *id.first_chunk().expect("a hash is longer than an ID"),
        }
    }
}

/// Returns the forms in which editors save `secret`, starting with the plain one. A secret that is
/// not text has only one.
fn spellings(secret: &[u8]) -> Vec<Vec<u8>> {
    const MARK: &str = "\u{feff}";

    let mut all = Vec::new();
    if let Ok(text) = str::from_utf8(&cipher::without_mark(secret)) {
        let plain = text.trim_ascii().replace("\r\n", "\n").replace('\r', "\n");
        all.push(Vec::from_iter(plain.lines().map(str::trim)).join("\n").into());
        for mark in ["", MARK] {
            all.extend(
                ["\n", "\r\n", "\r"].map(|end| [mark, &plain.replace('\n', end)].concat().into()),
            );
        }
    }
    all.push(secret.trim_ascii().to_vec());
    all.dedup();
    all
}

impl fmt::Debug for Key {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Key({})", self.id())
    }
}

fn hmac(key: &[u8], message: &[u8]) -> [u8; 32] {
    let mut hmac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    hmac.update(message);
    hmac.finalize().into_bytes().into()
}

impl Key {
    /// The length of the shortest secret, in bytes.
    pub const LEN_MIN: usize = 32;
    /// The length of the longest secret, in bytes.
    pub const LEN_MAX: usize = 1024;

    /// Derives a key from the contents of a key file, without surrounding white space. They must be
    /// random, because a reader of the target can try passwords at full speed. In a text, the kind
    /// of line ends, the white space beside them, a byte order mark and a change to UTF-16 make no
    /// difference.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] if the secret is too short or too long, or if this build or this
    /// processor cannot encrypt.
    pub fn new(secret: &[u8]) -> Result<Key> {
        if !(Self::LEN_MIN..=Self::LEN_MAX).contains(&secret.trim_ascii().len()) {
            return Err(Error::InvalidInput(format!(
                "a backup key needs {} to {} bytes; generate one with: head -c 32 /dev/urandom | \
                 base64",
                Self::LEN_MIN,
                Self::LEN_MAX
            )));
        }
        cipher::check_support().map_err(|reason| Error::InvalidInput(reason.into()))?;
        let spellings = spellings(secret).iter().map(|one| Derived::from_secret(one)).collect();
        Ok(Key { spellings })
    }

    fn for_writing(&self) -> &Derived {
        &self.spellings[0]
    }

    fn with_id(&self, id: &[u8]) -> Option<&Derived> {
        self.spellings.iter().find(|one| one.id == id)
    }

    /// Returns the ID that each encrypted object shows in clear. It reveals nothing about the key.
    #[doc(hidden)]
    pub fn id(&self) -> String {
        hex(&self.for_writing().id)
    }

    pub(super) fn chunk_name(&self, bytes: &[u8]) -> String {
        hex(&hmac(&self.for_writing().names, bytes))
    }

    pub(super) fn is_chunk_name(&self, name: &str, bytes: &[u8]) -> bool {
        self.spellings.iter().any(|one| hex(&hmac(&one.names, bytes)) == name)
    }

    /// Encrypts the object at `path`. Fails if the system has no random numbers.
    pub(super) fn encrypt(&self, path: &str, bytes: &[u8]) -> super::Outcome<Vec<u8>> {
        Ok(self.encrypt_with(&cipher::random_nonce()?, path, bytes))
    }

    fn encrypt_with(&self, nonce: &[u8; NONCE_LEN], path: &str, bytes: &[u8]) -> Vec<u8> {
        let key = self.for_writing();
        let prefix = [&MAGIC[..], &VERSION.to_le_bytes(), &key.id].concat();
        let mut object = [&prefix[..], nonce, bytes, &[0; TAG_LEN]].concat();

        let (text, tag) = object[HEADER_LEN..].split_last_chunk_mut().expect("it has a tag");
        let associated = [&prefix[..], path.as_bytes()].concat();
        cipher::encrypt(key.cipher, nonce, &associated, text, tag);
        object
    }

    /// Authenticates and decrypts the object at `path`.
    pub(super) fn decrypt(
        &self,
        path: &str,
        mut object: Vec<u8>,
    ) -> std::result::Result<Vec<u8>, Invalid> {
        if let Some(reason) = mismatch(Some(self), &object) {
            return Err(Invalid::Corrupt(reason));
        }

        let mut is_authentic = || {
            let (prefix, rest) = object.split_first_chunk_mut::<PREFIX_LEN>()?;
            let (nonce, rest) = rest.split_first_chunk_mut::<NONCE_LEN>()?;
            let (text, tag) = rest.split_last_chunk_mut::<TAG_LEN>()?;
            let associated = [&prefix[..], path.as_bytes()].concat();
            let key = self.with_id(&prefix[PREFIX_LEN - ID_LEN..])?;
            Some(cipher::decrypt(key.cipher, nonce, &associated, text, tag))
        };
        if is_authentic() != Some(true) {
            let reason = "it fails authentication, so it has been changed, truncated or moved";
            return Err(Invalid::Corrupt(reason.into()));
        }

        let version =
            u32::from_le_bytes(*object[MAGIC.len()..].first_chunk().expect("it is whole"));
        if version != VERSION {
            return Err(Invalid::Version(version));
        }
        object.truncate(object.len() - TAG_LEN);
        object.drain(..HEADER_LEN);
        Ok(object)
    }
}

/// Describes the difference if `object` was evidently written with another key than `key`.
pub(super) fn mismatch(key: Option<&Key>, object: &[u8]) -> Option<String> {
    let id = object.get(PREFIX_LEN - ID_LEN..PREFIX_LEN).filter(|_| object.starts_with(MAGIC));
    match (key, id) {
        (None, Some(_)) => Some("it is encrypted, but no key was given".into()),
        (Some(key), Some(id)) if key.with_id(id).is_none() => Some(format!(
            "it is encrypted with another key, whose ID is {} and not {}",
            hex(id),
            key.id()
        )),
        (Some(_), None) if object.starts_with(JSON_START) => {
            Some("it is not encrypted, but a key was given".into())
        }
        _ => None,
    }
}

#[cfg(feature = "encryption")]
mod cipher {
    use graviola::aead::XChaCha20Poly1305;
    pub(super) use strandline_disk::text::without_mark;

    use super::{NONCE_LEN, TAG_LEN};

    pub(super) fn check_support() -> Result<(), &'static str> {
        let reason = "this processor lacks the instructions that the encryption of backups needs";
        if graviola::util::is_cpu_supported() { Ok(()) } else { Err(reason) }
    }

    pub(super) fn random_nonce() -> Result<[u8; NONCE_LEN], String> {
        let mut nonce = [0; NONCE_LEN];
        graviola::random::fill(&mut nonce).map_err(|error| error.to_string())?;
        Ok(nonce)
    }

    pub(super) fn encrypt(
        key: [u8; 32],
        nonce: &[u8; NONCE_LEN],
        associated: &[u8],
        text: &mut [u8],
        tag: &mut [u8; TAG_LEN],
    ) {
        XChaCha20Poly1305::new(key).encrypt(nonce, associated, text, tag);
    }

    pub(super) fn decrypt(
        key: [u8; 32],
        nonce: &[u8; NONCE_LEN],
        associated: &[u8],
        text: &mut [u8],
        tag: &[u8; TAG_LEN],
    ) -> bool {
        XChaCha20Poly1305::new(key).decrypt(nonce, associated, text, tag).is_ok()
    }
}

/// `graviola` compiles only for x86-64 and ARM64. Without it, no [`Key`] can be created.
#[cfg(not(feature = "encryption"))]
mod cipher {
    use super::{NONCE_LEN, TAG_LEN};

    const UNSUPPORTED: &str = "this program was built without the encryption of backups";

    pub(super) fn check_support() -> Result<(), &'static str> {
        Err(UNSUPPORTED)
    }

    pub(super) fn random_nonce() -> Result<[u8; NONCE_LEN], String> {
        Err(UNSUPPORTED.into())
    }

    pub(super) fn without_mark(_: &[u8]) -> Vec<u8> {
        unreachable!("{UNSUPPORTED}")
    }

    pub(super) fn encrypt(_: [u8; 32], _: &[u8], _: &[u8], _: &mut [u8], _: &mut [u8; TAG_LEN]) {
        unreachable!("{UNSUPPORTED}")
    }

    pub(super) fn decrypt(_: [u8; 32], _: &[u8], _: &[u8], _: &mut [u8], _: &[u8]) -> bool {
        false
    }
}

#[cfg(all(test, feature = "encryption"))]
mod tests {
    use super::*;
    use crate::format::tests::check_golden;

    const PATH: &str = "store-1/group-1/heads/ab.json";

    fn key() -> Key {
        Key::new(b"0123456789abcdef0123456789abcdef\n").expect("it is long enough")
    }

    #[test]
    fn an_encrypted_object_matches_its_golden_file() {
        check_golden("v1/encrypted", &key().encrypt_with(&[7; NONCE_LEN], PATH, b"content"));
    }

    /// Regression: the backups no longer opened after an editor had saved a key of several lines.
    #[test]
    fn a_key_reads_what_any_spelling_of_its_file_has_written() {
        let files = [("", "\n"), ("", "\r\n"), ("\u{feff}", "\r\n"), ("\u{feff}", "\n")]
            .map(|(mark, end)| format!("{mark}0123456789abcdef{end}0123456789abcdef{end}"));
        let keys = files.each_ref().map(|file| Key::new(file.as_bytes()).unwrap());
        assert!(keys.iter().all(|key| key.id() == keys[0].id()));

        let utf16 = files[2].encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
        assert_eq!(Key::new(&utf16).unwrap().id(), keys[0].id());

        assert_eq!(Key::new(files[0].replace('\n', " \n").as_bytes()).unwrap().id(), keys[0].id());

        // Earlier programs derived the key from the bytes of the file.
        let exact = |file: &[u8]| Key { spellings: vec![Derived::from_secret(file.trim_ascii())] };
        let reads = |reader: &Key, writer: &Key| {
            let object = writer.encrypt(PATH, b"content").unwrap();
            reader.decrypt(PATH, object).is_ok()
                && reader.is_chunk_name(&writer.chunk_name(b"content"), b"content")
        };
        for file in &files {
            assert!(keys.iter().all(|key| reads(key, &exact(file.as_bytes()))), "{file:?}");
        }
        for file in [
            &b"mixed line ends\r\nin three lines\nof text"[..],
            b"a space at the end \nof the first line of two",
            &utf16,
            &[0xff, b'\r', b'\n', 1].repeat(8),
        ] {
            assert!(reads(&Key::new(file).unwrap(), &exact(file)));
            assert!(!reads(&keys[0], &exact(file)));
        }
    }

    #[test]
    fn only_the_whole_object_at_its_own_path_is_accepted() {
        let key = key();
        let object = key.encrypt(PATH, b"content").unwrap();
        assert_eq!(key.decrypt(PATH, object.clone()).unwrap(), b"content");
        assert_ne!(key.encrypt(PATH, b"content").unwrap(), object);

        assert!(key.decrypt("store-2/group-1/heads/ab.json", object.clone()).is_err());
        for at in 0..object.len() {
            let mut changed = object.clone();
            changed[at] ^= 1;
            assert!(key.decrypt(PATH, changed).is_err(), "byte {at}");
            assert!(key.decrypt(PATH, object[..at].to_vec()).is_err(), "{at} bytes");
        }
    }
}
