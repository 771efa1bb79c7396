//! Refuses a path that its user cannot have meant as a local directory.

use std::path::{Path, is_separator};

use crate::{Error, Result};

/// Fails if `path` starts like a URL, like a path on another host, or with `~`. The system would
/// take each for a relative path, and the data would end up in the working directory.
///
/// # Errors
///
/// [`Error::InvalidOption`], which says how to write the path.
pub fn check_local_path(path: &Path) -> Result<()> {
    let text = path.to_string_lossy();
    let problem = if text.starts_with('~') {
        "only a shell expands ~, so write the whole path"
    } else if is_remote(&text) {
        "it looks like a URL or the path of another host, so name a local directory"
    } else {
        return Ok(());
    };
    let reason = format!("'{text}' is refused as a directory: {problem}, or start it with ./");
    Err(Error::InvalidOption { reason })
}

/// A single letter before a colon is a drive of Windows.
fn is_remote(path: &str) -> bool {
    let first = path.split(is_separator).next().unwrap_or_default();
    let is_scheme =
        |word: &str| word.len() > 1 && word.bytes().all(|one| one.is_ascii_alphanumeric());
    let has_colon = first.split_once(':').is_some_and(|(before, after)| {
        is_scheme(before) || before.contains('@') || before.len() > 1 && after.is_empty()
    });
    has_colon || path.starts_with("s3//")
}
