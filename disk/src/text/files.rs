//! Decodes the files that people edit.
//!
//! A file is UTF-8 unless a byte order mark says that it is UTF-16, which is what the redirection
//! of Windows PowerShell writes. Other encodings cannot be told apart, so they are not guessed.

use std::borrow::Cow;
use std::io::{self, ErrorKind, Read};

use encoding_rs::UTF_8;

/// The size limit of a file. Without it, a wrong path such as `/dev/zero` would use all memory.
const FILE_LEN_MAX: u64 = 16 << 20;

/// Reads a text file, without its byte order mark, and with a line feed for every kind of line end.
///
/// A comment may be in any encoding, so invalid bytes only become U+FFFD here. Pass each part that
/// has a meaning to [`check`].
///
/// # Errors
///
/// Fails if the file cannot be read, has more than 16 MiB, or contains a zero byte.
pub fn read(file: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if file.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_LEN_MAX {
        let reason = format!("it is larger than {} MiB", FILE_LEN_MAX >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }

    let (text, ..) = UTF_8.decode(&bytes);
    if text.contains('\0') {
        return Err(invalid(
            "it has zero bytes, as a binary file or UTF-16 does; save it as UTF-8",
        ));
    }
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    // Files that were joined with `cat` have a mark at the start of each.
    Ok(text.replace("\n\u{feff}", "\n"))
}

/// Checks a part of the result of [`read`].
///
/// # Errors
///
/// Fails if that part could not be decoded.
pub fn check(part: &str) -> io::Result<&str> {
    if part.contains(char::REPLACEMENT_CHARACTER) {
        return Err(invalid("it has bytes that are not valid UTF-8; save the file as UTF-8"));
    }
    Ok(part)
}

/// Returns a secret as it was before an editor saved it. One that is not text stays as it is.
pub fn without_mark(secret: &[u8]) -> Cow<'_, [u8]> {
    match UTF_8.decode(secret) {
        (text, _, false) => text.into_owned().into_bytes().into(),
        (_, _, true) => secret.into(),
    }
}

/// Describes the first character in `line` that an editor shows as a space or not at all, but that
/// does not separate words. Such characters come along when text is copied from a web page
/// or a terminal.
pub fn invisible(line: &str) -> Option<String> {
    let is_invisible = |character: &char| {
        (character.is_whitespace() || character.is_control()) && !character.is_ascii_whitespace()
            || matches!(character, '\u{ad}' | '\u{200b}' | '\u{2060}' | '\u{feff}')
    };
    let found = line.chars().find(is_invisible)?;
    let name = match found {
        '\u{a0}' => "a no-break space",
        '\u{1b}' => "an escape character",
        _ if found.is_control() => "a control character",
        _ => "an invisible character",
    };
    Some(format!("it has {name} (U+{:04X}); type the line again", u32::from(found)))
}

pub(super) fn invalid(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_dropped() {
        let marked = "\u{feff}dir crème\n";
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = little.chunks(2).flat_map(|unit| [unit[1], unit[0]]).collect();

        for bytes in [marked.as_bytes(), &little, &big] {
            assert_eq!(read(bytes).unwrap(), "dir crème\n");
            assert_eq!(without_mark(bytes), "dir crème\n".as_bytes());
        }
        assert_eq!(read(marked.repeat(2).as_bytes()).unwrap(), "dir crème\n".repeat(2));
        assert!(read(&little[2..]).unwrap_err().to_string().contains("UTF-16"));
    }

    #[test]
    fn another_encoding_is_refused_only_where_it_matters() {
        let text = read(&b"# cr\xe8me\nport 1"[..]).unwrap();
        let checked: Vec<bool> = text.lines().map(|line| check(line).is_ok()).collect();
        assert_eq!(checked, [false, true]);
        assert_eq!(without_mark(b"\x00\x9f\xff"), &b"\x00\x9f\xff"[..]);
    }

    #[test]
    #[cfg_attr(miri, ignore = "slow")]
    fn an_endless_file_is_refused() {
        let error = read(io::repeat(b'#')).unwrap_err();
        assert!(error.to_string().contains("larger than 16 MiB"), "{error}");
    }

    #[test]
    fn control_characters_are_named_unless_they_separate_words() {
        let cause = invisible("\x1b[32muser default off\x1b[0m").unwrap();
        assert!(cause.contains("an escape character (U+001B)"), "{cause}");
        assert!(invisible("port\x7f 1").unwrap().contains("a control character (U+007F)"));
        assert_eq!(invisible("port\t1\r"), None);
    }

    #[test]
    fn every_kind_of_line_end_ends_a_comment() {
        assert_eq!(read(&b"# a\rb\r\nc\n"[..]).unwrap(), "# a\nb\nc\n");
    }
}
