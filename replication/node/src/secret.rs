//! The shared secret that authenticates the nodes of a cluster and encrypts their traffic.
//!
//! It provides the pre-shared key of the Noise handshake, and is never sent. Anyone who has it can
//! impersonate a node and change the log, which is why its file must be private.

#![allow(clippy::disallowed_methods, reason = "it reads the files of the operator")]

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::platform::disk::private::{Exposure, exposure};

/// The minimum length in bytes. A shorter secret could be guessed from a recorded handshake.
pub const SECRET_LEN_MIN: usize = 16;
/// The maximum length in bytes, which catches a wrong file named by mistake.
pub const SECRET_LEN_MAX: usize = 1024;
/// The length of an HMAC, in bytes.
pub const MAC_LEN: usize = 32;

/// The secret of a cluster.
#[derive(Clone)]
pub struct Secret {
    /// Invariant: `SECRET_LEN_MIN` to `SECRET_LEN_MAX` bytes.
    bytes: Vec<u8>,
    /// A second secret that peers may prove instead, while the secret is being replaced.
    alternative: Option<Box<Secret>>,
}

impl fmt::Debug for Secret {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Secret(..)")
    }
}

/// The reason why a secret cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read {}: {source}; name a file that this user can read", path.display())]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// Other users can read or change the file.
    #[error("{reason}")]
    Open {
        /// The path of the file.
        path: PathBuf,
        /// The accounts that have access, and the command that makes the file private.
        reason: String,
    },
    /// The secret is shorter than [`SECRET_LEN_MIN`] or longer than [`SECRET_LEN_MAX`].
    #[error(
        "the cluster secret has {found} bytes but needs {SECRET_LEN_MIN} to {SECRET_LEN_MAX}; \
         generate one with: head -c 32 /dev/urandom | base64"
    )]
    Length {
        /// Its length without surrounding white space.
        found: usize,
    },
}

/// Opens a file that holds a secret or a private key, after checking its permissions.
///
/// A file that other users can access is accepted only if it was evidently provided that way:
///
/// - It is on a read-only mount or has no write permission. Kubernetes, Docker and systemd mount
///   secrets like this, with modes that the operator often cannot choose.
/// - It belongs to another user and only its group can read it, like a key of the `ssl-cert` group.
/// - On Windows, it has the attribute read-only. The system and administrators do not count as
///   other users there.
///
/// # Errors
///
/// Fails if the file cannot be opened or its permissions are too open.
pub fn open_private(path: &Path) -> Result<File, Error> {
    let failed = |source| Error::Read { path: path.to_owned(), source };
    let file = File::open(path).map_err(failed)?;
    // Check the open file rather than the path, which could be replaced in between.
    match exposure(&file, path).map_err(failed)? {
        Exposure::Private => {}
        Exposure::ReadOnly => {
            tracing::warn!("{} holds a secret and is readable by all users", path.display());
        }
        Exposure::Open(reason) => return Err(Error::Open { path: path.to_owned(), reason }),
    }
    Ok(file)
}

impl Secret {
    /// Reads the secret from a file. Surrounding white space is ignored.
    ///
    /// # Errors
    ///
    /// Fails if [`open_private`] rejects the file, or the secret is too short or too long.
    pub fn load(path: &Path) -> Result<Secret, Error> {
        let refused = |source| Error::Read { path: path.to_owned(), source };
        let file = open_private(path)?;
        let mut bytes = Vec::new();
        // Read beyond the maximum to allow for white space and UTF-16, and to detect a long secret.
        let limit = u64::try_from(4 * SECRET_LEN_MAX).expect("a constant");
        file.take(limit).read_to_end(&mut bytes).map_err(refused)?;
        Secret::new(&bytes)
    }

    /// Creates a secret from `bytes`, ignoring surrounding white space and a byte order mark.
    ///
    /// # Errors
    ///
    /// Fails if it is too short or too long.
    pub fn new(bytes: &[u8]) -> Result<Secret, Error> {
        let bytes = strandline_disk::text::without_mark(bytes);
        let bytes = bytes.trim_ascii();
        if !(SECRET_LEN_MIN..=SECRET_LEN_MAX).contains(&bytes.len()) {
            return Err(Error::Length { found: bytes.len() });
        }
        Ok(Secret { bytes: bytes.to_vec(), alternative: None })
    }

    /// Derives a key from a password of any length.
    #[doc(hidden)]
    pub fn of_password(password: &str) -> Secret {
        let key = mac(password.as_bytes()).chain_update("strandline admission").finalize();
        let text: String = key.into_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        Secret::new(text.as_bytes()).expect("64 digits are a valid secret")
    }

    /// Also accepts peers that present `other`. This node still presents only this secret.
    ///
    /// A cluster replaces its secret in three rounds of restarts: every node accepts the new one,
    /// then presents it and accepts the old one, and finally forgets the old one.
    #[must_use]
    pub fn also_accepting(self, other: Secret) -> Secret {
        Secret { alternative: Some(Box::new(other)), ..self }
    }

    /// Returns the secrets that a peer may present.
    pub(crate) fn accepted(&self) -> impl Iterator<Item = &Secret> {
        [self].into_iter().chain(self.alternative.as_deref())
    }

    /// Derives the key of the Noise handshake.
    pub(crate) fn preshared_key(&self) -> [u8; MAC_LEN] {
        self.mac().chain_update(b"strandline noise key").finalize().into_bytes().into()
    }

    /// Returns the HMAC-SHA256 of a message that is exchanged outside a peer link. The first part
    /// should name its purpose.
    pub fn sign(&self, parts: &[&[u8]]) -> [u8; MAC_LEN] {
        self.mac_of(parts).finalize().into_bytes().into()
    }

    /// Checks a result of [`sign`](Self::sign) in constant time.
    pub fn verify(&self, parts: &[&[u8]], tag: &[u8]) -> bool {
        self.accepted().any(|secret| secret.mac_of(parts).verify_slice(tag).is_ok())
    }

    /// Starts the HMAC of a signed message. Its prefix differs from the input of the pre-shared key,
    /// so a signature never reveals that key.
    fn mac_of(&self, parts: &[&[u8]]) -> Hmac<Sha256> {
        parts.iter().fold(self.mac().chain_update(b"signed message"), |mac, part| {
            mac.chain_update((part.len() as u64).to_le_bytes()).chain_update(part)
        })
    }

    /// Starts an HMAC with the secret as its key.
    fn mac(&self) -> Hmac<Sha256> {
        mac(&self.bytes)
    }
}

/// Starts an HMAC with this key.
fn mac(key: &[u8]) -> Hmac<Sha256> {
    Hmac::new_from_slice(key).expect("HMAC takes keys of every length")
}

#[cfg(test)]
mod tests {
    use hmac::Mac;

    use super::*;

    #[test]
    fn a_secret_is_trimmed_and_long_enough() {
        for saved in [" 0123456789abcdef\r\n", "\u{feff}0123456789abcdef"] {
            assert_eq!(Secret::new(saved.as_bytes()).unwrap().bytes, b"0123456789abcdef");
        }
        for wrong in [&b""[..], b"0123456789abcde   \n", &[b'x'; SECRET_LEN_MAX + 1]] {
            assert!(matches!(Secret::new(wrong), Err(Error::Length { .. })));
        }
        assert_eq!(format!("{:?}", Secret::new(&[b'x'; 16]).unwrap()), "Secret(..)");
    }

    #[test]
    #[cfg(unix)] // The next test is the one for Windows.
    fn a_shared_file_is_refused_unless_it_is_read_only() {
        use std::os::unix::fs::PermissionsExt;

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        std::fs::write(&path, "0123456789abcdef\n").unwrap();
        let mut found = Vec::new();
        for mode in [0o640, 0o604, 0o620, 0o600, 0o400, 0o440, 0o444] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            found.push(Secret::load(&path));
        }
        std::fs::remove_file(&path).unwrap();
        for refused in &found[..3] {
            let text = refused.as_ref().unwrap_err().to_string();
            assert!(text.contains("chmod 600"), "{text}");
        }
        assert!(found[3..].iter().all(Result::is_ok));
        assert!(matches!(Secret::load(&path), Err(Error::Read { .. })));
    }

    #[test]
    #[cfg(windows)]
    fn a_file_that_everyone_can_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let [private, shared] = ["private", "shared"].map(|name| dir.path().join(name));
        strandline_disk::platform::create_private_file(&private).unwrap();
        open_private(&private).unwrap();

        // Wine's `icacls` does nothing, but everyone can read a new file there.
        std::fs::write(&shared, "").unwrap();
        let mut icacls = std::process::Command::new("icacls");
        icacls.arg(&shared).args(["/grant", "*S-1-1-0:R"]).output().unwrap();
        let text = open_private(&shared).unwrap_err().to_string();
        assert!(text.contains("icacls") && text.contains("S-1-1-0"), "{text}");
    }

    #[test]
    fn the_hmac_is_the_one_of_rfc_4231() {
        let mut mac = mac(b"Jefe");
        mac.update(b"what do ya want for nothing?");
        let found: String =
            mac.finalize().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(found, "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843");
    }
}
