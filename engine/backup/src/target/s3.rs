//! The backend of a backup target that stores its objects in an S3 bucket, through the
//! `object_store` crate.
//!
//! Each call drives a private single-threaded runtime on the caller's thread.
//!
//! Objects have the prefix exactly as the user has typed it. Earlier programs percent-encoded some
//! of its characters, such as `é`, `~` and `%`. A store's directory that exists under that *former*
//! prefix is still read and written there, so that each archive stays in one piece.

use std::sync::OnceLock;
use std::time::Duration;

use hmac::{Hmac, KeyInit, Mac};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{
    CryptoProvider, DigestAlgorithm, DigestContext, HmacContext, Signer, SigningAlgorithm,
};
use object_store::path::{Path, PathPart};
use object_store::{ClientConfigKey, Error, ObjectStore, ObjectStoreExt, RetryConfig};
use sha2::{Digest, Sha256};
use strandline_disk::platform::{fill_closed_streams, without_sigpipe};
use strandline_engine::Value;
use tokio::runtime::Runtime;

use super::{Objects, Outcome, checked_len};

/// The time limit of one request. It allows a 16 MiB object at 2.5 Mbit/s.
const REQUEST_TIMEOUT: &str = "60s";
/// A failed request is repeated at most this often, and not after `RETRY_TIMEOUT`. The lease that
/// protects a backup from pruning outlasts both limits (see `lease.rs`).
const RETRIES_MAX: usize = 4;
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Bucket {
    store: Box<dyn ObjectStore>,
    prefix: String,
    /// The names directly below the former prefix, once they have been listed.
    former: OnceLock<Vec<String>>,
    /// `None` only while the bucket is being dropped.
    runtime: Option<Runtime>,
}

impl Bucket {
    pub(super) fn open(bucket: &str, prefix: &str) -> Outcome<Self> {
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let builder = AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_http_connector(super::http::Connector)
            .with_crypto_provider(std::sync::Arc::new(Crypto))
            // Plain HTTP is used only if the configured endpoint starts with `http://`.
            .with_allow_http(true)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT)
            // Not every compatible store has bulk deletion.
            .with_disable_bulk_delete(true)
            .with_retry(retry);

        let endpoint = builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint);
        let endpoint = endpoint.or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Endpoint));
        let is_plain = endpoint.is_some_and(|url| url.to_ascii_lowercase().starts_with("http://"));
        let store = match builder.clone().build() {
            // The HTTP client refuses to start on a system without root certificates. They are
            // tried first, because the credentials may come from another service over HTTPS.
            Err(_) if is_plain => {
                let no_roots = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
                builder.with_config(no_roots, "true").build()
            }
            built => built,
        };
        Self::new(Box::new(store.map_err(describe)?), prefix)
    }

    fn new(store: Box<dyn ObjectStore>, prefix: &str) -> Outcome<Self> {
        fill_closed_streams();
        // The thread for lookups stays, because Tokio panics if it cannot start a first one.
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().thread_keep_alive(Duration::MAX).build();
        let runtime = Some(runtime.map_err(|error| error.to_string())?);
        Ok(Self { store, prefix: prefix.into(), former: OnceLock::new(), runtime })
    }

    /// Returns the path of an object or a directory in the bucket.
    fn path(&self, key: &str) -> Outcome<Path> {
        let whole = format!("{}/{key}", self.prefix);
        let is_former = self.former()?.iter().any(|name| key.split('/').next() == Some(name));
        Ok(if is_former { Path::from(whole) } else { literal(&whole) })
    }

    /// Returns the names directly below the former prefix, if that differs from the present one.
    fn former(&self) -> Outcome<&[String]> {
        if let Some(names) = self.former.get() {
            return Ok(names);
        }

        let former = Path::from(&*self.prefix);
        let names = match (former != literal(&self.prefix)).then(|| self.names_in(&former)) {
            // The credentials may allow only the prefix that the user knows.
            None | Some(Err(Error::PermissionDenied { .. })) => Vec::new(),
            Some(names) => names.map_err(describe)?,
        };
        Ok(self.former.get_or_init(|| names))
    }

    fn names_in(&self, dir: &Path) -> object_store::Result<Vec<String>> {
        let found = self.run(self.store.list_with_delimiter(Some(dir)))?;
        let paths = found.objects.iter().map(|object| &object.location);
        let names = paths.chain(&found.common_prefixes).filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let runtime = self.runtime.as_ref().expect("the bucket has not been dropped");
        fill_closed_streams();
        without_sigpipe(|| runtime.block_on(future))
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // A plain drop would panic inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Returns the path that has the characters of `text`. Only the parts that no request can name are
/// encoded: `.`, `..` and those with control characters.
fn literal(text: &str) -> Path {
    text.split('/').map(|part| PathPart::parse(part).unwrap_or_else(|_| part.into())).collect()
}

/// Describes an error on one line, with its root cause, such as a refused connection.
fn describe(error: Error) -> String {
    let mut text = error.to_string();
    let causes = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
    if let Some(cause) =
        causes.last().map(ToString::to_string).filter(|cause| !text.contains(cause))
    {
        text = format!("{text}: {cause}");
    }
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

impl Objects for Bucket {
    fn put(&self, key: &str, bytes: Value) -> Outcome<()> {
        self.run(self.store.put(&self.path(key)?, bytes.to_vec().into()))
            .map(drop)
            .map_err(describe)
    }

    fn width(&self) -> usize {
        // Two chunks share the link, and are together as large as `REQUEST_TIMEOUT` allows for.
        2
    }

    fn get(&self, key: &str) -> Outcome<Option<Vec<u8>>> {
        let object = match self.run(self.store.get(&self.path(key)?)) {
            Err(Error::NotFound { .. }) => return Ok(None),
            object => object.map_err(describe)?,
        };
        checked_len(object.meta.size)?;
        Ok(Some(self.run(object.bytes()).map_err(describe)?.into()))
    }

    fn list(&self, dir: &str) -> Outcome<Vec<String>> {
        let former = if dir.is_empty() { self.former()? } else { &[] };
        let mut names = match self.names_in(&self.path(dir)?) {
            // The credentials may allow only the former prefix.
            Err(Error::PermissionDenied { .. }) if !former.is_empty() => Vec::new(),
            names => names.map_err(describe)?,
        };
        names.retain(|name| !former.contains(name));
        names.extend_from_slice(former);
        Ok(names)
    }

    fn delete(&self, key: &str) -> Outcome<()> {
        match self.run(self.store.delete(&self.path(key)?)) {
            Err(Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map_err(describe),
        }
    }

    fn sync(&self, _dir: &str) -> Outcome<()> {
        // S3 has made each change durable before it acknowledges it.
        Ok(())
    }
}

/// The hashes that sign requests. The providers that come with `object_store` need a C compiler.
#[derive(Debug)]
struct Crypto;

/// A running hash, with room for its result.
struct Context<H>(H, [u8; 32]);

fn unsupported() -> Error {
    Error::NotSupported { source: "only SHA-256 and HMAC-SHA-256 are available".into() }
}

impl CryptoProvider for Crypto {
    fn digest(&self, algorithm: DigestAlgorithm) -> object_store::Result<Box<dyn DigestContext>> {
        match algorithm {
            DigestAlgorithm::Sha256 => Ok(Box::new(Context(Sha256::new(), [0; 32]))),
            _ => Err(unsupported()),
        }
    }

    fn hmac(
        &self,
        algorithm: DigestAlgorithm,
        secret: &[u8],
    ) -> object_store::Result<Box<dyn HmacContext>> {
        match (algorithm, Hmac::<Sha256>::new_from_slice(secret)) {
            (DigestAlgorithm::Sha256, Ok(hmac)) => Ok(Box::new(Context(hmac, [0; 32]))),
            _ => Err(unsupported()),
        }
    }

    fn sign(&self, _: SigningAlgorithm, _: &[u8]) -> object_store::Result<Box<dyn Signer>> {
        Err(unsupported())
    }
}

impl DigestContext for Context<Sha256> {
    fn update(&mut self, data: &[u8]) {
        Digest::update(&mut self.0, data);
    }

    fn finish(&mut self) -> object_store::Result<&[u8]> {
        self.1 = self.0.clone().finalize().into();
        Ok(&self.1)
    }
}

impl HmacContext for Context<Hmac<Sha256>> {
    fn update(&mut self, data: &[u8]) {
        Mac::update(&mut self.0, data);
    }

    fn finish(&mut self) -> object_store::Result<&[u8]> {
        self.1 = self.0.clone().finalize().into_bytes().into();
        Ok(&self.1)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;

    use super::*;

    /// Regression: the objects had other names than the user's tools looked for.
    #[test]
    fn a_prefix_is_used_as_it_is_and_a_store_under_its_encoded_form_stays_there() {
        let memory = Arc::new(InMemory::new());
        let open = |prefix| Bucket::new(Box::new(memory.clone()), prefix).unwrap();
        let put =
            |bucket: &Bucket, key: &str| bucket.put(key, key.as_bytes().to_vec().into()).unwrap();
        let root = open("");
        put(&root, "caf%C3%A9/%7E5%25/store-old/first");

        let bucket = open("café//~5%/");
        put(&bucket, "store-old/second");
        put(&bucket, "store-new/first");
        assert_eq!(bucket.list("").unwrap(), ["store-new", "store-old"]);
        assert!(bucket.get("store-old/first").unwrap().is_some());
        assert_eq!(root.list("café/~5%").unwrap(), ["store-new"]);
        assert_eq!(root.list("caf%C3%A9/%7E5%25/store-old").unwrap(), ["first", "second"]);

        // The URL may also name the directory of the store.
        open("café/~5%/store-old").delete("first").unwrap();
        assert_eq!(bucket.list("store-old").unwrap(), ["second"]);
    }
}
