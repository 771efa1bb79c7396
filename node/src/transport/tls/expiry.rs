//! Reads the expiry time of a certificate. `rustls` checks it but does not expose it.

use std::path::Path;

use super::files::read_certificates;

const EXPLICIT_VERSION: u8 = 0xa0;
const UTC_TIME: u8 = 0x17;

/// Returns the Unix time at which the first certificate in a PEM file expires, or `None` if the
/// file cannot be read or parsed.
pub fn expiry(path: &Path) -> Option<u64> {
    not_after(read_certificates("certificate", path).ok()?.first()?)
}

/// Finds `tbsCertificate.validity.notAfter` (RFC 5280, section 4.1).
fn not_after(der: &[u8]) -> Option<u64> {
    let (_, certificate) = elements(der).next()?;
    let (_, signed) = elements(certificate).next()?;
    // The serial number, the signature algorithm and the issuer come first.
    let (_, validity) = elements(signed).filter(|(tag, _)| *tag != EXPLICIT_VERSION).nth(3)?;
    let (tag, time) = elements(validity).nth(1)?;
    let (year, rest) = str::from_utf8(time).ok()?.split_at_checked(time.len().checked_sub(11)?)?;
    let year = match (tag, year.parse().ok()?) {
        (UTC_TIME, year @ 0..50) => 2000 + year,
        (UTC_TIME, year @ 50..100) => 1900 + year,
        (_, year) => year,
    };
    let field = |at: usize| rest.get(at..at + 2)?.parse::<u8>().ok();
    let time = rcgen::date_time_ymd(2000, 1, 1).replace_year(year).ok()?;
    let time = time.replace_month(field(0)?.try_into().ok()?).ok()?.replace_day(field(2)?).ok()?;
    let seconds =
        [4, 6, 8].iter().try_fold(0, |sum, at| Some(sum * 60 + u64::from(field(*at)?)))?;
    Some(u64::try_from(time.unix_timestamp()).ok()? + seconds)
}

/// Iterates over the tags and contents of consecutive DER elements, up to the first malformed one.
fn elements(mut der: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let ([tag, first], rest) = der.split_first_chunk()?;
        let (len, rest) = match first.checked_sub(0x80) {
            None => (usize::from(*first), rest),
            Some(count @ 1..=3) => {
                let (digits, rest) = rest.split_at_checked(count.into())?;
                (digits.iter().fold(0, |len, digit| len << 8 | usize::from(*digit)), rest)
            }
            Some(_) => return None,
        };
        let (content, rest) = rest.split_at_checked(len)?;
        der = rest;
        Some((*tag, content))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::tls::make_certificates;

    #[test]
    fn reads_the_expiry_in_both_time_formats_and_survives_truncation() {
        // The second certificate expires after 2049, when the format changes.
        for now_s in [1_800_000_123, 2_600_000_123] {
            let dir = tempfile::tempdir().unwrap();
            make_certificates(dir.path(), &[1], now_s).unwrap();
            let path = dir.path().join("node-1.pem");
            assert_eq!(expiry(&path), Some(now_s + 730 * 86_400));
            let der = read_certificates("certificate", &path).unwrap().remove(0);
            assert!((0..der.len()).all(|len| not_after(&der[..len]).is_none()));
        }
    }
}
