//! Generates a certificate authority and certificates for nodes and clients. The command-line tool
//! calls this for the operator. A running node only reads the files.
//!
//! The authority's key is stored next to the certificates, and anyone who has it can impersonate
//! any node. An existing authority is reused, so nodes can be added and certificates renewed later.
//!
//! `rcgen` encodes the certificates. Its own signing needs C code, so `graviola` signs them.

#![allow(clippy::disallowed_methods, reason = "it writes the files of the operator")]

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use graviola::hashing::Sha256;
use graviola::signing::ecdsa::{P256, SigningKey};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyIdMethod,
    KeyUsagePurpose,
};
use sha2::Digest;
use strandline_disk::platform::create_private_file;

use super::files::{read_certificates, read_key, unreadable};
use super::{Error, NODE_NAME, names_node, provider};
use crate::platform::disk::private::create_public_file;

const AUTHORITY_NAME: &str = "strandline authority";
const DAY_S: u64 = 86_400;
/// The validity of the authority: ten years.
const AUTHORITY_DAYS: u64 = 3650;
/// The validity of any other certificate: two years.
const NODE_DAYS: u64 = 730;
/// A buffer size that fits any encoded P-256 key or signature.
const BUFFER_LEN: usize = 512;
/// The length of an uncompressed P-256 point, which ends the SubjectPublicKeyInfo encoding.
const POINT_LEN: usize = 65;

/// The holder of a certificate.
#[derive(Clone, Copy, Debug)]
pub enum Holder<'a> {
    /// A node, which clients reach under these DNS names or IP addresses. It can join the cluster.
    Node(&'a [&'a str]),
    /// A client. Its certificate names no host, so it passes neither for a node nor for a server.
    Client,
}

/// Returns whether the certificate in this file is that of a node.
///
/// # Errors
///
/// If the file cannot be read, or has no certificate.
pub fn is_for_node(path: &Path) -> Result<bool, Error> {
    Ok(names_node(&read_certificates("certificate", path)?[0]))
}

/// Generates the certificate `NAME.pem` with its key in `dir`, and an authority if there is none. An
/// existing certificate is replaced. `now_s` is the Unix time. Returns the paths of the written files.
///
/// # Errors
///
/// Fails if a host is invalid, a file cannot be read or written, or the processor is too old. It
/// also fails instead of replacing a file that is not part of a renewal.
pub fn make(dir: &Path, name: &str, holder: Holder<'_>, now_s: u64) -> Result<Vec<PathBuf>, Error> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_');
    if name.is_empty() || name == "authority" || !name.chars().all(is_plain) {
        let rule = "its name has letters, digits, hyphens and underscores, and is not `authority`";
        return Err(Error::Generate(rule.into()));
    }

    let (subject, hosts, usages) = match holder {
        Holder::Node(hosts) => {
            (NODE_NAME, [&[NODE_NAME], hosts].concat(), vec![ServerAuth, ClientAuth])
        }
        Holder::Client => (name, Vec::new(), vec![ClientAuth]),
    };
    let names = hosts.into_iter().map(alternative_name).collect::<Result<Vec<_>, _>>()?;

    check_renewal(dir, name)?;
    provider()?;
    let mut written = Vec::new();
    let key_path = dir.join("authority.key");
    let is_new = !key_path.exists();
    let key = if is_new { Key::generate()? } else { Key::load(&key_path)? };
    let mut params = key.params(AUTHORITY_NAME, now_s, AUTHORITY_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    if is_new {
        let certificate = params.self_signed(&key).map_err(failed)?;
        written.extend(save(&dir.join("authority"), &certificate, &key)?);
    }
    let issuer = Issuer::new(params, key);

    let key = Key::generate()?;
    let mut params = key.params(subject, now_s, NODE_DAYS)?;
    params.subject_alt_names = names;
    params.extended_key_usages = usages;
    params.use_authority_key_identifier_extension = true;
    let certificate = params.signed_by(&key, &issuer).map_err(failed)?;
    written.extend(save(&dir.join(name), &certificate, &key)?);
    Ok(written)
}

/// Refuses to replace the files of an authority whose key is kept elsewhere. Running nodes would
/// load the new ones, which nobody trusts. Also refuses to replace a key without a certificate,
/// which may be that of the backups.
fn check_renewal(dir: &Path, name: &str) -> Result<(), Error> {
    let path = |stem: &str, extension: &str| dir.join(stem).with_extension(extension);
    let required = [
        (path("authority", "pem"), path("authority", "key")),
        (path(name, "pem"), path("authority", "key")),
        (path(name, "key"), path(name, "pem")),
    ];

    for (found, missing) in required {
        if found.exists() && !missing.exists() {
            return Err(Error::Generate(format!(
                "{} would be replaced, but {} is missing; put that file back to renew the \
                 certificate, or choose another directory",
                found.display(),
                missing.display()
            )));
        }
    }
    Ok(())
}

fn alternative_name(host: &str) -> Result<rcgen::SanType, Error> {
    if let Ok(address) = host.parse() {
        return Ok(rcgen::SanType::IpAddress(address));
    }

    if rustls::pki_types::DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_err() {
        return Err(Error::Host(host.to_owned()));
    }
    Ok(rcgen::SanType::DnsName(host.try_into().map_err(failed)?))
}

/// An ECDSA P-256 key pair.
struct Key {
    private: SigningKey<P256>,
    public: Vec<u8>,
}

impl Key {
    fn new(private: SigningKey<P256>) -> Result<Self, Error> {
        let mut buffer = [0; BUFFER_LEN];
        let info = private.to_spki_der(&mut buffer).map_err(failed)?;
        Ok(Self { public: info[info.len() - POINT_LEN..].to_vec(), private })
    }

    fn generate() -> Result<Self, Error> {
        Self::new(SigningKey::generate().map_err(failed)?)
    }

    fn load(path: &Path) -> Result<Self, Error> {
        let private = SigningKey::from_pkcs8_der(read_key(path)?.secret_der());
        Self::new(private.map_err(|error| unreadable("key", path, format!("{error:?}")))?)
    }

    /// Returns the fields that all certificates for this key have.
    fn params(&self, name: &str, now_s: u64, days: u64) -> Result<CertificateParams, Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        let mut serial = [0; 16];
        graviola::random::fill(&mut serial).map_err(failed)?;
        params.serial_number = Some(rcgen::SerialNumber::from_slice(&serial));
        // The key identifier of RFC 7093: the first 160 bits of the key's SHA-256.
        let identifier = sha2::Sha256::digest(&self.public)[..20].to_vec();
        params.key_identifier_method = KeyIdMethod::PreSpecified(identifier);
        let time = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        // Start a day early, so that a node whose clock is behind accepts a new certificate.
        params.not_before = time(now_s.saturating_sub(DAY_S));
        params.not_after = time(now_s + days * DAY_S);
        Ok(params)
    }
}

impl rcgen::PublicKeyData for Key {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let mut buffer = [0; BUFFER_LEN];
        let signature = self.private.sign_asn1::<Sha256>(&[message], &mut buffer);
        signature.map(<[u8]>::to_vec).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

fn failed(error: impl std::fmt::Debug) -> Error {
    Error::Generate(format!("{error:?}"))
}

/// Writes `STEM.pem` and `STEM.key`, and returns their paths.
fn save(stem: &Path, certificate: &rcgen::Certificate, key: &Key) -> Result<[PathBuf; 2], Error> {
    let paths = ["pem", "key"].map(|extension| stem.with_extension(extension));
    let mut buffer = [0; BUFFER_LEN];
    let private = key.private.to_pkcs8_der(&mut buffer).map_err(failed)?;
    write_pem(&paths[1], "PRIVATE KEY", private, create_private_file)?;
    write_pem(&paths[0], "CERTIFICATE", certificate.der(), create_public_file)?;
    Ok(paths)
}

fn write_pem(
    path: &Path,
    label: &str,
    der: &[u8],
    create: fn(&Path) -> io::Result<fs::File>,
) -> Result<(), Error> {
    let failed = |source: io::Error| Error::Write { path: path.to_owned(), source };
    // Remove an existing file first, because overwriting it would keep its mode.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let format = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let text = pem::encode_config(&pem::Pem::new(label, der), format);
    create(path).and_then(|mut file| file.write_all(text.as_bytes())).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::tls::Tls;

    #[test]
    fn certificates_match_their_keys_and_the_authority_is_reused() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let now_s = crate::platform::clock::now_ms() / 1000;
        // The first call writes a certificate and a key for both the authority and the node.
        assert_eq!(make(dir, "node-1", Holder::Node(&[]), now_s).unwrap().len(), 4);
        let authority = fs::read(dir.join("authority.pem")).unwrap();
        assert_eq!(make(dir, "node-2", Holder::Node(&["*.db", "::1"]), now_s).unwrap().len(), 2);
        assert_eq!(fs::read(dir.join("authority.pem")).unwrap(), authority);
        let load = |certificate: &str, key: &str| {
            Tls::load(&dir.join(certificate), &dir.join(key), &dir.join("authority.pem"))
        };
        for id in 1..=2 {
            load(&format!("node-{id}.pem"), &format!("node-{id}.key")).unwrap();
        }
        assert!(load("node-1.pem", "node-2.key").is_err());
        assert!(make(dir, "node-3", Holder::Node(&["db:6379"]), now_s).is_err());
    }
}
