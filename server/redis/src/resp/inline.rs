//! Inline requests: one line that is split into words by the quoting rules of Redis.
//!
//! Words are separated by white space. Within double quotes, `\n \r \t \b \a` and `\xHH` are
//! escapes, and `\` before any other byte yields that byte. Within single quotes, only `\'` is an
//! escape. A closing quote must be followed by white space or the end of the line.

use super::Span;

/// Splits `line` into words, and appends their contents to `bytes` and their positions to `spans`.
/// Returns `None` if a quote is not closed, or is closed in the middle of a word.
pub(super) fn split(line: &[u8], bytes: &mut Vec<u8>, spans: &mut Vec<Span>) -> Option<()> {
    let mut at = 0;
    loop {
        at += line[at..].iter().take_while(|byte| is_space(**byte)).count();
        if at == line.len() {
            return Some(());
        }
        let start = bytes.len();
        at = take_word(line, at, bytes)?;
        spans.push(Span { start, end: bytes.len() });
    }
}

/// Appends the word that starts at `at` to `bytes`, and returns the offset of its end.
fn take_word(line: &[u8], mut at: usize, bytes: &mut Vec<u8>) -> Option<usize> {
    while let Some(&byte) = line.get(at) {
        match byte {
            b'"' | b'\'' => {
                let end = take_quoted(line, at + 1, byte, bytes)?;
                return match line.get(end) {
                    Some(next) if !is_space(*next) => None,
                    _ => Some(end),
                };
            }
            // Redis also ends a word at a zero byte.
            0 => return Some(at + 1),
            byte if is_space(byte) => return Some(at),
            byte => bytes.push(byte),
        }
        at += 1;
    }
    Some(at)
}

/// Appends the quoted text that starts at `at`, and returns the offset after the closing quote.
fn take_quoted(line: &[u8], mut at: usize, quote: u8, bytes: &mut Vec<u8>) -> Option<usize> {
    loop {
        let byte = *line.get(at)?;
        at += 1;
        if byte == quote {
            return Some(at);
        }
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }

        if quote == b'\'' {
            if line.get(at) == Some(&b'\'') {
                bytes.push(b'\'');
                at += 1;
            } else {
                bytes.push(b'\\');
            }
            continue;
        }

        let (unescaped, len) = unescape(&line[at..])?;
        bytes.push(unescaped);
        at += len;
    }
}

/// Decodes the escape that follows a backslash in double quotes. Returns the byte and the length of
/// the escape.
fn unescape(rest: &[u8]) -> Option<(u8, usize)> {
    if let [b'x', high, low, ..] = rest
        && let (Some(high), Some(low)) = (hex(*high), hex(*low))
    {
        return Some((high << 4 | low, 3));
    }
    let byte = match rest.first()? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => *other,
    };
    Some((byte, 1))
}

fn hex(digit: u8) -> Option<u8> {
    let value = char::from(digit).to_digit(16)?;
    u8::try_from(value).ok()
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
        let (mut bytes, mut spans) = (Vec::new(), Vec::new());
        split(line, &mut bytes, &mut spans)?;
        Some(spans.iter().map(|span| bytes[span.start..span.end].to_vec()).collect())
    }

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
            assert_eq!(words(line).unwrap(), expected, "{}", line.escape_ascii());
        }
    }

    #[test]
    fn unbalanced_quotes_are_refused() {
        for line in [&b"\"a"[..], b"'a", b"\"a\"b", b"'a'b", b"\"a\\"] {
            assert_eq!(words(line), None, "{}", line.escape_ascii());
        }
    }
}
