//! Compares JSON messages with the golden files in `testdata/format/`.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Asserts that each sample of this `kind` is read as a `T` and written back unchanged. A line of
/// `golden` has the kind, a space and the sample.
///
/// A field that was renamed or removed needs a new version of the peer protocol. A new field only
/// needs a default, and is added to the samples.
#[track_caller]
pub(crate) fn assert_json<T: Serialize + DeserializeOwned>(golden: &str, kind: &str) {
    let lines = golden.lines().filter_map(|line| line.split_once(' '));
    let samples: Vec<&str> = lines.filter(|line| line.0 == kind).map(|line| line.1).collect();
    assert!(!samples.is_empty(), "there is no sample of {kind}");

    for sample in samples {
        let value: T = serde_json::from_str(sample).expect(sample);
        assert_eq!(serde_json::to_string(&value).expect(sample), sample);
    }
}
