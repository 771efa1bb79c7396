//! The source of a script, with its SHA-1 digest and its flags.

use std::sync::Arc;

use crate::Error;

/// The flags that have no effect, because they lift restrictions that Strandline does not have.
const FLAGS_WITHOUT_EFFECT: [&str; 4] =
    ["allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// The source of a script. Cloning it is cheap.
#[derive(Clone, Debug)]
pub struct Script {
    source: Arc<[u8]>,
    sha: String,
    /// The offset at which the Lua code starts, after an optional `#!lua` line.
    code_start: usize,
    is_read_only: bool,
}

impl Script {
    /// Computes the digest of `source` and reads its `#!lua flags=...` line, if it has one.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if that line names another language or an unknown option or flag.
    pub fn parse(source: &[u8]) -> Result<Self, Error> {
        let mut script = Self {
            source: source.into(),
            sha: sha1_hex(source),
            code_start: 0,
            is_read_only: false,
        };
        if !source.starts_with(b"#!") {
            return Ok(script);
        }

        // The newline stays with the code so that errors report the right line numbers.
        let newline = source.iter().position(|byte| *byte == b'\n');
        script.code_start = newline.ok_or(Error::Invalid("Invalid script shebang".into()))?;
        let line = String::from_utf8_lossy(&source[..script.code_start]);
        let mut words = line.split_whitespace();
        if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
            return Err(Error::Invalid(format!("Unexpected engine in script shebang: {engine}")));
        }

        for option in words {
            let unknown = || Error::Invalid(format!("Unknown lua shebang option: {option}"));
            let flags = option.strip_prefix("flags=").ok_or_else(unknown)?;
            for flag in flags.split_terminator(',') {
                if flag == "no-writes" {
                    script.is_read_only = true;
                } else if !FLAGS_WITHOUT_EFFECT.contains(&flag) {
                    return Err(Error::Invalid(format!(
                        "Unexpected flag in script shebang: {flag}"
                    )));
                }
            }
        }
        Ok(script)
    }

    /// Returns the complete source.
    pub fn source(&self) -> &[u8] {
        &self.source
    }

    /// Returns the SHA-1 digest of the source as 40 lower-case hexadecimal digits.
    pub fn sha(&self) -> &str {
        &self.sha
    }

    /// Returns whether the script declares the flag `no-writes`. The host must enforce it.
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// Returns whether the script has a `#!lua` line without the flag `no-writes`. The host must refuse
    /// such a script at once while it refuses writes.
    pub fn declares_writes(&self) -> bool {
        self.code_start > 0 && !self.is_read_only
    }

    pub(crate) fn code(&self) -> &[u8] {
        &self.source[self.code_start..]
    }
}

pub(crate) fn sha1_hex(bytes: &[u8]) -> String {
    sha1_smol::Sha1::from(bytes).digest().to_string()
}
