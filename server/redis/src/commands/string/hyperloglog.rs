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

use crate::commands::prelude::*;
use crate::commands::table::row::Flags;
use crate::types::ByteString;

const DEBUG: Flags = &["write", "denyoom", "admin"];
const SELF_TEST: Flags = &["admin"];

pub(crate) const COMMANDS: &[Command] = commands! {
    "pfcount" -2 READ ALL "hyperloglog" Read(pfcount);
    "pfadd" -2 WRITE_FAST ONE "hyperloglog" write(pfadd);
    "pfmerge" -2 WRITE ALL "hyperloglog" write(pfmerge);
    "pfdebug" 3 DEBUG SECOND "hyperloglog" write(pfdebug);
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
/// `PFADD` reads and writes dense registers together if they are less than this far apart.
const NEAR_REGISTERS: usize = 1024;
/// The work units for hashing a short element.
const HASH_WORK: usize = 8;
/// The bit that marks the cached count as stale.
const STALE: u64 = 1 << 63;

/// A decoded HyperLogLog.
struct Sketch {
    registers: Vec<u8>,
    /// A sketch that has become dense stays dense.
    is_dense: bool,
}

const CORRUPT: CommandError = CommandError::other("INVALIDOBJ Corrupted HLL object detected");

/// Validates the header, and returns whether the encoding is dense and the cached count.
fn read_header(store: &dyn Store, string: &ByteString<'_>) -> Result<(bool, u64)> {
    match string.read(store, 0..HEADER_LEN.min(string.len()))?.first_chunk::<HEADER_LEN>() {
        Some(&[b'H', b'Y', b'L', b'L', encoding, _, _, _, count @ ..])
            if encoding == 1 || encoding == 0 && string.len() == DENSE_LEN =>
        {
            Ok((encoding == 0, u64::from_le_bytes(count)))
        }
        _ => refuse("WRONGTYPE Key is not a valid HyperLogLog string value."),
    }
}

/// Returns the register that an element selects, and the value that it raises the register to.
fn locate(element: &[u8]) -> (usize, u8) {
    let hash = murmur_hash_64a(element);
    (hash as usize % REGISTERS, (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() as u8 + 1)
}

/// Returns the index and value of each register that is not 0 in a sparse encoding, in order.
fn decode_sparse(mut runs: &[u8]) -> Result<Vec<(usize, u8)>, CommandError> {
    let mut registers = Vec::with_capacity(runs.len().min(REGISTERS));
    let mut index = 0;
    while index <= REGISTERS
        && let Some(&byte) = runs.split_off_first()
    {
        index += 1 + match byte >> 6 {
            0 => usize::from(byte),
            1 => usize::from(byte & 63) << 8 | usize::from(*runs.split_off_first().ok_or(CORRUPT)?),
            _ => {
                let value = (byte >> 2 & 31) + 1;
                let more = usize::from(byte & 3);
                registers.extend((index..=index + more).map(|index| (index, value)));
                more
            }
        };
    }
    if index == REGISTERS { Ok(registers) } else { Err(CORRUPT) }
}

/// Encodes the registers that are not 0, with a stale cached count, if the sparse encoding can.
fn encode_sparse(registers: &[(usize, u8)]) -> Option<Vec<u8>> {
    let push_zeros = |bytes: &mut Vec<u8>, count: usize| match count.checked_sub(1) {
        None => {}
        Some(len @ ..64) => bytes.push(len as u8),
        Some(len) => bytes.extend([0x40 | (len >> 8) as u8, len as u8]),
    };

    let mut bytes = header(false);
    let mut end = 0;
    for run in registers.chunk_by(|one, next| *next == (one.0 + 1, one.1)) {
        let (index, value @ ..=SPARSE_VALUE_MAX) = run[0] else { return None };
        push_zeros(&mut bytes, index - end);
        bytes.extend(run.chunks(4).map(|four| 0x80 | (value - 1) << 2 | (four.len() - 1) as u8));
        end = index + run.len();
    }
    push_zeros(&mut bytes, REGISTERS - end);
    (bytes.len() <= SPARSE_LEN_MAX).then_some(bytes)
}

/// Returns a header with a stale cached count.
fn header(is_dense: bool) -> Vec<u8> {
    [[b'H', b'Y', b'L', b'L', (!is_dense).into(), 0, 0, 0], STALE.to_le_bytes()].concat()
}

impl Sketch {
    fn new() -> Self {
        Self { registers: vec![0; REGISTERS], is_dense: false }
    }

    /// Raises each register to its value in the sketch under a key, if there is one.
    fn merge(&mut self, store: &dyn Store, head: Option<&Head>) -> Result {
        if head.is_none() {
            return Ok(());
        }
        let string = ByteString::open(head)?;
        let (is_dense, _) = read_header(store, &string)?;
        store.budget().count_bytes(REGISTERS)?;
        store.budget().count_work(REGISTERS)?;
        self.merge_encoded(is_dense, &string.read(store, HEADER_LEN..string.len())?)
    }

    fn merge_encoded(&mut self, is_dense: bool, body: &[u8]) -> Result {
        if !is_dense {
            for register in decode_sparse(body)? {
                self.raise(register);
            }
            return Ok(());
        }
        self.is_dense = true;
        let packed = body.as_chunks::<3>().0;
        for (registers, &[low, middle, high]) in self.registers.chunks_mut(4).zip(packed) {
            let bits = u32::from_le_bytes([low, middle, high, 0]);
            for (at, register) in registers.iter_mut().enumerate() {
                *register = (*register).max((bits >> (6 * at)) as u8 & 63);
            }
        }
        Ok(())
    }

    fn raise(&mut self, (index, value): (usize, u8)) {
        self.registers[index] = self.registers[index].max(value);
    }

    /// Encodes the sketch with a stale cached count.
    fn encode(&self) -> Vec<u8> {
        if !self.is_dense {
            let used = self.registers.iter().copied().enumerate().filter(|(_, value)| *value > 0);
            if let Some(bytes) = encode_sparse(&used.collect::<Vec<_>>()) {
                return bytes;
            }
        }

        let mut bytes = header(true);
        for four in self.registers.chunks(4) {
            let bits = four.iter().rfold(0, |bits, register| bits << 6 | u32::from(*register));
            bytes.extend_from_slice(&bits.to_le_bytes()[..3]);
        }
        bytes
    }

    /// Estimates the cardinality with algorithm 6 of Otmar Ertl, "New cardinality estimation
    /// algorithms for HyperLogLog sketches" (2017).
    fn count(&self) -> u64 {
        let mut histogram = [0.0; 64];
        for register in &self.registers {
            histogram[usize::from(*register)] += 1.0;
        }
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
    let mut sum = x;
    let mut weight = 1.0;
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        sum = next;
        weight *= 2.0;
    }
}

/// The paper's correction for saturated registers.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let mut sum = 1.0 - x;
    let mut weight = 0.5;
    loop {
        x = x.sqrt();
        let next = sum - (1.0 - x) * (1.0 - x) * weight;
        if next == sum {
            return sum / 3.0;
        }
        sum = next;
        weight *= 0.5;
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

/// `PFADD key [element ...]`
fn pfadd(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    let string = ByteString::open(key.live())?;
    let header = key.live().map(|_| read_header(apply, &string)).transpose()?;

    // Sorting makes the work on each part of the value happen once.
    let mut updates: Vec<_> = args.from(2).map(locate).collect();
    updates.sort_unstable_by_key(|(index, value)| (*index, std::cmp::Reverse(*value)));
    updates.dedup_by_key(|(index, _)| *index);

    let is_changed = match header {
        Some((true, cached)) => add_dense(apply, &key, string, cached, &updates)?,
        _ => add_sparse(apply, &key, &string, &updates)?,
    };
    if is_changed {
        apply.notify(EventClass::String, "pfadd", &key);
    }
    reply.integer(is_changed.into());
    Ok(())
}

/// Raises registers of a dense sketch in place, and returns whether any changed.
fn add_dense(
    apply: &mut Apply<'_>,
    key: &KeyState,
    mut string: ByteString<'_>,
    cached: u64,
    updates: &[(usize, u8)],
) -> Result<bool> {
    // Three bytes hold four registers.
    let offset_of = |index: usize| HEADER_LEN + index / 4 * 3;
    let mut is_changed = false;
    for near in updates.chunk_by(|one, next| next.0 - one.0 < NEAR_REGISTERS) {
        let start = offset_of(near[0].0);
        let end = offset_of(near[near.len() - 1].0) + 3;
        let mut bytes = string.read(apply, start..end)?.into_owned();
        let mut is_raised = false;
        for &(index, value) in near {
            let three = &mut bytes[offset_of(index) - start..][..3];
            let shift = index % 4 * 6;
            let bits = u32::from_le_bytes([three[0], three[1], three[2], 0]);
            if bits >> shift & 63 < value.into() {
                let bits = bits & !(63 << shift) | u32::from(value) << shift;
                three.copy_from_slice(&bits.to_le_bytes()[..3]);
                is_raised = true;
            }
        }
        if is_raised {
            string.write(apply, start, &bytes)?;
            is_changed = true;
        }
    }

    if is_changed {
        if cached & STALE == 0 {
            string.write(apply, 0, &header(true))?;
        }
        string.save(apply, key, key.expire_ms())?;
    }
    Ok(is_changed)
}

/// Raises registers of a sparse sketch or a new one, and returns whether the key changed.
fn add_sparse(
    apply: &mut Apply<'_>,
    key: &KeyState,
    string: &ByteString<'_>,
    updates: &[(usize, u8)],
) -> Result<bool> {
    let (mut registers, mut is_changed) = match key.live() {
        Some(_) => (decode_sparse(&string.read(apply, HEADER_LEN..string.len())?)?, false),
        None => (Vec::new(), true),
    };
    for &(index, value) in updates {
        match registers.binary_search_by_key(&index, |(index, _)| *index) {
            Ok(at) if registers[at].1 >= value => continue,
            Ok(at) => registers[at].1 = value,
            Err(at) => registers.insert(at, (index, value)),
        }
        is_changed = true;
    }

    if is_changed {
        let bytes = encode_sparse(&registers).unwrap_or_else(|| {
            let mut sketch = Sketch { is_dense: true, ..Sketch::new() };
            for register in &registers {
                sketch.raise(*register);
            }
            sketch.encode()
        });
        apply.put(key, &bytes, key.expire_ms())?;
    }
    Ok(is_changed)
}

/// `PFCOUNT key [key ...]`. It is a pure read, so it uses a cached count but never stores one.
fn pfcount(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut sketch = Sketch::new();
    reader.budget().count_work(REGISTERS)?;
    for name in args.from(1) {
        let Some(head) = reader.find(name)? else { continue };
        let (_, cached) = read_header(reader, &ByteString::open(Some(&head))?)?;
        if args.len() == 2 && cached & STALE == 0 {
            reply.unsigned(cached);
            return Ok(());
        }
        sketch.merge(reader, Some(&head))?;
    }
    reply.unsigned(sketch.count());
    Ok(())
}

/// `PFMERGE destination [source ...]`
fn pfmerge(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut sketch = Sketch::new();
    for name in args.from(1) {
        sketch.merge(apply, apply.find(name)?.live())?;
    }

    let key = apply.find(args.at(1))?;
    apply.put(&key, &sketch.encode(), key.expire_ms())?;
    apply.notify(EventClass::String, "pfadd", &key);
    reply.ok();
    Ok(())
}

/// `PFDEBUG GETREG|DECODE|ENCODING|TODENSE key`. As in Redis, `GETREG` also makes the value dense.
fn pfdebug(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(2))?;
    let mut sketch = Sketch::new();
    let bytes = ByteString::load(apply, key.live())?;
    let bytes = bytes.ok_or(CommandError::other("ERR The specified key does not exist"))?;
    sketch.merge(apply, key.live())?;

    let subcommand = String::from_utf8_lossy(&args.at(1)[..args.at(1).len().min(128)]);
    match subcommand.to_lowercase().as_str() {
        "encoding" => reply.simple(if sketch.is_dense { "dense" } else { "sparse" }),
        "decode" if sketch.is_dense => return refuse("ERR HLL encoding is not sparse"),
        "decode" => reply.bulk(describe_runs(&bytes[HEADER_LEN..]).as_bytes()),
        name @ ("getreg" | "todense") => {
            if name == "todense" {
                reply.integer((!sketch.is_dense).into());
            } else {
                // Integers do not count toward the limit of a reply by themselves.
                reply.charge(REGISTERS * b":0\r\n".len());
                reply.array(REGISTERS);
                for register in &sketch.registers {
                    reply.integer((*register).into());
                }
            }
            if !std::mem::replace(&mut sketch.is_dense, true) {
                apply.put(&key, &sketch.encode(), key.expire_ms())?;
            }
        }
        _ => return refuse(format!("ERR Unknown PFDEBUG subcommand '{subcommand}'")),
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
    let mut sketch = Sketch::new();
    let mut added = 0_u64;
    for count in [10, 100, 1_000, 10_000, 100_000] {
        reader.budget().count_work(count as usize * HASH_WORK)?;
        for n in std::mem::replace(&mut added, count)..count {
            sketch.raise(locate(&n.to_le_bytes()));
        }
        let mut decoded = Sketch::new();
        let bytes = sketch.encode();
        decoded.merge_encoded(bytes.len() == DENSE_LEN, &bytes[HEADER_LEN..])?;
        if decoded.registers != sketch.registers || sketch.count().abs_diff(count) > 1 + count / 20
        {
            return refuse("TESTFAILED a sketch lost registers or is inexact");
        }
    }
    reply.ok();
    Ok(())
}
