//! `SORT` and `SORT_RO`.
//!
//! The patterns of `BY` and `GET` read keys that the command does not declare. The ACL check
//! therefore allows them only for users who may read every key.

use std::ops::Range;

use strandline_engine::Direction::{self, Backward, Forward};

use crate::commands::prelude::*;
use crate::commands::table::row::ONE;
use crate::encoding::key::USER_KEY_LEN_MAX;
use crate::types::{ByteString, Collection, Dictionary, End, Hash, List, SortedSet};

const WITH_STORE: Keys = ONE.and(store_position);
/// `SORT_RO` has no further keys, but Redis marks it as a command with movable keys.
const WITH_PATTERNS: Keys = ONE.and(|_| Vec::new());

pub(crate) const COMMANDS: &[Command] = commands! {
    "sort_ro" -2 READ WITH_PATTERNS "generic" Read(sort_ro);
    "sort" -2 WRITE WITH_STORE "generic" write(sort);
};

/// The memory that each collected string counts for in addition to its bytes.
const STRING_OVERHEAD: usize = 32;

/// The weights are looked up whenever about this many bytes of elements have been read.
const PAGE_LEN: usize = 64 << 10;

/// An element after its score and its alphabetic weight, in the order in which they are compared.
type Weighted = (f64, Option<Vec<u8>>, Vec<u8>);

fn store_position(args: Args<'_>) -> Vec<usize> {
    Options::parse(args, true).ok().and_then(|options| options.store_at).into_iter().collect()
}

#[derive(Default)]
struct Options<'a> {
    by: Option<&'a [u8]>,
    /// Set by a `BY` pattern without `*`.
    keeps_order: bool,
    gets: Vec<&'a [u8]>,
    is_descending: bool,
    is_alpha: bool,
    /// The offset and the count. A negative count means all elements.
    limit: Option<(i64, i64)>,
    /// The position of the destination key.
    store_at: Option<usize>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>, may_store: bool) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut rest = args.rest(2);
        while !rest.is_empty() {
            if rest.take("asc") {
                options.is_descending = false;
            } else if rest.take("desc") {
                options.is_descending = true;
            } else if rest.take("alpha") {
                options.is_alpha = true;
            } else if let Some([offset, count]) = rest.take_values::<2>("limit") {
                options.limit = Some((numbers::integer(offset)?, numbers::integer(count)?));
            } else if may_store && rest.take_value("store").is_some() {
                options.store_at = Some(args.len() - rest.len() - 1);
            } else if let Some(pattern) = rest.take_value("by") {
                options.by = Some(pattern);
                options.keeps_order |= !pattern.contains(&b'*');
            } else {
                options.gets.push(rest.take_value("get").ok_or(Syntax)?);
            }
        }
        Ok(options)
    }

    /// Returns the indexes that `LIMIT` selects from `len` elements.
    fn window(&self, len: u64) -> Range<u64> {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let start = u64::try_from(offset).unwrap_or(0).min(len);
        start..u64::try_from(count).map_or(len, |count| len.min(start + count))
    }
}

/// Returns the values of the reply or of the stored list.
fn evaluate(
    reader: &mut Reader<'_>,
    name: &[u8],
    options: &Options<'_>,
) -> Result<Vec<Option<Vec<u8>>>> {
    // All keys must be read from one view.
    reader.view();
    reader.budget().set_collecting(false);
    let Some(head) = reader.find(name)? else { return Ok(Vec::new()) };
    let elements = select(reader, &head, options)?;
    if options.gets.is_empty() {
        return Ok(elements.into_iter().map(Some).collect());
    }
    let mut values = Vec::new();
    for element in elements {
        for pattern in &options.gets {
            let value = look_up(reader, pattern, &element)?;
            reader.budget().hold(value.as_ref().map_or(0, Vec::len))?;
            values.push(value);
        }
        reader.budget().release(element.len());
    }
    Ok(values)
}

/// Returns the elements within `LIMIT`, in their final order.
fn select(reader: &mut Reader<'_>, head: &Head, options: &Options<'_>) -> Result<Vec<Vec<u8>>> {
    if !matches!(head.kind(), Kind::List | Kind::Set | Kind::SortedSet) {
        return refuse(CommandError::WrongType);
    }

    let rows = Collection::open(Some(head), head.kind())?;
    let len = rows.len;
    let window = options.window(rows.len);
    // A set has no order to keep. It is sorted by member, so that the result is reproducible.
    match (options.keeps_order && head.kind() != Kind::Set, options.is_descending) {
        (true, false) => read_elements(reader, &rows, window, Forward, usize::MAX),
        (true, true) => {
            read_elements(reader, &rows, len - window.end..len - window.start, Backward, usize::MAX)
        }
        (false, _) => {
            let sorted = first_in_order(reader, &rows, options, window.end as usize)?;
            Ok(sorted.into_iter().skip(window.start as usize).map(|(.., one)| one).collect())
        }
    }
}

/// Reads and holds the elements at `indexes`, but no further one after `len_max` bytes.
fn read_elements(
    store: &dyn Store,
    rows: &Collection,
    indexes: Range<u64>,
    direction: Direction,
    len_max: usize,
) -> Result<Vec<Vec<u8>>> {
    let take = |source: &mut dyn Iterator<Item = Result<Vec<u8>>>| -> Result<Vec<Vec<u8>>> {
        let mut elements = Vec::new();
        let mut len = 0;
        while len < len_max
            && let Some(element) = source.next().transpose()?
        {
            store.budget().count_bytes(STRING_OVERHEAD)?;
            store.budget().hold(element.len())?;
            len += STRING_OVERHEAD + element.len();
            elements.push(element);
        }
        Ok(elements)
    };

    match rows.kind() {
        Kind::List => {
            let list = List::open(rows.clone())?;
            take(&mut list.range(store, indexes, direction).map(|element| Ok(element?.to_vec())))
        }
        Kind::Set => {
            let set = Dictionary::from(rows.clone());
            take(&mut set.iter_from(store, indexes.start).map(|item| Ok(item?.name().to_vec())))
        }
        _ => {
            let set = SortedSet::from(rows.clone());
            take(&mut set.range(store, indexes, direction).map(|member| Ok(member?.name)))
        }
    }
}

/// Returns the first `count` elements in their final order. It holds about twice as many, so a
/// small `LIMIT` needs little memory however large the collection is.
fn first_in_order(
    reader: &mut Reader<'_>,
    rows: &Collection,
    options: &Options<'_>,
    count: usize,
) -> Result<Vec<Weighted>> {
    let order = |one: &Weighted, other: &Weighted| {
        let order = one.partial_cmp(other).expect("scores are not NaN");
        if options.is_descending { order.reverse() } else { order }
    };

    let mut first = Vec::new();
    let mut next = 0;
    while next < rows.len {
        let page = read_elements(reader, rows, next..rows.len, Forward, PAGE_LEN)?;
        if page.is_empty() {
            return Err(rows.corrupt());
        }
        next += page.len() as u64;

        for element in page {
            first.push(weigh(reader, options, element)?);
            if first.len() > 2 * count {
                first.select_nth_unstable_by(count, order);
                for (_, weight, element) in first.drain(count..) {
                    if let Some(weight) = &weight {
                        reader.budget().release(weight.len());
                    }
                    reader.budget().release(element.len());
                }
            }
        }
    }

    first.sort_unstable_by(order);
    first.truncate(count);
    Ok(first)
}

/// Finds the weight of an element, and holds it if it is a string.
fn weigh(reader: &mut Reader<'_>, options: &Options<'_>, element: Vec<u8>) -> Result<Weighted> {
    let by = options.by.filter(|_| !options.keeps_order);
    let weight = by.map(|pattern| look_up(reader, pattern, &element)).transpose()?;
    if options.is_alpha || options.keeps_order {
        let weight = weight.flatten();
        if let Some(weight) = &weight {
            reader.budget().hold(weight.len())?;
        }
        return Ok((0.0, weight, element));
    }

    let score = match weight {
        Some(weight) => parse_score(&weight.unwrap_or_default())?,
        None => parse_score(&element)?,
    };
    Ok((score, None, element))
}

fn parse_score(bytes: &[u8]) -> Result<f64, CommandError> {
    let message = "ERR One or more scores can't be converted into double";
    // As in Redis, a weight ends at its first zero byte.
    let bytes = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    let score = if bytes.is_empty() { Ok(0.0) } else { numbers::double(bytes.trim_ascii_start()) };
    score.map_err(|_| CommandError::other(message))
}

/// Returns the value that a pattern names for an element: the element itself for `#`, a string for
/// `prefix*suffix`, or a field of a hash for `prefix*suffix->field`.
fn look_up(reader: &mut Reader<'_>, pattern: &[u8], element: &[u8]) -> Result<Option<Vec<u8>>> {
    reader.budget().count_work(pattern.len())?;
    reader.budget().count_row(0)?;
    reader.budget().count_bytes(STRING_OVERHEAD + pattern.len() + element.len())?;
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
        return Ok((pattern == b"#").then(|| element.to_vec()));
    };
    let rest = &pattern[star + 1..];
    let (suffix, field) = match rest.windows(2).position(|pair| pair == b"->") {
        Some(arrow) if arrow + 2 < rest.len() => (&rest[..arrow], Some(&rest[arrow + 2..])),
        _ => (rest, None),
    };
    let name = [&pattern[..star], element, suffix].concat();
    reader.expect_undeclared();
    let head = if name.len() > USER_KEY_LEN_MAX { None } else { reader.find(&name)? };
    let value = match (head, field) {
        (Some(head), None) if head.kind().is_string() => {
            ByteString::load(reader, Some(&head))?.map(|string| string.into_owned())
        }
        (Some(head), Some(field)) if head.kind() == Kind::Hash => {
            let hash = Hash::read(reader, &name, Some(&head))?;
            hash.get(reader, field)?.map(|item| item.value().to_vec())
        }
        _ => None,
    };
    reader.budget().count_bytes(value.as_ref().map_or(0, Vec::len))?;
    Ok(value)
}

fn write_values(reply: &mut Reply<'_>, values: &[Option<Vec<u8>>]) {
    reply.array(values.len());
    for value in values {
        reply.bulk_or_null(value.as_deref());
    }
}

/// `SORT_RO key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA]`
fn sort_ro(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    write_values(reply, &evaluate(reader, args.at(1), &Options::parse(args, false)?)?);
    Ok(())
}

/// `SORT`, which has the options of `SORT_RO` and `[STORE destination]`
fn sort(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let options = Options::parse(args, true)?;
    let values = apply.read(|reader| evaluate(reader, args.at(1), &options))?;
    let Some(store_at) = options.store_at else {
        write_values(reply, &values);
        return Ok(());
    };

    let key = apply.find(args.at(store_at))?;
    let mut list = List::default();
    reply.count(values.len());
    for value in values {
        list.push(apply, End::Right, &value.unwrap_or_default())?;
    }
    let rows = list.finish(apply)?;
    apply.store(&key, &rows, "sortstore")
}
