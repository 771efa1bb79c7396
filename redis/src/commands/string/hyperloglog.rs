//! HyperLogLog commands. Values are strings in the format of Redis, so they can be exchanged.
//!
//! ```text
//! 0        4          5        8              16
//! +--------+----------+--------+--------------+-----------+
//! | "HYLL" | encoding | unused | cached count | registers |
//! +--------+----------+--------+--------------+-----------+
//! ```
//!
//! The cached count is little-endian, and its highest bit marks it as stale. The dense encoding (0)
//! packs 16,384 registers of 6 bits, least significant bit first. The sparse encoding (1) has runs:
//!
//! | bits                | run                                     |
//! |---------------------|-----------------------------------------|
//! | `00llllll`          | `l + 1` registers that are 0            |
//! | `01llllll llllllll` | `l + 1` registers that are 0            |
//! | `1vvvvvll`          | `l + 1` registers that are `v + 1`      |

use crate::commands::Command;
use crate::commands::table::row::Flags;
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::state::apply::{Apply, KeyState};
use crate::state::budget::Store;
use crate::state::events::EventClass;
use crate::state::reader::Reader;

const DEBUG: Flags = &["write", "denyoom", "admin"];
const SELF_TEST: Flags = &["admin"];

pub(crate) const COMMANDS: &[Command] = commands! {
    "pfcount" -2 READ ALL "hyperloglog" Read(pfcount);
    "pfadd" -2 WRITE_FAST ONE "hyperloglog" write(224, pfadd);
    "pfmerge" -2 WRITE ALL "hyperloglog" write(225, pfmerge);
    "pfdebug" 3 DEBUG SECOND "hyperloglog" write(226, pfdebug);
    "pfselftest" 1 SELF_TEST NO_KEYS "hyperloglog" Read(pfselftest);
};

/// The number of hash bits that select a register.
const INDEX_BITS: usize = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// The number of hash bits in which the run of zeros is counted.
const RANK_BITS: usize = 64 - INDEX_BITS;
const HEADER_LEN: usize = 16;
const DENSE_LEN: usize = HEADER_LEN + REGISTERS * 6 / 8;
/// A longer sparse string becomes dense. This is the default of `hll-sparse-max-bytes` in Redis.
const SPARSE_LEN_MAX: usize = 3000;
const SPARSE_VALUE_MAX: u8 = 32;
/// The bit that marks the cached count as stale.
const STALE: u64 = 1 << 63;

/// A decoded HyperLogLog.
struct Sketch {
    registers: Vec<u8>,
    /// A sketch that has become dense stays dense.
    is_dense: bool,
}

/// Validates a header, and returns whether the encoding is dense and the cached count.
fn parse_header(bytes: &[u8]) -> Result<(bool, u64), CommandError> {
    match bytes.first_chunk::<HEADER_LEN>() {
        Some(&[b'H', b'Y', b'L', b'L', encoding, _, _, _, count @ ..])
            if encoding == 1 || encoding == 0 && bytes.len() == DENSE_LEN =>
        {
            Ok((encoding == 0, u64::from_le_bytes(count)))
        }
        _ => Err(CommandError::other("WRONGTYPE Key is not a valid HyperLogLog string value.")),
    }
}

impl Sketch {
    fn new() -> Self {
        Self { registers: vec![0; REGISTERS], is_dense: false }
    }

    /// Raises each register to its value in an encoded sketch, if there is one.
    fn merge(&mut self, store: &dyn Store, bytes: Option<&[u8]>) -> Result<(), CommandError> {
        let Some(bytes) = bytes else { return Ok(()) };
        store.budget().count_row(REGISTERS)?;
        if !parse_header(bytes)?.0 {
            let corrupt = CommandError::other("INVALIDOBJ Corrupted HLL object detected");
            return self.merge_sparse(&bytes[HEADER_LEN..]).ok_or(corrupt);
        }
        self.is_dense = true;
        let packed = bytes[HEADER_LEN..].as_chunks::<3>().0;
        for (registers, &[low, middle, high]) in self.registers.chunks_mut(4).zip(packed) {
            let bits = u32::from_le_bytes([low, middle, high, 0]);
            for (at, register) in registers.iter_mut().enumerate() {
                *register = (*register).max((bits >> (6 * at)) as u8 & 63);
            }
        }
        Ok(())
    }

    /// Returns `None` unless the runs cover exactly all registers.
    fn merge_sparse(&mut self, mut runs: &[u8]) -> Option<()> {
        let mut rest = &mut self.registers[..];
        while let Some(&byte) = runs.split_off_first() {
            let (value, len) = match byte >> 6 {
                0 => (0, usize::from(byte)),
                1 => (0, usize::from(byte & 63) << 8 | usize::from(*runs.split_off_first()?)),
                _ => ((byte >> 2 & 31) + 1, usize::from(byte & 3)),
            };
            let run = rest.split_off_mut(..=len)?;
            if value > 0 {
                run.iter_mut().for_each(|register| *register = value.max(*register));
            }
        }
        rest.is_empty().then_some(())
    }

    /// Adds an element, and returns whether a register changed.
    fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur_hash_64a(element);
        let rank = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() as u8 + 1;
        let register = &mut self.registers[hash as usize % REGISTERS];
        rank > std::mem::replace(register, rank.max(*register))
    }

    /// Encodes the sketch with a stale cached count.
    fn encode(&self) -> Vec<u8> {
        let sparse = if self.is_dense { None } else { self.encode_sparse() };
        let mut bytes = vec![b'H', b'Y', b'L', b'L', sparse.is_some().into(), 0, 0, 0];
        bytes.extend(STALE.to_le_bytes());
        match sparse {
            Some(runs) => bytes.extend(runs),
            None => self.registers.chunks(4).for_each(|four| {
                let bits = four.iter().rfold(0, |bits, register| bits << 6 | u32::from(*register));
                bytes.extend_from_slice(&bits.to_le_bytes()[..3]);
            }),
        }
        bytes
    }

    fn encode_sparse(&self) -> Option<Vec<u8>> {
        let mut runs = Vec::new();
        for run in self.registers.chunk_by(PartialEq::eq) {
            match (run[0], run.len() - 1) {
                (0, len @ ..64) => runs.push(len as u8),
                (0, len) => runs.extend([0x40 | (len >> 8) as u8, len as u8]),
                (value @ ..=SPARSE_VALUE_MAX, _) => runs.extend(
                    run.chunks(4).map(|four| 0x80 | (value - 1) << 2 | (four.len() - 1) as u8),
                ),
                _ => return None,
            }
        }
        (HEADER_LEN + runs.len() <= SPARSE_LEN_MAX).then_some(runs)
    }

    /// Estimates the cardinality with algorithm 6 of Otmar Ertl, "New cardinality estimation
    /// algorithms for HyperLogLog sketches" (2017).
    fn count(&self) -> u64 {
        let mut histogram = [0.0; 64];
        self.registers.iter().for_each(|register| histogram[usize::from(*register)] += 1.0);
        let m = REGISTERS as f64;
        let saturated = m * tau((m - histogram[RANK_BITS + 1]) / m);
        let z = histogram[1..=RANK_BITS].iter().rfold(saturated, |z, count| (z + count) * 0.5);
        let alpha = 0.5 / std::f64::consts::LN_2;
        (alpha * m * m / (z + m * sigma(histogram[0] / m))).round() as u64
    }
}

/// The paper's correction for empty registers: `x` plus the sum of `x^(2^k) * 2^(k-1)`.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut sum, mut weight) = (x, 1.0);
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        (sum, weight) = (next, 2.0 * weight);
    }
}

/// The paper's correction for saturated registers.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut sum, mut weight) = (1.0 - x, 0.5);
    loop {
        x = x.sqrt();
        let next = sum - (1.0 - x) * (1.0 - x) * weight;
        if next == sum {
            return sum / 3.0;
        }
        (sum, weight) = (next, 0.5 * weight);
    }
}

/// Austin Appleby's MurmurHash64A, with the seed that the format prescribes.
fn murmur_hash_64a(bytes: &[u8]) -> u64 {
    const SEED: u64 = 0xadc8_3b19;
    let multiply = |value: u64| value.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let mix = |value: u64| value ^ value >> 47;
    let (words, tail) = bytes.as_chunks();
    let mut hash = words.iter().fold(SEED ^ multiply(bytes.len() as u64), |hash, word| {
        multiply(hash ^ multiply(mix(multiply(u64::from_le_bytes(*word)))))
    });
    if !tail.is_empty() {
        hash = multiply(hash ^ tail.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)));
    }
    mix(multiply(mix(hash)))
}

fn save(apply: &mut Apply<'_, '_>, key: &KeyState, sketch: &Sketch) -> Result {
    apply.put(key, &sketch.encode(), key.expire_ms())?;
    apply.notify(EventClass::String, "pfadd", key);
    Ok(())
}

/// `PFADD key [element ...]`
fn pfadd(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut sketch) = (apply.find(args.at(1))?, Sketch::new());
    sketch.merge(apply, key.string()?)?;
    let mut is_changed = key.live().is_none();
    args.from(2).for_each(|element| is_changed |= sketch.add(element));
    reply.integer(is_changed.into());
    if is_changed { save(apply, &key, &sketch) } else { Ok(()) }
}

/// `PFCOUNT key [key ...]`. It is a pure read, so it uses a cached count but never stores one.
fn pfcount(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut sketch = Sketch::new();
    for name in args.from(1) {
        let Some(head) = reader.string(name)? else { continue };
        let (_, cached) = parse_header(head.payload())?;
        if args.len() == 2 && cached & STALE == 0 {
            reply.unsigned(cached);
            return Ok(());
        }
        sketch.merge(reader, Some(head.payload()))?;
    }
    reply.unsigned(sketch.count());
    Ok(())
}

/// `PFMERGE destination [source ...]`
fn pfmerge(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut sketch = Sketch::new();
    for name in args.from(1) {
        sketch.merge(apply, apply.find(name)?.string()?)?;
    }
    reply.ok();
    save(apply, &apply.find(args.at(1))?, &sketch)
}

/// `PFDEBUG GETREG|DECODE|ENCODING|TODENSE key`. As in Redis, `GETREG` also makes the value dense.
fn pfdebug(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut sketch) = (apply.find(args.at(2))?, Sketch::new());
    let bytes = key.string()?.ok_or(CommandError::other("ERR The specified key does not exist"))?;
    sketch.merge(apply, Some(bytes))?;
    let subcommand = String::from_utf8_lossy(&args.at(1)[..args.at(1).len().min(128)]);
    match subcommand.to_lowercase().as_str() {
        "encoding" => reply.simple(if sketch.is_dense { "dense" } else { "sparse" }),
        "decode" if sketch.is_dense => {
            return Err(CommandError::other("ERR HLL encoding is not sparse").into());
        }
        "decode" => reply.bulk(describe_runs(&bytes[HEADER_LEN..]).as_bytes()),
        name @ ("getreg" | "todense") => {
            if name == "todense" {
                reply.integer((!sketch.is_dense).into());
            } else {
                reply.array(REGISTERS);
                sketch.registers.iter().for_each(|register| reply.integer((*register).into()));
            }
            if !std::mem::replace(&mut sketch.is_dense, true) {
                apply.put(&key, &sketch.encode(), key.expire_ms())?;
            }
        }
        _ => {
            let text = format!("ERR Unknown PFDEBUG subcommand '{subcommand}'");
            return Err(CommandError::Other(text.into()).into());
        }
    }
    Ok(())
}

/// Lists the runs of a valid sparse encoding, in the notation of Redis.
fn describe_runs(mut runs: &[u8]) -> String {
    let mut words = Vec::new();
    while let Some(&byte) = runs.split_off_first() {
        words.push(match byte >> 6 {
            0 => format!("z:{}", byte + 1),
            1 => {
                let low = runs.split_off_first().copied().unwrap_or(0);
                format!("Z:{}", (u16::from(byte & 63) << 8 | u16::from(low)) + 1)
            }
            _ => format!("v:{},{}", (byte >> 2 & 31) + 1, (byte & 3) + 1),
        });
    }
    words.join(" ")
}

/// `PFSELFTEST`: checks that both encodings keep the registers, and that the estimate is within six
/// standard errors.
fn pfselftest(reader: &mut Reader<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (mut sketch, mut added) = (Sketch::new(), 0_u64);
    for count in [10, 100, 1_000, 10_000, 100_000] {
        (std::mem::replace(&mut added, count)..count)
            .for_each(|n| _ = sketch.add(&n.to_le_bytes()));
        let mut decoded = Sketch::new();
        decoded.merge(reader, Some(&sketch.encode()))?;
        if decoded.registers != sketch.registers || sketch.count().abs_diff(count) > 1 + count / 20
        {
            return Err(
                CommandError::other("TESTFAILED a sketch lost registers or is inexact").into()
            );
        }
    }
    reply.ok();
    Ok(())
}
