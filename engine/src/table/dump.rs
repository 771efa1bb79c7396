//! Prints a table as annotated text, for `store-admin inspect` and the golden files.
//!
//! As much of a corrupt table as possible is shown. A corrupt block is reported and skipped. If the
//! footer or the block index is lost, blocks are located by their checksums, up to the first
//! corrupt one.

use std::fmt::Write;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;

use super::format::block::{Block, EncodedCell, Malformed};
use super::format::corruption::Corruption;
use super::format::footer::{FOOTER_LEN, Footer, HEADER_LEN, Header, decode_header};
use super::format::trailer::{self, Extent, TRAILER_LEN};
use super::reader::{Sections, read_file};
use crate::Result;

/// The maximum number of cells printed. All blocks are still verified.
const CELLS_SHOWN_MAX: u64 = 10_000;

/// The maximum number of bytes printed of a key or value.
const BYTES_SHOWN_MAX: usize = 48;

/// Describes the table at `path`. Corruption is reported in the text.
///
/// # Errors
///
/// If the file cannot be read, its header is invalid (`Foreign`, `FormatVersion` or `Corruption`),
/// or it needs zstd and this build has none.
pub fn inspect(disk: &Arc<dyn Disk>, path: &Path) -> Result<String> {
    let file = read_file(&**disk, path)?;
    let header = decode_header(&file, path)?;
    let mut dump = Dump { file: &file, header, text: String::new(), cells: 0, errors: 0 };
    dump.all();
    Ok(dump.text)
}

struct Dump<'a> {
    file: &'a [u8],
    header: Header,
    text: String,
    /// The number of cells read.
    cells: u64,
    /// The number of corrupt structures found.
    errors: u64,
}

impl Dump<'_> {
    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        self.text.write_fmt(line).expect("writing to a string cannot fail");
        self.text.push('\n');
    }

    fn corruption(&mut self, corruption: &Corruption) {
        self.errors += 1;
        self.line(format_args!("  {corruption}"));
    }

    fn all(&mut self) {
        let Header { id, version } = self.header;
        let len = self.file.len();
        self.line(format_args!("table {id}, {len} bytes"));
        self.line(format_args!(
            "0 header ({HEADER_LEN} bytes): magic, format version {version}, table {id}"
        ));

        match Sections::decode(self.file, 0, self.header) {
            Ok(sections) => {
                let entries = sections.index.entries();
                for number in 0..entries.count() {
                    self.block(entries.block(number).extent);
                    let (key, index) = entries.separator(number);
                    self.line(format_args!("  separator {} @{index}", shown(key)));
                }
                self.sections(&sections);
            }
            Err(corruption) => {
                self.corruption(&corruption);
                self.found_by_checksum();
                match Footer::decode(self.file, 0, self.header) {
                    Ok(footer) => self.footer(&footer),
                    Err(corruption) => self.corruption(&corruption),
                }
            }
        }

        let Dump { cells, errors, .. } = *self;
        if cells > CELLS_SHOWN_MAX {
            self.line(format_args!("the first {CELLS_SHOWN_MAX} cells are shown"));
        }
        self.line(format_args!("{cells} cells read, {errors} errors"));
    }

    /// Prints the blocks of a table whose index is lost.
    fn found_by_checksum(&mut self) {
        let mut offset = HEADER_LEN as u64;
        while let Some(extent) = trailer::find(self.file, self.header.id, offset) {
            let is_block = trailer::check(self.file, 0, self.header.id, extent)
                .and_then(|section| section.decode())
                .is_ok_and(|decoded| Block::new(&decoded).is_ok_and(|b| b.cell_at(0).is_ok()));
            if is_block {
                self.block(extent);
            } else {
                let len = extent.len;
                self.line(format_args!("{offset} section ({len} bytes): not a block"));
            }
            offset = extent.end().expect("the section is within the file");
        }
        self.line(format_args!("{offset} no further section is found by its checksum"));
    }

    fn block(&mut self, extent: Extent) {
        let Extent { offset, len } = extent;
        let decoded = trailer::check(self.file, 0, self.header.id, extent).and_then(|section| {
            let how = format!("{:?}", section.compression);
            Ok((how, section.decode()?))
        });
        let (how, decoded) = match decoded {
            Ok(decoded) => decoded,
            Err(corruption) => {
                self.line(format_args!("{offset} block ({len} + {TRAILER_LEN} bytes):"));
                return self.corruption(&corruption);
            }
        };
        let decoded_len = decoded.len();
        self.line(format_args!(
            "{offset} block ({len} + {TRAILER_LEN} bytes): {how}, {decoded_len} decoded, checksum ok"
        ));
        if let Err(malformed) = self.block_cells(&decoded) {
            let found = format!("other bytes at {} of the decoded block", malformed.offset);
            self.corruption(&Corruption::new(offset, malformed.expected, found));
        }
    }

    fn block_cells(&mut self, decoded: &[u8]) -> std::result::Result<(), Malformed> {
        let block = Block::new(decoded)?;
        let mut offset = 0;
        let mut key = Vec::new();
        while offset < block.cells_len() {
            let EncodedCell { shared, index, kind, value, .. } = block.step(offset, &mut key)?;
            let end = value.end;
            self.cells += 1;
            if self.cells <= CELLS_SHOWN_MAX {
                let [key, value] = [shown(&key), shown(&decoded[value])];
                self.line(format_args!(
                    "  +{offset:<4} {key} @{index} {kind:?} {value} (shares {shared})"
                ));
            }
            offset = end;
        }
        Ok(())
    }

    fn sections(&mut self, sections: &Sections) {
        if let (Some(filter), Some(extent)) = (&sections.filter, sections.footer.filter) {
            let Extent { offset, len } = extent;
            let shape = filter.describe();
            self.line(format_args!("{offset} filter ({len} + {TRAILER_LEN} bytes): {shape}"));
        }
        let Extent { offset, len } = sections.footer.index;
        let count = sections.footer.block_count;
        self.line(format_args!(
            "{offset} block index ({len} + {TRAILER_LEN} bytes): {count} blocks"
        ));
        let Extent { offset, len } = sections.footer.properties;
        let meta = &sections.meta;
        self.line(format_args!("{offset} properties ({len} + {TRAILER_LEN} bytes):"));
        self.line(format_args!("  {} cells, {} of them tombstones", meta.cells, meta.tombstones));
        self.line(format_args!("  indexes {} to {}", meta.index_min, meta.index_max));
        let smallest = shown(&meta.smallest);
        let largest = shown(&meta.largest);
        self.line(format_args!("  keys {smallest} to {largest}"));
        self.footer(&sections.footer);
    }

    fn footer(&mut self, footer: &Footer) {
        let offset = self.file.len() - FOOTER_LEN;
        let index = footer.index.offset;
        let properties = footer.properties.offset;
        let filter = match footer.filter {
            Some(filter) => format!("filter at {}", filter.offset),
            None => "no filter".into(),
        };
        let Footer { id, version, block_count: count, .. } = footer;
        self.line(format_args!(
            "{offset} footer ({FOOTER_LEN} bytes): {filter}, block index at {index}, properties at \
             {properties}, table {id}, {count} blocks, format version {version}, checksum ok, magic"
        ));
    }
}

/// Quotes the start of `bytes`, adding their length if they are truncated.
fn shown(bytes: &[u8]) -> String {
    match bytes.get(..BYTES_SHOWN_MAX) {
        Some(first) if bytes.len() > BYTES_SHOWN_MAX => {
            format!("\"{}\".. ({} bytes)", first.escape_ascii(), bytes.len())
        }
        _ => format!("\"{}\"", bytes.escape_ascii()),
    }
}
