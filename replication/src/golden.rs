//! Compares encoded values with the golden files in `testdata/format/`.

use std::path::Path;

/// The version of the peer protocol, which covers the messages that have none of their own.
pub(crate) const PEER_PROTOCOL: u16 = 18;

/// Asserts that the file `name` of format `version` holds `samples`, one on each line.
///
/// A difference means that the format has changed and needs a new version. `UPDATE_GOLDEN=1`
/// rewrites the file.
pub(crate) fn assert_matches(version: impl std::fmt::Display, name: &str, samples: &[Vec<u8>]) {
    let hex = |bytes: &Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let text = samples.iter().map(hex).collect::<Vec<_>>().join("\n") + "\n";
    let dir = format!("{}/testdata/format/v{version}", env!("CARGO_MANIFEST_DIR"));
    let path = Path::new(&dir).join(name);

    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(&path, &text).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), text);
}
