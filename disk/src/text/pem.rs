//! Prepares certificates and keys for a PEM parser.
//!
//! Such a parser silently skips what it does not recognise, and its errors quote the text, which
//! may be a private key. It therefore gets only blocks that have been checked here. No error of
//! this module contains anything from the file.

use std::io::{self, Read};

use super::files::{invalid, read};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";

/// The ends of the labels of blocks that may stand beside certificates without hiding one.
const OTHER_LABELS: [&str; 5] =
    ["PRIVATE KEY", "PUBLIC KEY", "PARAMETERS", "CERTIFICATE REQUEST", "X509 CRL"];

const NO_BEGIN: &str = "lacks its line -----BEGIN ...-----";
const NO_END: &str = "lacks its line -----END ...-----, so the file may be cut off";
const ONE_LINE: &str = "has lost its line breaks, as happens to an unquoted shell variable; copy \
     the file itself";
const ENCRYPTED: &str = "is an encrypted key; decrypt it with `openssl pkey`";

/// Returns the blocks of a PEM file, without the comments and the indentation.
///
/// # Errors
///
/// As for [`read`], and if a block is damaged or of a kind that would be skipped.
pub fn read_pem(file: impl Read) -> io::Result<Vec<u8>> {
    // Joined files need have no line end between them.
    let text = read(file)?.replace('\u{feff}', "").replace(BEGIN, &format!("\n{BEGIN}"));
    let mut lines = text.lines().map(str::trim);
    let mut blocks = String::new();
    let mut number = 1;

    while let Some(line) = lines.next() {
        let refuse = |problem| invalid(&format!("its PEM block {number} {problem}"));
        if let Some(rest) = line.strip_prefix(BEGIN) {
            blocks += &read_block(rest, &mut lines).map_err(refuse)?;
            number += 1;
        } else if line.contains(END) || is_full_line(line) {
            return Err(refuse(NO_BEGIN));
        }
    }
    Ok(blocks.into_bytes())
}

/// Returns the block whose first line ends with `rest`, or what is wrong with it.
fn read_block<'a>(
    rest: &str,
    lines: &mut impl Iterator<Item = &'a str>,
) -> Result<String, &'static str> {
    let Some((label, "")) = rest.split_once("-----") else { return Err(ONE_LINE) };
    match label {
        "CERTIFICATE" => {}
        "ENCRYPTED PRIVATE KEY" => return Err(ENCRYPTED),
        "TRUSTED CERTIFICATE" | "X509 CERTIFICATE" => {
            return Err("is a TRUSTED CERTIFICATE or an X509 CERTIFICATE; convert it to a plain \
                        CERTIFICATE with `openssl x509 -in FILE`");
        }
        "PKCS7" => return Err("is PKCS7; convert it with `openssl pkcs7 -print_certs -in FILE`"),
        _ if OTHER_LABELS.iter().any(|other| label.ends_with(other)) => {}
        _ => return Err("is neither a CERTIFICATE nor a key"),
    }

    let end = format!("{END}{label}-----");
    let mut block = format!("{BEGIN}{rest}\n");
    for line in lines {
        if line.starts_with(&end) {
            return Ok(block + &end + "\n");
        } else if line.ends_with(&end) {
            return Err(ONE_LINE);
        } else if line.starts_with('-') {
            break;
        } else if line.starts_with("Proc-Type:") {
            return Err(ENCRYPTED);
        } else if !line.bytes().all(|byte| is_base64(byte) || b"= \t".contains(&byte)) {
            return Err("has characters that are not Base64");
        }
        block.extend(line.split_ascii_whitespace().chain(["\n"]));
    }
    Err(NO_END)
}

fn is_base64(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/'
}

/// Returns whether a line looks like the inside of a block. A fingerprint has only one case.
fn is_full_line(line: &str) -> bool {
    line.len() >= 64
        && line.bytes().all(is_base64)
        && line.bytes().any(|byte| byte.is_ascii_lowercase())
        && line.bytes().any(|byte| byte.is_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(label: &str) -> String {
        format!("{BEGIN}{label}-----\n{}\nAA==\n{END}{label}-----\n", "Tide".repeat(16))
    }

    #[test]
    fn every_block_of_joined_files_is_kept() {
        let [certificate, key] = ["CERTIFICATE", "EC PRIVATE KEY"].map(block);
        for between in ["", "\u{feff}", "\n\u{feff}", "\n  ", "Root CA\n=======\n"] {
            for end in ["\n", "\r\n", "\r", " \n"] {
                let text = [certificate.trim_end(), &key].join(between).replace('\n', end);
                let found = read_pem(text.as_bytes()).unwrap();
                assert_eq!(found, format!("{certificate}{key}").as_bytes(), "{text:?}");
            }
        }
    }

    #[test]
    fn a_damaged_block_is_refused_with_its_cause_and_without_its_contents() {
        let key = block("PRIVATE KEY");
        let (_, headless) = key.split_once('\n').unwrap();
        for (second, cause) in [
            (key.replace('\n', " "), "line breaks"),
            (key.replace('\n', ""), "line breaks"),
            (key.replace('\n', r"\n"), "line breaks"),
            (key.replace("==\n", "=="), "line breaks"),
            (headless.into(), "BEGIN"),
            (key.replace("-----", "\u{2014}"), "BEGIN"),
            (key[..key.len() - 9].into(), "END"),
            (key.replace(END, BEGIN), "END"),
            (key.replace("AA", "A*"), "not Base64"),
            (key.replace("AA==", "Proc-Type: 4,ENCRYPTED"), "encrypted"),
            (block("ENCRYPTED PRIVATE KEY"), "encrypted"),
            (block("TRUSTED CERTIFICATE"), "openssl x509"),
            (block("Tide"), "neither"),
        ] {
            let error = read_pem((block("CERTIFICATE") + &second).as_bytes()).unwrap_err();
            let error = error.to_string();
            assert!(error.contains("block 2") && error.contains(cause), "{second}: {error}");
            assert!(!error.contains("Tide"), "{error}");
        }
    }
}
