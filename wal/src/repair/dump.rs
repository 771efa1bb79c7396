//! Describes a segment file as text, for the command `store-admin inspect`. Each line after the
//! first starts with the byte offset of what it describes.

use std::path::Path;

use strandline_disk::Disk;

use crate::Result;
use crate::format::footer::Footer;
use crate::format::frame::{
    BLOCK_LEN, FLAG_CLOSED, GROUP_HEADER_LEN, GroupDecodeError, GroupHeader, u32_at, u64_at,
};
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};
use crate::format::watermark::{WATERMARK_FILE, Watermark};
use crate::recovery::discovery::check_len;
use crate::recovery::scan::scan;
use crate::recovery::window::Window;

/// Describes the segment file at `path`: its header, each group, and whatever follows the groups.
/// The file is only read. A corrupt file is described as far as possible. Its end is compared with
/// the watermark in the same directory, if there is one.
///
/// # Errors
///
/// If the file cannot be opened.
pub fn inspect_segment(disk: &dyn Disk, path: &Path) -> Result<String> {
    let segment = Segment::open_for_reading(disk, path)?;
    let watermark = path.parent().and_then(|dir| Watermark::read(disk, dir).ok()?);
    let mut text = String::new();
    let mut line = |line: String| {
        text.push_str(&line);
        text.push('\n');
    };

    line(format!("segment {} ({} bytes)", path.display(), segment.len));
    let header = match segment.read_header() {
        Ok(Some(header)) => header,
        Ok(None) => {
            line("0: zeros instead of a segment header; the file is unused, or has lost it".into());
            for text in headless_groups(&segment) {
                line(text);
            }
            return Ok(text);
        }
        Err(error) => {
            line(format!("0: {error}"));
            for text in headless_groups(&segment) {
                line(text);
            }
            return Ok(text);
        }
    };

    line(format!(
        "0: {} of log {:016x}, sequence {} after {}, first position {}, trimmed up to {}, \
         chain {:016x}",
        if header.in_use { "in use" } else { "free" },
        header.log_id,
        header.sequence,
        header.previous,
        header.first,
        header.trimmed,
        header.chain
    ));
    if !header.in_use {
        return Ok(text);
    }

    let mut window = Window::new();
    let mut groups = window.groups(&segment, &header);
    let found = scan(&mut groups, None);
    let mut offset = GROUPS_START;
    while offset < found.end.offset
        && let Ok(group) = groups.read_header(offset)
    {
        line(describe(&group));
        offset += group.len_on_disk();
    }

    match (&found.error, found.evidence) {
        (_, Some((at, proven))) => line(format!(
            "{}: CORRUPT: expected position {}; the data at {at} proves that all records up to \
             {proven} were durable",
            found.end.offset, found.end.next
        )),
        (Some(error), None) => line(format!("{}: the groups end: {error}", found.end.offset)),
        (None, None) => line(format!("{}: the segment is full", found.end.offset)),
    }

    // List any valid groups after the end as well.
    let mut offset = found.end.offset + BLOCK_LEN;
    while found.error.is_some() && groups.has_block(offset) {
        match groups.read_unchained(offset) {
            Ok(group) => {
                line(describe(&group));
                offset += group.len_on_disk();
            }
            Err(GroupDecodeError::NotAGroup | GroupDecodeError::Stale(_)) => offset += BLOCK_LEN,
            Err(error) => {
                line(format!("{offset}: {error}"));
                offset += BLOCK_LEN;
            }
        }
    }

    if let Err(error) = check_len(&segment, &header) {
        line(format!("{}: CORRUPT: {error}", segment.len));
    }
    if let Some(Watermark { durable, .. }) = watermark.filter(|watermark| {
        found.evidence.is_none() && watermark.proves_lost_records(&header, found.end.next)
    }) {
        line(format!(
            "{}: CORRUPT: expected position {}; {WATERMARK_FILE} proves that all records up to \
             {durable} were durable",
            found.end.offset, found.end.next
        ));
    }

    if let Some(footer) = segment.read_footer() {
        line(describe_footer(&footer, &segment, &header));
    }
    Ok(text)
}

fn describe_footer(footer: &Footer, segment: &Segment, header: &SegmentHeader) -> String {
    let Footer { sequence, first, chain, .. } = footer;
    let offset = segment.groups_end();
    let age = if footer.matches_header(header) { "" } else { "old " };
    let name = format!("footer of sequence {sequence}, positions {first} to {}", footer.end.0 - 1);

    if footer.is_closing {
        return format!("{offset}: {age}closing {name} durable");
    }
    let groups = footer.index.len();
    format!("{offset}: {age}{name}, index of {groups} groups, next chain {chain:016x}")
}

fn describe(group: &GroupHeader) -> String {
    let GroupHeader { offset, body_len, durable, chain, body_crc, .. } = group;
    let content = match group.count {
        0 if group.flags & FLAG_CLOSED != 0 => "marker, closed cleanly".into(),
        0 => "marker".into(),
        count => format!("positions {} to {}, {count} records", group.first, group.end().0 - 1),
    };
    format!(
        "{offset}: {content}, {body_len} bytes, durable up to {durable}, chain {chain:016x}, \
         crc {body_crc:08x}"
    )
}

/// Describes the groups of a segment whose header is lost. Their checksums cover the unknown log
/// id, so none of this can be verified.
fn headless_groups(segment: &Segment) -> Vec<String> {
    let mut window = Window::new();
    let mut lines = Vec::new();
    let mut offset = GROUPS_START;
    while offset + BLOCK_LEN <= segment.len {
        let bytes = window.bytes(segment, offset, GROUP_HEADER_LEN);
        if let Some(bytes) = bytes.first_chunk::<GROUP_HEADER_LEN>()
            && bytes.starts_with(b"SLGR")
        {
            lines.push(format!(
                "{offset}: looks like a group of sequence {}, from position {} on, {} records, \
                 {} bytes; not checked without the segment's header",
                u64_at(bytes, 8),
                u64_at(bytes, 24),
                u32_at(bytes, 32),
                u32_at(bytes, 36)
            ));
        }
        offset += BLOCK_LEN;
    }
    if lines.is_empty() {
        lines.push(format!("{GROUPS_START}: no block looks like a group"));
    }
    lines
}
