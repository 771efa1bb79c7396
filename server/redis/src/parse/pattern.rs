//! The glob patterns of Redis: `*`, `?`, `[a-z]`, `[^a]`, and `\` to escape any byte.

/// Returns whether `text` matches `pattern`.
///
/// The algorithm backtracks only to the last star, so its cost is at most the product of the two
/// lengths.
pub fn matches(mut pattern: &[u8], mut text: &[u8], ignores_case: bool) -> bool {
    let fold = |byte: u8| if ignores_case { byte.to_ascii_lowercase() } else { byte };
    // The pattern after the last star, and the text after the part that this star matches.
    let mut star = None;
    while !text.is_empty() || !pattern.is_empty() {
        if let [b'*', rest @ ..] = pattern {
            pattern = rest;
            star = Some((pattern, text));
        } else if let Some(byte) = text.first()
            && let (true, rest) = match_one(pattern, fold(*byte), fold)
        {
            pattern = rest;
            text = &text[1..];
        } else if let Some((after, [_, rest @ ..])) = star {
            pattern = after;
            text = rest;
            star = Some((pattern, text));
        } else {
            return false;
        }
    }
    true
}

/// Matches the first element of `pattern` against a byte that has passed through `fold`. Returns
/// the result and the rest of the pattern.
fn match_one(pattern: &[u8], byte: u8, fold: impl Fn(u8) -> u8) -> (bool, &[u8]) {
    let (is_negated, mut class) = match pattern {
        [] => return (false, pattern),
        [b'?', rest @ ..] => return (true, rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            return (fold(*literal) == byte, rest);
        }
    };

    // An unterminated class extends to the end of the pattern.
    let mut is_found = false;
    loop {
        let (low, high, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return (is_found != is_negated, rest),
            [b'\\', escaped, rest @ ..] => (escaped, escaped, rest),
            [low, b'-', high, rest @ ..] => (low.min(high), low.max(high), rest),
            [single, rest @ ..] => (single, single, rest),
        };
        is_found |= (fold(*low)..=fold(*high)).contains(&byte);
        class = rest;
    }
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
