//! The glob patterns of Redis: `*`, `?`, `[a-z]`, `[^a]`, and `\` to escape any byte.

/// Returns whether `text` matches `pattern`.
///
/// The algorithm backtracks only to the last star, so its cost is at most the product of the two
/// lengths.
pub fn matches(pattern: &[u8], text: &[u8], ignores_case: bool) -> bool {
    let mut at = 0;
    let mut text_at = 0;
    // The pattern offset after the last star, and the text offset up to which that star matches.
    let mut star: Option<(usize, usize)> = None;
    while text_at < text.len() || at < pattern.len() {
        if pattern.get(at) == Some(&b'*') {
            star = Some((at + 1, text_at));
            at += 1;
            continue;
        }
        if let (Some(_), Some(byte)) = (pattern.get(at), text.get(text_at))
            && let (true, len) = match_one(&pattern[at..], *byte, ignores_case)
        {
            at += len;
            text_at += 1;
            continue;
        }
        match star {
            Some((after, taken)) if taken < text.len() => {
                star = Some((after, taken + 1));
                at = after;
                text_at = taken + 1;
            }
            _ => return false,
        }
    }
    true
}

/// Matches the first element of `pattern` against one byte. Returns the result and the length of
/// the element.
fn match_one(pattern: &[u8], byte: u8, ignores_case: bool) -> (bool, usize) {
    let same =
        |one: u8, other: u8| one == other || ignores_case && one.eq_ignore_ascii_case(&other);
    match pattern {
        [b'?', ..] => (true, 1),
        [b'[', ..] => match_class(pattern, byte, ignores_case),
        [b'\\', escaped, ..] => (same(*escaped, byte), 2),
        [literal, ..] => (same(*literal, byte), 1),
        [] => (false, 0),
    }
}

/// Matches a class such as `[^a-z\]]`. An unterminated class extends to the end of the pattern.
fn match_class(pattern: &[u8], byte: u8, ignores_case: bool) -> (bool, usize) {
    let fold = |byte: u8| if ignores_case { byte.to_ascii_lowercase() } else { byte };
    let byte = fold(byte);

    let mut at = 1;
    let negated = pattern.get(at) == Some(&b'^');
    at += usize::from(negated);

    let mut found = false;
    loop {
        match pattern[at..] {
            [] => break,
            [b']', ..] => {
                at += 1;
                break;
            }
            [b'\\', escaped, ..] => {
                found |= fold(escaped) == byte;
                at += 2;
            }
            [low, b'-', high, ..] => {
                let range = fold(low.min(high))..=fold(low.max(high));
                found |= range.contains(&byte);
                at += 3;
            }
            [single, ..] => {
                found |= fold(single) == byte;
                at += 1;
            }
        }
    }
    (found != negated, at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let cases: [(&str, &str, bool); 20] = [
            ("*", "", true),
            ("foo*", "foobar", true),
            ("*foo", "barfo", false),
            ("f?o", "fxo", true),
            ("f?o", "fo", false),
            ("[a-c]x", "bx", true),
            ("[c-a]x", "bx", true),
            ("[^a-c]x", "bx", false),
            ("[^a]", "b", true),
            (r"\*", "*", true),
            (r"\*", "a", false),
            (r"[\]]", "]", true),
            ("a*b*c", "aXbYbZc", true),
            ("a*b*c", "aXbYbZ", false),
            ("", "", true),
            ("", "a", false),
            ("[abc", "c", true),
            ("**a", "ba", true),
            ("a\\", "a\\", true),
            ("?", "", false),
        ];
        for (pattern, text, expected) in cases {
            let found = matches(pattern.as_bytes(), text.as_bytes(), false);
            assert_eq!(found, expected, "{pattern} against {text}");
        }
        assert!(matches(b"MAX*", b"maxmemory", true));
        assert!(!matches(b"MAX*", b"maxmemory", false));
    }

    #[test]
    fn many_stars_do_not_cause_exponential_backtracking() {
        let pattern = "*a".repeat(50) + "b";
        assert!(!matches(pattern.as_bytes(), &[b'a'; 10_000], false));
    }
}
