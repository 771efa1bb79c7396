//! Scripts that damage the end of a log, and show its files before and after recovery.
//!
//! The syntax is under "Test scripts" in `docs/internals/testing.md`. `FILE` is the number in a
//! segment's file name. Blocks have 4 KiB, and block 0 is the segment's header.
//!
//! | command | effect |
//! |---|---|
//! | `options WORDS` | changes the options of later openings; see `Log::set_option` |
//! | `open` | recovers or creates the log, and prints the result; a refusal must change no segment |
//! | `write N` | commits `N` records, each in a group of one block |
//! | `append` | appends a record without waiting for it |
//! | `idle` | does the background work of an idle log, which writes a marker and the watermark |
//! | `truncate LSN`, `fence`, `close` | calls that method |
//! | `kill`, `power-cut` | ends the process; the power cut loses all unsynced data |
//! | `flip FILE BLOCK BIT` | inverts a bit; the first 512 bits of a block are a header |
//! | `zero FILE BLOCK COUNT` | overwrites blocks with zeros |
//! | `shorten FILE BYTES` | cuts the file off |
//! | `misdirect header\|footer BLOCK` | puts that write of a clean close into a block of file 1 |
//! | `keep-only FILE` | moves the file to an empty disk |
//! | `free-blocks N` | limits the free space of the disk |
//! | `show` | prints the blocks of each file that has been used, except those of zeros |
//! | `read LSN` | reads and checks the records from there on |
//! | `segments` | prints the number of segments in the open log |
//! | `verify` | prints the number of corruptions that the offline check finds |

use strandline_wal::SegmentHeader;
use strandline_wal::frame::{GROUP_HEADER_LEN, GroupHeader};

use crate::common::*;

const DATA: Series = Series(|lsn| numbered(lsn, 1000));

#[test]
fn damage_that_may_be_a_torn_write_is_a_suspect_tail() {
    check("suspect_tail.txt");
}

#[test]
fn damage_to_data_that_was_durable_is_corruption() {
    check("corruption.txt");
}

fn check(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/wal/recovery").join(name);
    let new = || Log { disk: SimulatedDisk::new(1), options: small(), wal: None };
    strandline_test_script::check_file(path, new, Log::run);
}

struct Log {
    disk: Arc<SimulatedDisk>,
    options: Options,
    wal: Option<Wal>,
}

impl Log {
    fn wal(&self) -> &Wal {
        self.wal.as_ref().expect("the log is open")
    }

    fn run(&mut self, command: &str) -> String {
        let words: Vec<&str> = command.split_whitespace().collect();
        match words[..] {
            ["open"] => self.open(),
            ["show"] => {
                segment_files(&self.disk).iter().map(|(path, bytes)| show(path, bytes)).collect()
            }
            ["read", from] => DATA
                .read(self.wal(), number(from))
                .map_or_else(corruption, |last| format!("up to {last}")),
            ["segments"] => self.wal().stats().segments_in_use.to_string(),
            ["verify"] => format!("corruptions: {}", verify(&self.disk).corruptions.len()),
            _ => {
                self.change(&words);
                String::new()
            }
        }
    }

    fn change(&mut self, words: &[&str]) {
        let disk = self.disk.clone();
        let path = |file| segment_path(number(file));
        let content = |file| disk.visible_content(&path(file)).unwrap();

        match *words {
            ["options", ref names @ ..] => {
                for name in names {
                    self.set_option(name);
                }
            }
            ["write", count] => DATA.write(self.wal(), number(count)),
            ["append"] => DATA.append(self.wal(), 1).map(drop).unwrap(),
            ["idle"] => self.wal().prepare(true).unwrap(),
            ["truncate", last] => self.wal().truncate(Lsn(number(last))).unwrap(),
            ["fence"] => self.wal().fence().unwrap(),
            ["close"] => self.wal().close().unwrap(),

            ["kill"] => disk.kill(),
            ["power-cut"] => lose_unsynced(&disk),
            ["flip", file, block, bit] => {
                disk.flip_bit(&path(file), number(block) * BLOCK * 8 + number(bit))
            }
            ["zero", file, block, count] => {
                let zeros = [0; BLOCK_LEN].repeat(count.parse().unwrap());
                disk.corrupt(&path(file), number(block) * BLOCK, &zeros);
            }
            ["shorten", file, len] => {
                put_file(&disk, &path(file), &content(file)[..len.parse().unwrap()])
            }
            ["misdirect", write @ ("header" | "footer"), block] => {
                let closed = disk.fork(1);
                drop(open(&closed, self.options.clone()));
                let bytes = closed.visible_content(&segment_path(1)).unwrap();
                let from = if write == "header" { 0 } else { bytes.len() - BLOCK_LEN };
                disk.corrupt(&segment_path(1), number(block) * BLOCK, &bytes[from..][..BLOCK_LEN]);
            }
            ["keep-only", file] => {
                self.disk = SimulatedDisk::new(1);
                put_file(&self.disk, &path(file), &content(file));
            }
            ["free-blocks", count] => disk.set_capacity(Some(disk.used() + number(count) * BLOCK)),
            _ => panic!("unknown command {words:?}"),
        }
    }

    fn set_option(&mut self, name: &str) {
        match name {
            // Segments of 1,024 blocks instead of 16. This resets the other options.
            "large" => self.options = Options { preallocated_segments: 2, ..fixed_size(4 << 20) },
            "preallocate-3" => self.options.preallocated_segments = 3,
            "keep-suspect-tail" => self.options.keep_suspect_tail = true,
            "allow-corrupt-tail" => self.options.allow_corrupt_tail = true,
            _ => panic!("unknown option {name}"),
        }
    }

    fn open(&mut self) -> String {
        let before = self.disk.fork(1);
        let (wal, Recovery { last, closed, tail, .. }) =
            match recover(&self.disk, self.options.clone()) {
                Ok(opened) => opened,
                Err(error) => {
                    assert!(
                        segment_files(&self.disk) == segment_files(&before),
                        "a segment has changed"
                    );
                    return corruption(error);
                }
            };
        assert_eq!(wal.last(), last);
        self.wal = Some(wal);

        match tail {
            Tail::Suspect { path, offset, first } => {
                format!("last {last}, suspect from {first} in {}", place(&path, offset))
            }
            _ if closed => format!("last {last}, clean"),
            _ => format!("last {last}, clean but not closed"),
        }
    }
}

fn number(text: &str) -> u64 {
    text.parse().unwrap()
}

fn file_number(path: &Path) -> u64 {
    number(path.file_stem().unwrap().to_str().unwrap())
}

fn place(path: &Path, offset: u64) -> String {
    let rest = match offset % BLOCK {
        0 => String::new(),
        byte => format!(" byte {byte}"),
    };
    format!("file {} block {}{rest}", file_number(path), offset / BLOCK)
}

fn corruption(error: Error) -> String {
    let Error::Corruption { path, offset, .. } = error else { panic!("{error}") };
    format!("corruption in {}", place(&path, offset))
}

/// Describes a segment file, unless it is only preallocated.
fn show(path: &Path, bytes: &[u8]) -> String {
    let header = match SegmentHeader::decode(bytes, path) {
        Ok(Some(header)) if !header.in_use => return String::new(),
        Ok(Some(header)) => format!("segment {}, from record {}", header.sequence, header.first),
        Ok(None) | Err(_) => "NO VALID HEADER".into(),
    };

    let mut text = format!("file {}: {header}\n", file_number(path));
    for (at, block) in (0..).zip(bytes.chunks(BLOCK_LEN)).skip(1) {
        if block != [0; BLOCK_LEN] {
            text += &format!("{at:>4}  {}\n", show_block(block, at * BLOCK));
        }
    }
    text
}

fn show_block(block: &[u8], offset: u64) -> String {
    // These are the magic bytes of a footer. Its byte 48 is set if a clean close wrote it.
    if block.starts_with(b"SLSF") {
        return if block[48] == 0 { "footer" } else { "closing footer" }.into();
    }

    // The group's own sequence number is used, because the segment's header may be lost.
    let sequence = u64::from_le_bytes(block[8..16].try_into().unwrap());
    let Ok(group) = GroupHeader::decode(block, LOG_ID, sequence, offset) else {
        return "NO VALID HEADER".into();
    };
    let content = match (group.count, group.flags) {
        (0, 0) => "marker".into(),
        (0, _) => "closing marker".into(),
        _ => format!("record {}", group.first),
    };
    let body = block[GROUP_HEADER_LEN..].get(..usize::try_from(group.body_len).unwrap());
    let is_intact = body.is_some_and(|body| group.check_body(body).is_ok());
    format!("{content}, durable {}{}", group.durable, if is_intact { "" } else { ", DAMAGED" })
}
