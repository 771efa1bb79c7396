//! Reads certificates and keys, and reads them again when their files change.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use strandline_disk::text::read_pem;

use super::Error;
use crate::platform::disk::private::{Version, version_of};
use crate::secret::open_private;
use crate::sync::lock;

/// The version of each file. It differs after a file is edited or replaced,
/// including through a symbolic link, which is how Kubernetes updates a mounted secret.
type Fingerprint = Vec<Option<Version>>;

fn fingerprint(paths: &[PathBuf]) -> Fingerprint {
    paths.iter().map(|path| version_of(path)).collect()
}

/// A value that is built from files and rebuilt when they change.
///
/// Checking costs one `stat` per file, which is negligible next to a handshake. If the new files
/// are invalid, for example because only one of a pair has been replaced so far, the previous value
/// stays in use.
pub(super) struct Reloading<T> {
    paths: Vec<PathBuf>,
    load: Box<dyn Fn() -> Result<T, Error> + Send + Sync>,
    state: Mutex<FilesState<T>>,
}

struct FilesState<T> {
    value: T,
    loaded: Fingerprint,
    /// The last version of the files that failed to load, so that it is reported only once.
    rejected: Fingerprint,
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Reloading").field("paths", &self.paths).finish_non_exhaustive()
    }
}

impl<T: Clone> Reloading<T> {
    /// Builds the first value with `load`, which reads `paths`. The first path names the value in
    /// log messages.
    pub(super) fn new(
        paths: Vec<PathBuf>,
        load: impl Fn() -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        // Take the fingerprint first, so that a change during the load causes another one.
        let loaded = fingerprint(&paths);
        let state = Mutex::new(FilesState { value: load()?, loaded, rejected: Vec::new() });
        Ok(Self { paths, load: Box::new(load), state })
    }

    /// Returns the value for the newest valid version of the files.
    pub(super) fn get(&self) -> T {
        let current = fingerprint(&self.paths);
        let mut state = lock(&self.state);
        if current != state.loaded {
            let path = self.paths[0].display();
            match (self.load)() {
                Ok(value) => {
                    tracing::info!("reloaded the certificate {path}");
                    state.value = value;
                    state.loaded = current;
                }
                Err(_) if current == state.rejected => {}
                Err(error) => {
                    tracing::warn!("still using the previous version of {path}: {error}");
                    state.rejected = current;
                }
            }
        }
        state.value.clone()
    }
}

pub(super) fn unreadable(what: &'static str, path: &Path, reason: impl ToString) -> Error {
    Error::File { what, path: path.to_owned(), reason: reason.to_string() }
}

pub(super) fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    let text = read_pem(open_private(path)?).map_err(|error| unreadable("key", path, error))?;
    PrivateKeyDer::from_pem_slice(&text).map_err(|error| unreadable("key", path, error))
}

/// Reads all certificates in a file, which must contain at least one.
pub(super) fn read_certificates(
    what: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    #[allow(clippy::disallowed_methods, reason = "it reads a file of the operator")]
    let text =
        File::open(path).and_then(read_pem).map_err(|error| unreadable(what, path, error))?;
    let certificates = CertificateDer::pem_slice_iter(&text)
        .collect::<Result<Vec<_>, _>>()
        .and_then(|all| if all.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(all) });
    certificates.map_err(|error| unreadable(what, path, error))
}

pub(super) fn read_authorities(path: &Path) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates("authority", path)? {
        roots.add(certificate)?;
    }
    Ok(Arc::new(roots))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_certificate_of_joined_files_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("both.pem");
        let one = "\u{feff}-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----";
        for between in ["", "\n"] {
            std::fs::write(&path, [one, one].join(between)).unwrap();
            assert_eq!(read_certificates("authority", &path).unwrap().len(), 2);
        }
    }

    #[test]
    fn a_changed_file_is_reloaded_and_an_invalid_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("number");
        std::fs::write(&path, "1").unwrap();
        let source = path.clone();
        let number = Reloading::<u32>::new(vec![path.clone()], move || {
            let text = std::fs::read_to_string(&source).unwrap();
            text.parse().map_err(|error| unreadable("number", &source, error))
        })
        .unwrap();
        for (text, expected) in [("1", 1), ("22", 22), ("bad", 22), ("4444", 4444)] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(number.get(), expected);
        }
    }
}
