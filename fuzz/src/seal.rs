//! Recomputes the checksums of a file after an edit. The fuzz targets call this *sealing*, which is
//! unrelated to sealing a segment or a memtable.
//!
//! A mutation that breaks a checksum is rejected at once and never reaches the code behind the
//! check. These functions walk a file as far as possible and rewrite every checksum. They follow
//! the layouts in the comments of the formats' modules instead of sharing code with the product, so
//! they also test those comments. A valid file is left unchanged.

/// The length of a WAL header and the offset of its checksum.
const HEADER_LEN: usize = 64;
const HEADER_CRC_AT: usize = 60;
/// The length of a WAL block.
const BLOCK_LEN: usize = 4096;
/// The length of a record header.
const RECORD_HEADER_LEN: usize = 12;

/// The length of one separately checksummed part of a large payload.
const PART_LEN: usize = 64 << 10;

/// CRC-32 over several slices.
fn crc(parts: &[&[u8]]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize().to_le_bytes()
}

fn u32_at(bytes: &[u8], at: usize) -> usize {
    let word = bytes.get(at..).and_then(<[u8]>::first_chunk).map(|word| u32::from_le_bytes(*word));
    word.and_then(|word| usize::try_from(word).ok()).unwrap_or_default()
}

/// Rewrites the checksums of the record at the start of `bytes`. Returns the record's length, or
/// `None` if it does not fit.
pub(crate) fn record(bytes: &mut [u8]) -> Option<usize> {
    // The header has the payload's length at 0, the checksum at 4 and the form at 9. In form 1, a
    // table with a checksum for each part follows the payload, and the header's checksum covers
    // that table instead of the payload.
    let payload_end = RECORD_HEADER_LEN.checked_add(u32_at(bytes, 0))?;
    let is_in_parts = bytes.get(9) == Some(&1) && payload_end > RECORD_HEADER_LEN + PART_LEN;
    let parts = if is_in_parts { (payload_end - RECORD_HEADER_LEN).div_ceil(PART_LEN) } else { 0 };
    let end = payload_end.checked_add(4 * parts)?;
    let record = bytes.get_mut(..end).filter(|record| record.len() >= RECORD_HEADER_LEN)?;
    for number in 0..parts {
        let from = RECORD_HEADER_LEN + number * PART_LEN;
        let sum = crc(&[&record[from..payload_end.min(from + PART_LEN)]]);
        record[payload_end + 4 * number..][..4].copy_from_slice(&sum);
    }
    let covered = if is_in_parts { payload_end } else { RECORD_HEADER_LEN };
    let sum = crc(&[&record[0..4], &record[8..RECORD_HEADER_LEN], &record[covered..]]);
    record[4..8].copy_from_slice(&sum);
    Some(end)
}

/// Rewrites the checksums of consecutive records.
pub(crate) fn records(mut bytes: &mut [u8]) {
    while let Some(len) = record(bytes) {
        bytes = &mut bytes[len..];
    }
}

/// Rewrites the checksums of the group at the start of `bytes`.
pub(crate) fn group(bytes: &mut [u8], log_id: u64) {
    let Some((header, rest)) = bytes.split_first_chunk_mut::<HEADER_LEN>() else { return };

    // The header has the body's length at 36, and the body's checksum at 56.
    if let Some(body) = rest.get_mut(..u32_at(header, 36)) {
        records(body);
        header[56..60].copy_from_slice(&crc(&[body]));
    }
    let sum = crc(&[&log_id.to_le_bytes(), &header[..HEADER_CRC_AT]]);
    header[HEADER_CRC_AT..].copy_from_slice(&sum);
}

/// Writes the checksum of the footer at the start of `bytes`.
pub(crate) fn footer(bytes: &mut [u8]) {
    let Some(block) = bytes.first_chunk_mut::<BLOCK_LEN>() else { return };
    let sum = crc(&[&block[..HEADER_CRC_AT], &block[HEADER_LEN..]]);
    block[HEADER_CRC_AT..HEADER_LEN].copy_from_slice(&sum);
}

/// Rewrites the checksums of a segment header and of every block that starts like a group or
/// footer.
pub(crate) fn segment(file: &mut [u8]) {
    let Some(header) = file.first_chunk_mut::<HEADER_LEN>() else { return };
    if header.starts_with(b"SLSG") {
        let sum = crc(&[&header[..HEADER_CRC_AT]]);
        header[HEADER_CRC_AT..].copy_from_slice(&sum);
    }
    let log_id = word_at(header, 8);
    for at in (BLOCK_LEN..file.len()).step_by(BLOCK_LEN) {
        if file[at..].starts_with(b"SLGR") {
            group(&mut file[at..], log_id);
        } else if file[at..].starts_with(b"SLSF") {
            footer(&mut file[at..]);
        }
    }
}

/// The lengths of a table's header, its footer and the trailer after each section.
const TABLE_HEADER_LEN: usize = 32;
const TABLE_FOOTER_LEN: usize = 80;
const TRAILER_LEN: usize = 12;
/// The length of an entry in the block index.
const INDEX_ENTRY_LEN: usize = 32;

/// Rewrites the checksums of a table's header, sections and footer.
pub(crate) fn table(file: &mut [u8]) {
    if file.len() < TABLE_HEADER_LEN + TABLE_FOOTER_LEN {
        return;
    }

    // The header has the table's number at 16, and its own checksum at 28.
    let sum = crc(&[&file[..28]]);
    file[28..TABLE_HEADER_LEN].copy_from_slice(&sum);
    let id = word_at(file, 16).to_le_bytes();

    // The footer starts with the offset and length of three sections. It has the number of blocks
    // at 56, and its own checksum at 68.
    let footer = file.len() - TABLE_FOOTER_LEN;
    let [index, filter, properties] =
        [0, 16, 32].map(|at| (u64_at(file, footer + at), u64_at(file, footer + at + 8)));
    for number in 0..u64_at(file, footer + 56).min(file.len() / INDEX_ENTRY_LEN) {
        let entry = index.0.saturating_add(number * INDEX_ENTRY_LEN);

        // An index entry has the block's offset at 0, and its length at 24.
        section(file, id, (u64_at(file, entry), u32_at(file, entry.saturating_add(24))));
    }
    // A missing filter, as in a value file, has length 0 and no trailer.
    for extent in [index, filter, properties].into_iter().filter(|(_, len)| *len > 0) {
        section(file, id, extent);
    }
    let footer = &mut file[footer..];
    let sum = crc(&[&footer[..68], &footer[72..]]);
    footer[68..72].copy_from_slice(&sum);
}

/// Rewrites the checksum in a section's trailer, if the section and trailer are inside the file.
fn section(file: &mut [u8], id: [u8; 8], (offset, len): (usize, usize)) {
    let Some(end) = offset.checked_add(len) else { return };
    let Some(trailer) = file.get(end..).and_then(<[u8]>::first_chunk::<TRAILER_LEN>) else {
        return;
    };
    let (trailer, place) = (*trailer, u64::try_from(offset).expect("an offset fits 64 bits"));
    let sum = crc(&[&id, &place.to_le_bytes(), &file[offset..end], &trailer[..8]]);
    file[end + 8..end + TRAILER_LEN].copy_from_slice(&sum);
}

/// Reads the number at `at`, or returns 0 if the bytes end before it does.
pub(crate) fn word_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u64::from_le_bytes(*word))
}

fn u64_at(bytes: &[u8], at: usize) -> usize {
    usize::try_from(word_at(bytes, at)).unwrap_or_default()
}

/// Rewrites the checksums of a manifest's header and records.
pub(crate) fn manifest(file: &mut [u8]) {
    // The header has 40 bytes, of which the last four are its checksum.
    let Some((header, rest)) = file.split_first_chunk_mut::<40>() else { return };
    let sum = crc(&[&header[..36]]);
    header[36..].copy_from_slice(&sum);
    records(rest);
}

/// Rewrites the checksum that follows the manifest name in `CURRENT`.
pub(crate) fn current(file: &mut [u8]) {
    let Some(end) = file.iter().position(|byte| *byte == b' ') else { return };
    let line = format!(" crc32 {:08x}\n", crc32fast::hash(&file[..end]));
    if let Some(rest) = file.get_mut(end..end + line.len()) {
        rest.copy_from_slice(line.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the documented layouts and the product agree on every checksum.
    #[test]
    fn sealing_preserves_valid_files_and_restores_checksums() {
        let record = crate::seeds::record(b"payload");
        // A valid file, its sealing function and the offset of one checksum.
        type Case = (Vec<u8>, fn(&mut [u8]), usize);
        let truncated = crate::targets::segment::truncated().first_segment();
        let in_parts = crate::seeds::record_in_parts(&[3; 140_000]);
        let files: [Case; 8] = [
            (crate::targets::segment::short().first_segment(), segment, HEADER_CRC_AT),
            (truncated.clone(), segment, truncated.len() - BLOCK_LEN + HEADER_CRC_AT),
            (crate::targets::manifest::sample(".table"), table, 28),
            (crate::targets::manifest::sample("MANIFEST-"), manifest, 36),
            (in_parts.clone(), records, 4),
            (in_parts, records, RECORD_HEADER_LEN + 140_000),
            (record, records, 4),
            (crate::targets::manifest::sample("CURRENT"), current, 32),
        ];
        for (file, seal, crc_at) in files {
            let mut again = file.clone();
            seal(&mut again);
            assert!(again == file, "{}", again.escape_ascii());
            again[crc_at] ^= 1;
            seal(&mut again);
            assert!(again == file);
        }
    }
}
