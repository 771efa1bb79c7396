//! `LCS`: the longest common subsequence of two strings.

use crate::commands::prelude::*;
use crate::state::budget::Budget;
use crate::types::ByteString;

/// The maximum number of cells in the dynamic programming table, which then takes 8 MiB.
const CELLS_MAX: usize = 64 << 20;

/// The work units for one cell.
const CELL_WORK: usize = 2;

/// The options of `LCS`.
#[derive(Default)]
struct Options {
    len: bool,
    idx: bool,
    match_len_min: usize,
    with_match_len: bool,
}

fn parse(args: Args<'_>) -> Result<Options, CommandError> {
    let mut options = Options::default();
    let mut rest = args.rest(3);
    while !rest.is_empty() {
        if rest.take("len") {
            options.len = true;
        } else if rest.take("idx") {
            options.idx = true;
        } else if rest.take("withmatchlen") {
            options.with_match_len = true;
        } else {
            let min = numbers::integer(rest.take_value("minmatchlen").ok_or(Syntax)?)?;
            options.match_len_min = usize::try_from(min).unwrap_or(0);
        }
    }
    if options.len && options.idx {
        return refuse("ERR If you want both the length and indexes, please just use IDX.");
    }
    Ok(options)
}

/// For each pair of prefixes, one bit that says which of them to shorten if their last bytes
/// differ.
struct Table {
    bits: Vec<u8>,
    width: usize,
}

impl Table {
    fn new(budget: &Budget, one: &[u8], other: &[u8]) -> Result<Self, CommandError> {
        let width = other.len();
        let message = "ERR Insufficient memory, transient memory for LCS exceeds the limit";
        refuse_if((width + 1).saturating_mul(one.len() + 1) > CELLS_MAX, message)?;
        let bits_len = (width * one.len()).div_ceil(8);
        budget.count_bytes(bits_len + width * size_of::<u16>())?;

        // One row of the lengths of the subsequences. The shorter string has less than 2^13 bytes.
        let mut lengths = vec![0_u16; width];
        let mut bits = vec![0; bits_len];
        for (i, byte) in one.iter().enumerate() {
            budget.count_work((width + 1) * CELL_WORK)?;
            let mut left = 0;
            let mut diagonal = 0;
            for (j, length) in lengths.iter_mut().enumerate() {
                let above = *length;
                let cell = i * width + j;
                bits[cell / 8] |= u8::from(above > left) << (cell % 8);
                left = if *byte == other[j] { diagonal + 1 } else { above.max(left) };
                diagonal = above;
                *length = left;
            }
        }
        Ok(Self { bits, width })
    }

    /// Returns the bit for the prefixes of `i` and `j` bytes.
    fn shortens_first(&self, i: usize, j: usize) -> bool {
        let cell = (i - 1) * self.width + j - 1;
        self.bits[cell / 8] >> (cell % 8) & 1 == 1
    }
}

/// A contiguous match: its offset in the first string, its offset in the second, and its length.
type Match = (usize, usize, usize);

/// Returns the subsequence, and its contiguous matches from the last to the first.
fn walk_back(table: &Table, one: &[u8], other: &[u8]) -> (Vec<u8>, Vec<Match>) {
    let mut i = one.len();
    let mut j = other.len();
    let mut common = Vec::new();
    let mut matches: Vec<Match> = Vec::new();
    while i > 0 && j > 0 {
        if one[i - 1] == other[j - 1] {
            i -= 1;
            j -= 1;
            common.push(one[i]);
            match matches.last_mut() {
                Some(last) if last.0 == i + 1 && last.1 == j + 1 => *last = (i, j, last.2 + 1),
                _ => matches.push((i, j, 1)),
            }
        } else if table.shortens_first(i, j) {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    common.reverse();
    (common, matches)
}

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN len] [WITHMATCHLEN]`
pub(super) fn lcs(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let one = reader.find(args.at(1))?;
    let other = reader.find(args.at(2))?;
    if one.iter().chain(&other).any(|head| !head.kind().is_string()) {
        return refuse("ERR The specified keys must contain string values");
    }
    let options = parse(args)?;

    let one = &ByteString::load(reader, one.as_ref())?.unwrap_or_default();
    let other = &ByteString::load(reader, other.as_ref())?.unwrap_or_default();
    let table = Table::new(reader.budget(), one, other)?;
    let (common, matches) = walk_back(&table, one, other);

    if options.len {
        reply.count(common.len());
    } else if options.idx {
        let long: Vec<_> =
            matches.iter().filter(|found| found.2 >= options.match_len_min).collect();
        reply.map(2);
        reply.field("matches").array(long.len());
        for (i, j, len) in long {
            reply.array(if options.with_match_len { 3 } else { 2 });
            for start in [i, j] {
                reply.array(2);
                reply.count(*start);
                reply.count(start + len - 1);
            }
            if options.with_match_len {
                reply.count(*len);
            }
        }
        reply.field("len").count(common.len());
    } else {
        reply.bulk(&common);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_common_subsequence_is_found() {
        let (one, other) = (b"ohmytext", b"mynewtext");
        let (common, matches) =
            walk_back(&Table::new(&Budget::brief(), one, other).unwrap(), one, other);
        assert_eq!(common, b"mytext");
        assert_eq!(matches, [(4, 5, 4), (2, 0, 2)]);
    }
}
