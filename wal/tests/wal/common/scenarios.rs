//! Scenarios that depend on a seed. They run as tests, and also have to detect canaries.

use super::model::Family;
use super::*;

/// Kills a process with writes in flight, then appends from a new process. The writes of the first
/// reach the disk late, and the records of the second must survive.
pub(crate) fn orphaned_writes(seed: u64) {
    const DATA: Series = Series(|lsn| numbered(lsn, 700));
    let (disk, wal) = create(seed, small());
    disk.set_stepped(true);
    for len in [100, 6000, 9000] {
        wal.append(&vec![1; len]).unwrap();
        wal.pump().unwrap();
    }
    disk.kill();
    disk.set_stepped(false);

    let mut wal = open(&disk, small());
    let recovered = wal.last().0;
    DATA.write(&wal, 12);
    for _ in 0..2 {
        disk.kill();
        wal = open(&disk, small());
    }
    assert_eq!(DATA.read(&wal, recovered + 1).unwrap(), recovered + 12);
}

/// Flips one bit in the active segment, and returns whether the corruption was reported.
pub(crate) fn flipped_bit(seed: u64, bit: Option<u64>, family: Family) -> bool {
    let mut random = Random::new(seed);
    let (disk, options) = family.set_up(seed, small());
    let wal = open(&disk, options.clone());
    let written = (0..8).map(|_| write_random(&wal, &mut random)).collect();
    // Closing writes a marker, which proves that the last group was durable.
    wal.close().unwrap();
    // The segment alone must reveal the corruption, because the watermark can lag.
    disk.lose(&Path::new(DIR).join(strandline_wal::WATERMARK_FILE));

    disk.flip_bit(&segment_path(1), bit.unwrap_or_else(|| random.below(10 * BLOCK * 8)));
    recover(&disk, options).map_or(true, |(wal, _)| reading_fails(&wal, &written))
}

/// Misdirects the last write onto an older group of the same segment, then kills the process.
pub(crate) fn misdirected_write(seed: u64, family: Family) {
    let mut random = Random::new(seed);
    let (disk, options) = family.set_up(seed, small());
    let wal = open(&disk, options.clone());
    let count = 2 + random.below(6);
    let mut written: Contents = (0..count).map(|_| write_random(&wal, &mut random)).collect();

    // The intended location stays empty, so it looks like the end of the log.
    disk.misdirect_next_write(BLOCK * (1 + random.below(count)));
    written.extend([write_random(&wal, &mut random)]);
    disk.kill();

    // No later group proves that the last one was durable, so a suspect tail is the best possible
    // report.
    if let Ok((wal, Recovery { tail: Tail::Clean, .. })) = recover(&disk, options) {
        reading_fails(&wal, &written);
    }
}

fn write_random(wal: &Wal, random: &mut Random) -> (u64, Vec<u8>) {
    let mut payload = vec![0; 1 + random.index(300)];
    random.fill(&mut payload);
    (write(wal, &payload).0, payload)
}

/// Reads a corrupted log, which must either return every record or report the corruption.
fn reading_fails(wal: &Wal, written: &Contents) -> bool {
    let (found, error) = read_until_error(&mut wal.reader(Lsn(1)));
    assert!(error.is_some() || found == *written, "records differ, but no error was reported");
    error.is_some()
}
