//! The glob patterns of Redis: `*`, `?`, `[a-z]`, `[^a]`, and `\` to escape any byte.

use crate::error::{CommandError, refuse_if};

/// A match may take this many comparisons, and [`COMPARISONS_PER_BYTE`] for each byte of its text.
const COMPARISONS_MIN: usize = 64 << 10;
/// Only a pattern with a longer part between two stars can need more.
const COMPARISONS_PER_BYTE: usize = 64;
/// The comparisons are reported in portions of about this size.
const PORTION: usize = 4096;

const TOO_COMPLEX: &str = "ERR the pattern needs too much backtracking; use a shorter one";

/// Like [`try_matches`], for a pattern that grants access. One that is too complex grants none.
pub fn matches(pattern: &[u8], text: &[u8], ignores_case: bool) -> bool {
    try_matches(pattern, text, ignores_case, |_| Ok(())).unwrap_or(false)
}

/// Returns whether `text` matches `pattern`, and reports the comparisons to `charge` as it goes.
///
/// The algorithm backtracks only to the last star. That could still take the product of the two
/// lengths, so it gives up when its work is out of proportion to the text.
///
/// # Errors
///
/// If it gives up, or `charge` fails.
pub fn try_matches(
    pattern: &[u8],
    text: &[u8],
    ignores_case: bool,
    charge: impl FnMut(usize) -> Result<(), CommandError>,
) -> Result<bool, CommandError> {
    let comparisons_max = COMPARISONS_MIN + COMPARISONS_PER_BYTE * text.len();
    matches_within(pattern, text, ignores_case, comparisons_max, charge)
}

/// Like [`try_matches`], but only `charge` limits the work.
pub(crate) fn matches_at_any_cost(
    pattern: &[u8],
    text: &[u8],
    charge: impl FnMut(usize) -> Result<(), CommandError>,
) -> Result<bool, CommandError> {
    matches_within(pattern, text, false, usize::MAX, charge)
}

/// Returns an upper bound on the comparisons of a match with any text of `len` bytes.
pub(crate) fn comparisons_max(pattern: &[u8], len: usize) -> usize {
    // The part before the first star is tried only once.
    let mut rest = pattern;
    while !matches!(rest, [] | [b'*', ..]) {
        rest = match_one(rest, 0, |byte| byte).1;
    }

    let mut per_byte = 0;
    while let [b'*', part @ ..] = rest {
        let (comparisons, after) = measure_part(part);
        per_byte = comparisons.max(per_byte);
        rest = after;
    }
    pattern.len() + 1 + per_byte * len
}

/// Returns how often the search for the part up to the next star can compare one byte of a text,
/// and the rest of the pattern.
///
/// Each attempt that reaches the byte compares it once. Two attempts overlap only if the later one
/// starts at a byte that the earlier one has matched with one of its further elements.
fn measure_part(part: &[u8]) -> (usize, &[u8]) {
    let first = match part {
        [] | [b'*', ..] => return (0, part),
        [b'?' | b'[', ..] => None,
        [b'\\', literal, ..] | [literal, ..] => Some(*literal),
    };

    let mut rest = part;
    let mut attempts = 1;
    let mut widest = 0;
    while !matches!(rest, [] | [b'*', ..]) {
        let (is_same, after) = match_one(rest, first.unwrap_or(0), |byte| byte);
        attempts += usize::from(is_same || first.is_none());
        widest = widest.max(rest.len() - after.len());
        rest = after;
    }
    ((attempts * widest).min(part.len() - rest.len() + 1), rest)
}

fn matches_within(
    mut pattern: &[u8],
    mut text: &[u8],
    ignores_case: bool,
    mut left: usize,
    mut charge: impl FnMut(usize) -> Result<(), CommandError>,
) -> Result<bool, CommandError> {
    let fold = |byte: u8| if ignores_case { byte.to_ascii_lowercase() } else { byte };
    let mut comparisons = 0;
    // The pattern after the last star, and the text after the part that this star matches.
    let mut star = None;

    let is_match = loop {
        if comparisons >= PORTION {
            charge(comparisons)?;
            refuse_if(comparisons > left, TOO_COMPLEX)?;
            left -= std::mem::take(&mut comparisons);
        }
        comparisons += 1;

        match (pattern, text) {
            ([], []) | ([b'*'], _) => break true,
            ([b'*', rest @ ..], _) => {
                pattern = rest;
                star = Some((pattern, text));
                continue;
            }
            (_, [byte, after @ ..]) => {
                let (is_same, rest) = match_one(pattern, fold(*byte), fold);
                comparisons += (pattern.len() - rest.len()).saturating_sub(1);
                if is_same {
                    pattern = rest;
                    text = after;
                    continue;
                }
            }
            // Backtracking would only leave less text for the same pattern.
            (_, []) => break false,
        }

        let Some((after, [_, rest @ ..])) = star else { break false };
        pattern = after;
        text = rest;
        star = Some((pattern, text));
    };
    charge(comparisons).map(|()| is_match)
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
    fn no_text_takes_more_comparisons_than_the_bound_of_its_pattern() {
        let elements = ["a", "b", "*", "?", "[ab]", "\\a"];
        let texts = ["a", "ab", "aab", "b"].map(|part| part.repeat(30));
        for number in 0..elements.len().pow(5) {
            let element = |at| elements[number / elements.len().pow(at) % elements.len()];
            let pattern: String = (0..5).map(element).collect();
            for text in &texts {
                let mut total = 0;
                let charge = |more| {
                    total += more;
                    Ok(())
                };
                matches_at_any_cost(pattern.as_bytes(), text.as_bytes(), charge).unwrap();
                assert!(total <= comparisons_max(pattern.as_bytes(), text.len()), "{pattern}");
            }
        }
        assert_eq!(comparisons_max(b"user:*", 100), 7);
        assert_eq!(comparisons_max(b"*:1234:*", 100), 309);
    }

    #[test]
    fn many_stars_do_not_cause_exponential_backtracking() {
        let pattern = "*a".repeat(50) + "b";
        assert_eq!(try_matches(pattern.as_bytes(), &[b'a'; 10_000], false, |_| Ok(())), Ok(false));
    }

    #[test]
    fn the_work_of_a_match_is_proportional_to_its_text() {
        let text = [b'a'; 10_000];
        let long = "a".repeat(5_000);
        for pattern in [format!("*{long}b*"), format!("*[^{long}]")] {
            let mut total = 0;
            let result = try_matches(pattern.as_bytes(), &text, false, |more| {
                total += more;
                Ok(())
            });
            assert_eq!(result, Err(TOO_COMPLEX.into()));
            assert!(total < 100 * text.len(), "{total}");
        }

        // An ACL rule that would match in the end grants nothing.
        assert!(!matches(format!("*{long}").as_bytes(), &text, false));
    }
}
