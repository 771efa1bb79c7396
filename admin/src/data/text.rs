//! The text that stands for some bytes in the output of `get` and `scan`, and in their arguments.
//!
//! Each text has one meaning, so a key that was printed can be passed back. A backslash starts an
//! escape: `\\`, `\n`, `\r`, `\t`, `\xHH` for a byte, or `\uHHHH` for a character.

use strandline_cli_common::error::{Error, Result};
use strandline_disk::text::escaped;

/// Returns `bytes` as one printable line.
pub(super) fn escape(bytes: &[u8]) -> String {
    let parts: Vec<_> = bytes.split(|byte| *byte == b'\\').map(escaped).collect();
    parts.join(r"\\")
}

/// Reverses [`escape`]. Anything but a backslash also stands for itself.
pub(super) fn unescape(mut text: &[u8]) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(&byte) = text.split_off_first() {
        if byte != b'\\' {
            bytes.push(byte);
        } else if take_escape(&mut text, &mut bytes).is_none() {
            let reason = r"a backslash in a key must start one of \\, \n, \r, \t, \xHH and \uHHHH";
            return Err(Error::Usage { reason: reason.into() });
        }
    }
    Ok(bytes)
}

/// Moves the escape at the start of `text`, whose backslash has been read, to `bytes`.
fn take_escape(text: &mut &[u8], bytes: &mut Vec<u8>) -> Option<()> {
    match text.split_off_first()? {
        b'\\' => bytes.push(b'\\'),
        b'n' => bytes.push(b'\n'),
        b'r' => bytes.push(b'\r'),
        b't' => bytes.push(b'\t'),
        b'x' => bytes.extend(hex::decode(text.split_off(..2)?).ok()?),
        b'u' => {
            let mut digits =
                text.split_off(..4)?.iter().map(|digit| char::from(*digit).to_digit(16));
            let number = digits.try_fold(0, |number, digit| Some(number * 16 + digit?))?;
            bytes.extend(char::from_u32(number)?.to_string().into_bytes());
        }
        _ => return None,
    }
    Some(())
}
