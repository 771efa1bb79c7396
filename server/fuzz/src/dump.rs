//! Fuzzes the readers of the files of Redis: RDB files, append-only files and their manifests.
//!
//! The input is given to each reader. The keys of an RDB file must survive being written again, and
//! an append-only file that is cut anywhere must yield a prefix of its commands.

use strandline_redis::rdb::aof::{self, AofError, Arguments, Commands};
use strandline_redis::rdb::{Family, File, Format, Writer};

/// Runs the `dump` target on one input.
pub(crate) fn run(input: &[u8]) {
    for name in aof::manifest(input).unwrap_or_default() {
        assert!(!name.contains(&b'/'), "a manifest names a file in another directory");
    }

    let (written, preamble_len) = rewrite(input, Family::Redis);
    assert_eq!(rewrite(&written, Family::Redis), (written.clone(), written.len()));
    let (for_valkey, _) = rewrite(input, Family::Valkey);
    assert_eq!(rewrite(&for_valkey, Family::Valkey), (for_valkey.clone(), for_valkey.len()));

    let rest = &input[preamble_len..];
    let (whole, error) = commands(rest);
    let cut = rest.last().map_or(0, |byte| usize::from(*byte) * 7 % rest.len());
    let (part, part_error) = commands(&rest[..cut]);
    assert!(whole.starts_with(&part), "a truncated file has other commands");
    if error.is_none() {
        assert!(matches!(part_error, None | Some(AofError::Truncated(_))), "{part_error:?}");
    }
}

/// Returns a file with the supported keys up to the first error, and the number of bytes read.
fn rewrite(input: &[u8], family: Family) -> (Vec<u8>, usize) {
    let mut out = Vec::new();
    let mut writer =
        Writer::new(&mut out, Format::FieldExpiry(family)).expect("a vector can be written");
    let mut file = File::open(input).ok();
    while let Some(Ok(Some(record))) = file.as_mut().map(File::next_record) {
        if record.unsupported.is_none() {
            let written = writer.key(record.database, &record.key, record.expire_ms, record.value);
            written.expect("a vector can be written");
        }
    }
    writer.finish().expect("a vector can be written");
    (out, file.map_or(0, |file| file.offset()))
}

fn commands(bytes: &[u8]) -> (Vec<Arguments<'_>>, Option<AofError>) {
    let (mut reader, mut all) = (Commands::new(bytes, 0), Vec::new());
    loop {
        match reader.next_group() {
            Ok(Some(group)) => all.extend(group),
            end => return (all, end.err()),
        }
    }
}
