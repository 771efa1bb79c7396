//! Builds the HTTP clients of an S3 target.
//!
//! The clients that `object_store` builds take their cryptography from the default provider of
//! `rustls`. That default belongs to the program, which may want to choose it later, so we never
//! install one. These clients use the program's provider if it has chosen one, and else our own.

use std::sync::Arc;

use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientConfigKey as Key, ClientOptions};
use reqwest::{ClientBuilder, NoProxy, Proxy};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_platform_verifier::Verifier;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Applies the options for time limits, proxies and certificates. Requests use HTTP/1.1.
#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let failed = |source| object_store::Error::Generic { store: "HTTP client", source };
        client(options).map(HttpClient::new).map_err(failed)
    }
}

fn client(options: &ClientOptions) -> Result<reqwest::Client> {
    let agent = options.get_config_value(&Key::UserAgent);
    let mut builder = ClientBuilder::new()
        .tls_backend_preconfigured(tls(options)?)
        .user_agent(agent.as_deref().unwrap_or(concat!("strandline/", env!("CARGO_PKG_VERSION"))))
        .https_only(!is_on(options, Key::AllowHttp))
        .http1_only();
    // Another crate of the program may enable these, and they would hide the size of an object.
    builder = builder.no_gzip().no_brotli().no_zstd().no_deflate();

    let limits: [(Key, fn(_, _) -> _); 4] = [
        (Key::Timeout, ClientBuilder::timeout),
        (Key::ConnectTimeout, ClientBuilder::connect_timeout),
        (Key::ReadTimeout, ClientBuilder::read_timeout),
        (Key::PoolIdleTimeout, ClientBuilder::pool_idle_timeout),
    ];
    for (key, set) in limits {
        if let Some(text) = options.get_config_value(&key) {
            let invalid = |error| format!("`{}` is {text:?}: {error}", key.as_ref());
            builder = set(builder, humantime::parse_duration(&text).map_err(invalid)?);
        }
    }

    if let Some(url) = options.get_config_value(&Key::ProxyUrl) {
        let excluded = options.get_config_value(&Key::ProxyExcludes).unwrap_or_default();
        builder = builder.proxy(Proxy::all(url)?.no_proxy(NoProxy::from_string(&excluded)));
    }
    Ok(builder.build()?)
}

fn is_on(options: &ClientOptions, key: Key) -> bool {
    let text = options.get_config_value(&key).unwrap_or_default().to_ascii_lowercase();
    ["1", "true", "on", "yes", "y"].contains(&&*text)
}

fn tls(options: &ClientOptions) -> Result<ClientConfig> {
    let provider = match CryptoProvider::get_default() {
        Some(provider) => Arc::clone(provider),
        None if graviola::util::is_cpu_supported() => Arc::new(rustls_graviola::default_provider()),
        None => return Err("this processor lacks the instructions that TLS needs".into()),
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?;

    let of_proxy = options.get_config_value(&Key::ProxyCaCertificate).unwrap_or_default();
    let of_proxy = CertificateDer::pem_slice_iter(of_proxy.as_bytes());
    let of_proxy = of_proxy.collect::<std::result::Result<Vec<_>, _>>()?;

    let verifier: Arc<dyn ServerCertVerifier> = if is_on(options, Key::AllowInvalidCertificates) {
        Arc::new(Unchecked(provider))
    } else if is_on(options, Key::NoSystemCertificates) {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(of_proxy);
        return Ok(builder.with_root_certificates(roots).with_no_client_auth());
    } else if of_proxy.is_empty() {
        Arc::new(Verifier::new(provider)?)
    } else {
        Arc::new(Verifier::new_with_extra_roots(of_proxy, provider)?)
    };
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Accepts any server, as `AWS_ALLOW_INVALID_CERTIFICATES` asks.
#[derive(Debug)]
struct Unchecked(Arc<CryptoProvider>);

type Verdict<T> = std::result::Result<T, rustls::Error>;

impl ServerCertVerifier for Unchecked {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Verdict<ServerCertVerified> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Verdict<HandshakeSignatureValid> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Verdict<HandshakeSignatureValid> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the program could not install its own provider afterwards.
    #[test]
    fn a_client_installs_no_provider_for_the_process() {
        for key in [Key::NoSystemCertificates, Key::AllowInvalidCertificates] {
            Connector.connect(&ClientOptions::new().with_config(key, "True")).unwrap();
        }
        assert!(CryptoProvider::get_default().is_none());
    }
}
