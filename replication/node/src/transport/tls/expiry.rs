//! Reads the expiry times of certificates. `rustls` checks them but does not expose them. The
//! server's monitor and the library's status need them to warn before a certificate expires.

use std::path::Path;

use super::files::read_certificates;

/// The tag of a certificate's optional version.
const EXPLICIT_VERSION: u8 = 0xa0;

/// Returns the Unix time at which each certificate in a PEM file expires, in their order. A chain
/// or a bundle of authorities has several. The list is empty if the file cannot be read or parsed.
pub fn expiries(path: &Path) -> Vec<u64> {
    let certificates = read_certificates("certificate", path).unwrap_or_default();
    certificates.iter().filter_map(|certificate| not_after(certificate)).collect()
}

/// Finds `tbsCertificate.validity.notAfter` (RFC 5280, section 4.1).
fn not_after(der: &[u8]) -> Option<u64> {
    let signed = elements(elements(der)?.first()?)?;
    // The serial number, the signature algorithm and the issuer come first.
    let validity = signed.iter().filter(|field| !field.starts_with(&[EXPLICIT_VERSION])).nth(3)?;
    let end = elements(validity)?.pop()?;

    // The format changes with the year 2050.
    let time = yasna::parse_der(&end, |time| Ok(*time.read_utctime()?.datetime()))
        .or_else(|_| yasna::parse_der(&end, |time| Ok(*time.read_generalized_time()?.datetime())));
    u64::try_from(time.ok()?.unix_timestamp()).ok()
}

/// Splits a DER sequence into its encoded elements.
fn elements(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_der(der, |sequence| sequence.collect_sequence_of(|element| element.read_der()))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::tls::{Holder, make_certificates};

    #[test]
    fn reads_the_expiry_in_both_time_formats_and_survives_truncation() {
        // The second certificate expires after 2049, when the format changes.
        for now_s in [1_800_000_123, 2_600_000_123] {
            let dir = tempfile::tempdir().unwrap();
            make_certificates(dir.path(), "node-1", Holder::Node(&[]), now_s).unwrap();
            let path = dir.path().join("node-1.pem");
            assert_eq!(expiries(&path), [now_s + 730 * 86_400]);
            let der = read_certificates("certificate", &path).unwrap().remove(0);
            assert!((0..der.len()).all(|len| not_after(&der[..len]).is_none()));
        }
    }
}
