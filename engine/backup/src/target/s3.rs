//! The backend of a backup target that stores its objects in an S3 bucket, through the
//! `object_store` crate.
//!
//! Each call drives a private single-threaded runtime on the caller's thread.

use std::time::Duration;

use hmac::{Hmac, KeyInit, Mac};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{
    CryptoProvider, DigestAlgorithm, DigestContext, HmacContext, Signer, SigningAlgorithm,
};
use object_store::path::Path;
use object_store::{ClientConfigKey, Error, ObjectStore, ObjectStoreExt, RetryConfig};
use sha2::{Digest, Sha256};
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
    store: AmazonS3,
    /// `None` only while the bucket is being dropped.
    runtime: Option<Runtime>,
}

impl Bucket {
    pub(super) fn open(bucket: &str) -> Outcome<Self> {
        if !graviola::util::is_cpu_supported() {
            return Err("this processor lacks the instructions that TLS needs".into());
        }
        // This fails if the program has installed a provider, which is then used instead.
        let _ = rustls_graviola::default_provider().install_default();
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let store = AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_crypto_provider(std::sync::Arc::new(Crypto))
            // Plain HTTP is used only if the configured endpoint starts with `http://`.
            .with_allow_http(true)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT)
            // Not every compatible store has bulk deletion.
            .with_disable_bulk_delete(true)
            .with_retry(retry)
            .build()
            .map_err(describe)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(Self { store, runtime: Some(runtime.map_err(|error| error.to_string())?) })
    }

    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.as_ref().expect("the bucket has not been dropped").block_on(future)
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
    fn put(&self, key: &str, bytes: Vec<u8>) -> Outcome<()> {
        self.run(self.store.put(&Path::from(key), bytes.into())).map(drop).map_err(describe)
    }

    fn get(&self, key: &str) -> Outcome<Option<Vec<u8>>> {
        let object = match self.run(self.store.get(&Path::from(key))) {
            Err(Error::NotFound { .. }) => return Ok(None),
            object => object.map_err(describe)?,
        };
        checked_len(object.meta.size)?;
        Ok(Some(self.run(object.bytes()).map_err(describe)?.into()))
    }

    fn list(&self, dir: &str) -> Outcome<Vec<String>> {
        let dir = Path::from(dir);
        let found = self.run(self.store.list_with_delimiter(Some(&dir))).map_err(describe)?;
        let paths = found.objects.iter().map(|object| &object.location);
        let names = paths.chain(&found.common_prefixes).filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    fn delete(&self, key: &str) -> Outcome<()> {
        match self.run(self.store.delete(&Path::from(key))) {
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
