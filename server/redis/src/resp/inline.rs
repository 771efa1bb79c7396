//! Inline requests: one line that is split into words by the quoting rules of Redis.
//!
//! Words are separated by white space. Within double quotes, `\n \r \t \b \a` and `\xHH` are
//! escapes, and `\` before any other byte yields that byte. Within single quotes, only `\'` is an
//! escape. A closing quote must be followed by white space or the end of the line.

use super::Span;

/// Splits `line` into words, and appends their contents to `bytes` and their positions to `spans`.
/// Returns `None` if a quote is not closed, or is closed in the middle of a word.
pub(super) fn split(mut line: &[u8], bytes: &mut Vec<u8>, spans: &mut Vec<Span>) -> Option<()> {
    while let Some(at) = line.iter().position(|byte| !is_space(*byte)) {
        let start = bytes.len();
        line = take_word(&line[at..], bytes)?;
        spans.push(Span { start, end: bytes.len() });
    }
    Some(())
}

/// Splits a line into words by the quoting rules of Redis, which also apply to its configuration
/// files. Returns `None` if a quote is not closed, or is closed in the middle of a word.
pub fn split_words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut bytes = Vec::new();
    let mut spans = Vec::new();
    split(line, &mut bytes, &mut spans)?;
    Some(spans.iter().map(|span| bytes[span.start..span.end].to_vec()).collect())
}

/// Appends the word at the start of `rest` to `bytes`, and returns the rest of the line.
fn take_word<'a>(mut rest: &'a [u8], bytes: &mut Vec<u8>) -> Option<&'a [u8]> {
    while let Some(&byte) = rest.split_off_first() {
        match byte {
            b'"' | b'\'' => {
                let rest = take_quoted(rest, byte, bytes)?;
                return rest.first().is_none_or(|next| is_space(*next)).then_some(rest);
            }
            // Redis also ends a word at a zero byte.
            _ if byte == 0 || is_space(byte) => break,
            _ => bytes.push(byte),
        }
    }
    Some(rest)
}

/// Appends the quoted text at the start of `rest`, and returns the line after the closing quote.
fn take_quoted<'a>(mut rest: &'a [u8], quote: u8, bytes: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let (byte, len) = match rest {
            [] => return None,
            [first, after @ ..] if *first == quote => return Some(after),
            [b'\\', escape @ ..] if quote == b'"' => unescape(escape)?,
            [b'\\', b'\'', ..] => (b'\'', 2),
            [byte, ..] => (*byte, 1),
        };
        bytes.push(byte);
        rest = &rest[len..];
    }
}

/// Decodes the escape that follows a backslash in double quotes. Returns the byte, and the length
/// of the escape with its backslash.
fn unescape(rest: &[u8]) -> Option<(u8, usize)> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16);
    if let [b'x', high, low, ..] = rest
        && let (Some(high), Some(low)) = (hex(high), hex(low))
    {
        return Some(((high << 4 | low) as u8, 4));
    }
    let byte = match rest.first()? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => *other,
    };
    Some((byte, 2))
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_unquoted_as_redis_does() {
        let cases: [(&[u8], &[&[u8]]); 7] = [
            (b"  set  a\tb ", &[b"set", b"a", b"b"]),
            (b"\"a b\" 'c d'", &[b"a b", b"c d"]),
            (br#""\x41\n\"\q" 'it\'s' '\n'"#, &[b"A\n\"q", b"it's", b"\\n"]),
            (br#""" ''"#, &[b"", b""]),
            (b"", &[]),
            (br#""\xzz""#, &[b"xzz"]),
            (br#"ab"cd""#, &[b"abcd"]),
        ];
        for (line, expected) in cases {
            assert_eq!(split_words(line).unwrap(), expected, "{}", line.escape_ascii());
        }
    }

    #[test]
    fn unbalanced_quotes_are_refused() {
        for line in [&b"\"a"[..], b"'a", b"\"a\"b", b"'a'b", b"\"a\\"] {
            assert_eq!(split_words(line), None, "{}", line.escape_ascii());
        }
    }
}
