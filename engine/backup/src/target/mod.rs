//! The places where backups are kept: a directory, or a prefix in an S3 bucket.
//!
//! `Objects` is the interface that both backends implement. `Target` adds a path prefix, optional
//! encryption, and errors that name the URL. The rest of the crate assumes that a `put` is atomic
//! and durable, and that a listing shows every `put` that has returned.

mod directory;
mod encryption;
#[cfg(feature = "s3")]
mod http;
#[cfg(feature = "s3")]
mod s3;
mod time_limit;
mod watch;

use std::fmt::Debug;
use std::path::{Path, is_separator};
use std::sync::Arc;

use strandline_disk::{Disk, RealDisk, SyncMethod, is_system_file};
use strandline_engine::Value;

use crate::{Error, Result, format};

pub use encryption::Key;
pub use watch::Watch;

/// No object is larger: a log segment ends after 16 MiB, and its last entry has at most 140 MiB.
const OBJECT_LEN_MAX: u64 = 192 << 20;

/// The error of a backend, as text for [`Error::Target`].
type Outcome<T> = std::result::Result<T, String>;

/// Stores objects under keys that consist of names separated by `/`.
trait Objects: Debug + Send + Sync {
    /// Creates or replaces an object, atomically and durably.
    fn put(&self, key: &str, bytes: Value) -> Outcome<()>;
    /// Like `put`, but a power cut may remove the object until its directory is synced.
    fn stage(&self, key: &str, bytes: Value) -> Outcome<()> {
        self.put(key, bytes)
    }
    /// Creates an empty object under a new key. It need not survive a power cut.
    fn mark(&self, key: &str) -> Outcome<()> {
        self.put(key, Vec::new().into())
    }
    /// Returns the number of chunks that are worth transferring at once.
    fn width(&self) -> usize;
    /// Returns an object, or `None` if it does not exist.
    fn get(&self, key: &str) -> Outcome<Option<Vec<u8>>>;
    /// Returns the names of the objects and directories in `dir`, which need not exist.
    fn list(&self, dir: &str) -> Outcome<Vec<String>>;
    /// Removes an object if it exists.
    fn delete(&self, key: &str) -> Outcome<()>;
    /// Makes the current contents of `dir` durable, including deletions and the objects of a writer
    /// that was killed.
    fn sync(&self, dir: &str) -> Outcome<()>;
    /// Removes `dir` if it is empty. An object store has no empty directories.
    fn remove_empty_dir(&self, _dir: &str) -> Outcome<()> {
        Ok(())
    }
}

/// A directory or an S3 prefix that holds backups. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Target {
    objects: Arc<dyn Objects>,
    /// The key of this target within `objects`.
    prefix: String,
    url: String,
    encryption: Option<Arc<Key>>,
}

impl Target {
    /// Opens a directory, or `s3://BUCKET/PREFIX`. Nothing is read or created yet.
    ///
    /// S3 needs the feature `s3`. It is configured by the usual environment variables, such as
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_REGION` and `AWS_ENDPOINT_URL`.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] if the URL or the S3 configuration is invalid.
    pub fn open(url: &str) -> Result<Target> {
        Target::check_url(url)?;
        #[cfg(feature = "s3")]
        if let Some(location) = url.strip_prefix("s3://") {
            let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
            let objects = s3::Bucket::open(bucket, prefix)
                .map_err(|reason| Error::InvalidInput(format!("cannot use {url}: {reason}")))?;
            let prefix = String::new();
            let url = url.trim_end_matches('/').into();
            return Ok(Target { objects: Arc::new(objects), prefix, url, encryption: None });
        }
        let dir = Path::new(url);
        // Plain fsync works on every file system, including those on a network.
        let open = |dir: &Path, _: &_| Ok(RealDisk::open(dir, Some(SyncMethod::PortableFsync)));
        let failed = |reason| Error::Target { operation: "open", url: url.into(), reason };
        Ok(Target::on_disk(Arc::new(time_limit::run(dir, open).map_err(failed)??), dir))
    }

    /// Checks the form of a URL.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] if [`open`](Target::open) cannot accept it.
    pub fn check_url(url: &str) -> Result<()> {
        let problem = match url.split_once("://") {
            None if url.starts_with('~') => {
                "only a shell expands ~, so write the whole path, or start it with ./"
            }
            None if strandline_disk::check_local_path(Path::new(url)).is_err() => {
                "write s3://BUCKET/PREFIX, or start it with ./ if it is a directory"
            }
            None if !url.is_empty() => return Ok(()),
            Some(("s3", _)) if cfg!(not(feature = "s3")) => "this program was built without S3",
            Some(("s3", rest)) if !rest.is_empty() && !rest.starts_with('/') => return Ok(()),
            _ => "name a directory or s3://BUCKET/PREFIX",
        };
        Err(Error::InvalidInput(format!("'{url}' is not a backup target: {problem}")))
    }

    /// Uses the directory `dir` on `disk`.
    pub fn on_disk(disk: Arc<dyn Disk>, dir: &Path) -> Target {
        let objects = Arc::new(directory::Directory::new(disk, dir));
        let url = dir.display().to_string().trim_end_matches(is_separator).to_owned();
        Target { objects, prefix: String::new(), url, encryption: None }
    }

    /// Returns a target with the same key, in the directory `dir` on `disk`.
    #[doc(hidden)]
    #[must_use]
    pub fn moved_to(&self, disk: Arc<dyn Disk>, dir: &Path) -> Target {
        Target { encryption: self.encryption.clone(), ..Target::on_disk(disk, dir) }
    }

    /// With a key, encrypts every object that is written, and accepts only objects that were
    /// written with that key under the same name. All backups of one store must have the same key,
    /// or none. Operations on others fail with [`Error::WrongKey`].
    #[must_use]
    pub fn with_key(self, key: impl Into<Option<Key>>) -> Target {
        Target { encryption: key.into().map(Arc::new), ..self }
    }

    /// Returns the URL of the target.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns whether both targets have the same URL and the same key.
    #[doc(hidden)]
    pub fn is_same(&self, other: &Target) -> bool {
        // The name of a chunk is a hash under the key.
        self.url == other.url && self.chunk_name(b"") == other.chunk_name(b"")
    }

    pub(crate) fn child(&self, name: &str) -> Target {
        Target { prefix: self.key(name), url: self.url_of(name), ..self.clone() }
    }

    pub(crate) fn url_of(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }

    fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.prefix).trim_matches('/').to_owned()
    }

    fn failed(&self, operation: &'static str, name: &str) -> impl FnOnce(String) -> Error {
        let url = self.url_of(name);
        move |reason| Error::Target { operation, url, reason }
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.encryption.is_some()
    }

    /// Returns whether this is a directory on the same file system as `dir`.
    pub(crate) fn shares_volume(&self, dir: &Path) -> bool {
        let device = |path: &Path| strandline_disk::platform::device_of(path).ok();
        let target = time_limit::run(Path::new(&self.url), move |dir, _| Ok(device(dir)));
        device(dir).is_some_and(|own| target == Ok(Some(own)))
    }

    /// Returns the name of the chunk with these contents.
    pub(crate) fn chunk_name(&self, bytes: &[u8]) -> String {
        self.encryption.as_ref().map_or_else(|| format::hash(bytes), |key| key.chunk_name(bytes))
    }

    /// Returns whether `name` is that of a chunk with these contents.
    pub(crate) fn is_chunk_name(&self, name: &str, bytes: &[u8]) -> bool {
        match &self.encryption {
            Some(key) => key.is_chunk_name(name, bytes),
            None => format::hash(bytes) == name,
        }
    }

    /// Returns `STORE/group-N/DIR/NAME` for an object of an archive. Encryption binds the object to
    /// this path. It leaves out the rest of the URL, so that backups can be copied elsewhere.
    fn path_of(&self, name: &str) -> String {
        let url = self.url_of(name);
        url.rmatch_indices(is_separator).nth(3).map_or(&*url, |(at, _)| &url[at + 1..]).to_owned()
    }

    /// Returns the number of chunks that are worth transferring at once.
    pub(crate) fn width(&self) -> usize {
        self.objects.width()
    }

    pub(crate) fn put(&self, name: &str, bytes: impl Into<Value>) -> Result<()> {
        let bytes = self.encrypt(name, bytes.into())?;
        self.objects.put(&self.key(name), bytes).map_err(self.failed("write", name))
    }

    /// Writes an object that a power cut may remove, but not tear, until its directory is
    /// [synced](Target::sync).
    pub(crate) fn stage(&self, name: &str, bytes: Value) -> Result<()> {
        let bytes = self.encrypt(name, bytes)?;
        self.objects.stage(&self.key(name), bytes).map_err(self.failed("write", name))
    }

    fn encrypt(&self, name: &str, bytes: Value) -> Result<Value> {
        let Some(key) = &self.encryption else { return Ok(bytes) };
        Ok(key.encrypt(&self.path_of(name), &bytes).map_err(self.failed("encrypt", name))?.into())
    }

    /// Creates an empty object under a new name, which others see at once but which a power cut may
    /// remove.
    pub(crate) fn mark(&self, name: &str) -> Result<()> {
        self.objects.mark(&self.key(name)).map_err(self.failed("write", name))
    }

    pub(crate) fn get(&self, name: &str) -> Result<Vec<u8>> {
        let stored = self.get_stored(name)?;
        let Some(key) = &self.encryption else { return Ok(stored) };
        key.decrypt(&self.path_of(name), stored).map_err(|invalid| invalid.at(self.url_of(name)))
    }

    /// Fails with [`Error::WrongKey`] if this manifest was written with another key.
    pub(crate) fn check_key(&self, name: &str) -> Result<()> {
        let mismatch = encryption::mismatch(self.encryption.as_deref(), &self.get_stored(name)?);
        mismatch.map_or(Ok(()), |reason| Err(Error::WrongKey { url: self.url_of(name), reason }))
    }

    fn get_stored(&self, name: &str) -> Result<Vec<u8>> {
        let found = self.objects.get(&self.key(name)).map_err(self.failed("read", name))?;
        found.ok_or_else(|| Error::Missing { url: self.url_of(name) })
    }

    /// Returns the names in `dir`, sorted.
    pub(crate) fn list(&self, dir: &str) -> Result<Vec<String>> {
        let mut names = self.objects.list(&self.key(dir)).map_err(self.failed("list", dir))?;
        // A copy from a directory takes the files of the system into a bucket too.
        names.retain(|name| !is_system_file(name));
        names.sort_unstable();
        Ok(names)
    }

    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        self.objects.delete(&self.key(name)).map_err(self.failed("delete", name))
    }

    pub(crate) fn remove_empty_dir(&self, dir: &str) -> Result<()> {
        self.objects.remove_empty_dir(&self.key(dir)).map_err(self.failed("delete", dir))
    }

    pub(crate) fn sync(&self, dir: &str) -> Result<()> {
        self.objects.sync(&self.key(dir)).map_err(self.failed("sync", dir))
    }
}

/// Converts the length of an object, and rejects one that no backup can have written.
fn checked_len(len: u64) -> Outcome<usize> {
    let checked = usize::try_from(len).ok().filter(|_| len <= OBJECT_LEN_MAX);
    checked.ok_or_else(|| format!("it has {len} bytes, which is more than any backup object"))
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;

    /// Regression: on Windows, the binding included the path before the store's directory.
    #[test]
    fn encryption_binds_an_object_only_to_its_path_from_the_store_on() {
        let target = Target::on_disk(SimulatedDisk::new(1), &Path::new("backups").join("store-1"));
        assert_eq!(target.path_of("group-1/log/name"), "store-1/group-1/log/name");
    }

    #[test]
    fn a_mistyped_url_is_not_taken_for_a_directory() {
        for url in ["s3:/b/x", "S3:b", "s3//b", "file:/b", "nas.lan:/b", "ann@nas:b", "~/b", "~"] {
            assert!(Target::check_url(url).unwrap_err().to_string().contains("./"), "{url}");
        }
        for url in ["b", "s3/b", "./s3:/b", "./~/b", "/a:/b", r"C:\b", "C:/b", "at-10:30"] {
            Target::check_url(url).unwrap();
        }
    }
}
