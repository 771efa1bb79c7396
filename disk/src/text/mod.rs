//! Reads the text files that people edit, and prints their text safely.
//!
//! | function | purpose |
//! |---|---|
//! | `read` | a file as any editor saves it |
//! | [`quoted`] | one word of a command that the user may paste into a shell |
//! | [`escaped`] | a name or a key in a log line, an `INFO` field or a terminal |
//!
//! The items are for the other crates of Strandline, and may change in any release.

#[cfg(feature = "text-files")]
mod files;
#[cfg(feature = "text-files")]
mod pem;

use std::borrow::Cow;
use std::ffi::OsStr;

#[cfg(feature = "text-files")]
pub use files::{check, invisible, read, without_mark};
#[cfg(feature = "text-files")]
pub use pem::read_pem;

/// Returns whether a terminal or a reader of lines would act on this character instead of showing
/// it. That includes the Unicode line separators, and the characters that reverse a line.
fn is_active(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns `text` as one printable line. Control characters and bytes that are not UTF-8 become
/// escapes such as `\n` and `\xff`. All else is kept, so escaping twice changes nothing, and a line
/// of JSON keeps its meaning.
pub fn escaped(text: &(impl AsRef<[u8]> + ?Sized)) -> Cow<'_, str> {
    let bytes = text.as_ref();
    if let Some(text) = str::from_utf8(bytes).ok().filter(|text| !text.contains(is_active)) {
        return text.into();
    }

    let mut line = String::new();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                ..' ' => line.extend((character as u8).escape_ascii().map(char::from)),
                // JSON leaves these as they are, and has only this form of an escape.
                _ if is_active(character) => line += &format!("\\u{:04x}", u32::from(character)),
                _ => line.push(character),
            }
        }
        line.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    line.into()
}

/// Returns `word` as a single argument for the shell of this system.
pub fn quoted(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    if cfg!(windows) {
        quoted_for_windows(&word.to_string_lossy())
    } else {
        quoted_for_unix(word.as_encoded_bytes())
    }
}

fn quoted_for_unix(word: &[u8]) -> String {
    let printable = str::from_utf8(word).ok().filter(|text| !text.contains(is_active));
    match printable.and_then(|text| shlex::try_quote(text).ok()) {
        Some(quoted) => quoted.into_owned(),
        // Only this form of POSIX.1-2024 can hold a byte without printing it.
        None => format!("$'{}'", word.escape_ascii().to_string().replace(r"\'", r"\x27")),
    }
}

/// The shells of Windows take a backslash literally, and a path there has no double quotes.
fn quoted_for_windows(word: &str) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || r"\/:._-".contains(character);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.into();
    }
    // Backslashes before the closing quote must be doubled, or they would escape it.
    let end = &word[word.trim_end_matches('\\').len()..];
    format!("\"{}{end}\"", escaped(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_terminal_would_act_on_is_escaped() {
        for (text, expected) in [
            (r"Zoë's C:\dir".as_bytes(), r"Zoë's C:\dir"),
            (b"a\r\nrole:master", r"a\r\nrole:master"),
            (b"\x1b[2J\xff", r"\x1b[2J\xff"),
            ("é\u{202e}\u{85}".as_bytes(), r"é\u202e\u0085"),
        ] {
            assert_eq!(escaped(text), expected);
            assert_eq!(escaped(expected), expected);
        }
    }

    #[test]
    #[cfg(unix)]
    #[cfg_attr(miri, ignore = "it starts a shell")]
    fn a_shell_reads_a_quoted_word_back() {
        use std::os::unix::ffi::OsStrExt;

        let words: [&[u8]; 7] =
            [b"", b"a b", "crème:".as_bytes(), b"it's", b"$HOME`id`!*", b"a\n\x1b'\\", b"\xffa"];
        for word in words {
            let quoted = quoted(OsStr::from_bytes(word));
            assert_eq!(escaped(&quoted), quoted);

            let script = format!("printf '[%s]' {quoted}");
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(output.stdout, [b"[", word, b"]"].concat(), "{quoted}");
        }
    }

    #[test]
    fn a_final_backslash_does_not_escape_the_quote_on_windows() {
        assert_eq!(quoted_for_windows(r"C:\a b\"), r#""C:\a b\\""#);
        assert_eq!(quoted_for_windows(r"C:\data"), r"C:\data");
    }
}
