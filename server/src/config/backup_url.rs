//! Keeps credentials out of backup URLs, and out of the logs that show a refused URL.
//!
//! Other tools accept `s3://KEY:SECRET@BUCKET` or `s3://BUCKET?secret=...`, so an operator may try
//! those forms here. An accepted URL appears in errors, in `INFO` and on other nodes.

use std::borrow::Cow;

/// Returns the scheme, including `://`, if `word` is a URL that may contain credentials.
fn scheme_before_credentials(word: &[u8]) -> Option<&[u8]> {
    let (scheme, rest) = word.split_at(word.windows(3).position(|window| window == b"://")? + 3);

    // A secret key can contain a slash, which leaves only the colon in the place of the bucket.
    let bucket = rest.split(|byte| *byte == b'/').next()?;
    (bucket.contains(&b':') || bucket.contains(&b'@') || rest.contains(&b'?')).then_some(scheme)
}

/// Returns `word` as a log may show it. Of a URL with credentials, only the scheme is left.
pub(crate) fn redact(word: &[u8]) -> Cow<'_, [u8]> {
    match scheme_before_credentials(word) {
        Some(scheme) => Cow::Owned([scheme, &b"(redacted)"[..]].concat()),
        None => Cow::Borrowed(word),
    }
}

/// Checks the form of a backup target. The error does not repeat credentials.
pub(crate) fn check(url: &str) -> Result<(), String> {
    if scheme_before_credentials(url.as_bytes()).is_some() {
        let reason = "a backup URL cannot contain credentials, a port or a query; name a directory \
             or s3://BUCKET/PREFIX, and set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and \
             AWS_ENDPOINT_URL in the server's environment";
        return Err(reason.into());
    }
    strandline_backup::Target::check_url(url).map_err(|error| error.to_string())
}
