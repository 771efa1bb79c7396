//! Commands that read, count or remove a range of a sorted set.
//!
//! Every kind of range is first converted to a range of ranks, which takes two descents of the
//! tree.

use std::ops::Range;

use strandline_engine::Direction;

use super::{begin_members, open, save, store, write_member};
use crate::commands::prelude::*;
use crate::types::SortedSet;

/// The meaning of the bounds of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Lex,
}

/// A position between two members.
enum Cut {
    Start,
    End,
    /// Before the members with this score, or after them if the flag is set.
    Score(f64, bool),
    /// Before the first member that is not less than these bytes.
    Name(Vec<u8>),
}

impl Cut {
    fn parse_score(argument: &[u8], is_max: bool) -> Result<Self, CommandError> {
        let number = argument.strip_prefix(b"(");
        let is_inclusive = number.is_none();
        // Unlike a score, a bound may be empty, start with spaces or overflow.
        let score = match number.unwrap_or(argument) {
            b"" => Some(0.0),
            text => std::str::from_utf8(text).ok().and_then(|text| text.trim_start().parse().ok()),
        };
        let score = score.filter(|score: &f64| !score.is_nan());
        let score = score.ok_or(CommandError::other("ERR min or max is not a float"))?;
        Ok(Cut::Score(score, is_inclusive == is_max))
    }

    fn parse_name(argument: &[u8], is_max: bool) -> Result<Self, CommandError> {
        match (argument, is_max) {
            (b"-", _) => Ok(Cut::Start),
            (b"+", _) => Ok(Cut::End),
            ([b'[', name @ ..], false) | ([b'(', name @ ..], true) => Ok(Cut::Name(name.to_vec())),
            // The successor of a string is the string followed by a zero byte.
            ([b'[' | b'(', name @ ..], _) => Ok(Cut::Name([name, &[0]].concat())),
            _ => refuse("ERR min or max not valid string range item"),
        }
    }

    /// Returns the number of members before the cut.
    fn rank(&self, store: &dyn Store, set: &SortedSet) -> Result<u64> {
        match self {
            Cut::Start => Ok(0),
            Cut::End => Ok(set.len()),
            Cut::Score(score, is_after) => set.rank_of_score(store, *score, *is_after),
            Cut::Name(name) => set.rank_of_name(store, name),
        }
    }
}

/// The bounds of a range.
enum Bounds {
    /// Inclusive indexes, counted in the direction of the range.
    Indexes(i64, i64),
    Cuts(Cut, Cut),
}

impl Bounds {
    fn parse(by: By, min: &[u8], max: &[u8]) -> Result<Self, CommandError> {
        Ok(match by {
            By::Rank => Self::Indexes(numbers::integer(min)?, numbers::integer(max)?),
            By::Score => Self::Cuts(Cut::parse_score(min, false)?, Cut::parse_score(max, true)?),
            By::Lex => Self::Cuts(Cut::parse_name(min, false)?, Cut::parse_name(max, true)?),
        })
    }

    fn ranks(
        &self,
        store: &dyn Store,
        set: &SortedSet,
        direction: Direction,
    ) -> Result<Range<u64>> {
        Ok(match self {
            Self::Indexes(start, stop) => {
                within(0..set.len(), numbers::index_range(set.len(), *start, *stop), direction)
            }
            Self::Cuts(min, max) => {
                let start = min.rank(store, set)?;
                start..max.rank(store, set)?.max(start)
            }
        })
    }
}

/// Returns the part of `ranks` at these offsets, counted from the end if `direction` is backward.
fn within(ranks: Range<u64>, offsets: Range<u64>, direction: Direction) -> Range<u64> {
    let len = ranks.end - ranks.start;
    let near = offsets.start.min(len);
    let far = offsets.end.min(len);
    match direction {
        Direction::Forward => ranks.start + near..ranks.start + far,
        Direction::Backward => ranks.end - far..ranks.end - near,
    }
}

/// The parsed arguments of `ZRANGE` and its variants.
struct Query {
    bounds: Bounds,
    direction: Direction,
    /// The offsets that `LIMIT` selects.
    limit: Range<u64>,
    with_scores: bool,
}

impl Query {
    /// Parses `start stop [option ...]`. The older commands have a `fixed` kind and direction.
    fn parse(
        args: Args<'_>,
        fixed: Option<(By, Direction)>,
        stores: bool,
    ) -> Result<Self, CommandError> {
        let (mut by, mut direction) = fixed.unzip();
        let mut offset = 0;
        let mut count = -1;
        let mut with_scores = false;
        let mut rest = args.rest(2);
        while !rest.is_empty() {
            if !stores && rest.take("withscores") {
                with_scores = true;
            } else if let Some([skipped, wanted]) = rest.take_values::<2>("limit") {
                offset = numbers::integer(skipped)?;
                count = numbers::integer(wanted)?;
            } else if direction.is_none() && rest.take("rev") {
                direction = Some(Direction::Backward);
            } else if by.is_none() && rest.take("bylex") {
                by = Some(By::Lex);
            } else if by.is_none() && rest.take("byscore") {
                by = Some(By::Score);
            } else {
                return refuse(Syntax);
            }
        }

        let by = by.unwrap_or(By::Rank);
        let direction = direction.unwrap_or(Direction::Forward);
        if by == By::Rank && count != -1 {
            return refuse(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or \
                 BYLEX",
            );
        }
        if by == By::Lex && with_scores {
            return refuse("ERR syntax error, WITHSCORES not supported in combination with BYLEX");
        }

        let is_swapped = by != By::Rank && direction == Direction::Backward;
        let (min, max) =
            if is_swapped { (args.at(1), args.at(0)) } else { (args.at(0), args.at(1)) };
        // A negative offset selects nothing, and a negative count selects everything.
        let unsigned = |number: i64| u64::try_from(number).unwrap_or(u64::MAX);
        let offset = if by == By::Rank { 0 } else { unsigned(offset) };
        let limit = offset..offset.saturating_add(unsigned(count));
        Ok(Self { bounds: Bounds::parse(by, min, max)?, direction, limit, with_scores })
    }

    fn ranks(&self, store: &dyn Store, set: &SortedSet) -> Result<Range<u64>> {
        let ranks = self.bounds.ranks(store, set, self.direction)?;
        Ok(within(ranks, self.limit.clone(), self.direction))
    }
}

/// `ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`, and the older
/// commands that it replaces
pub(super) fn read(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    fixed: Option<(By, Direction)>,
) -> Result {
    let query = Query::parse(args.rest(2), fixed, false)?;
    let set = super::read(reader, args.at(1))?;
    let ranks = query.ranks(reader, &set)?;
    begin_members(reply, (ranks.end - ranks.start) as usize, query.with_scores);
    for member in set.range(reader, ranks, query.direction) {
        write_member(reply, &member?, query.with_scores);
        reply.check_limit()?;
    }
    Ok(())
}

/// `ZRANGESTORE destination source start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]`
pub(super) fn zrangestore(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let query = Query::parse(args.rest(3), None, true)?;
    let (_, set) = open(apply, args.at(2))?;
    let ranks = query.ranks(apply, &set)?;
    let members = set.range(apply, ranks, Direction::Forward);
    let members = apply.budget().collect(members, |member| member.name.len())?;
    store(apply, args.at(1), members, "zrangestore", reply)
}

/// `ZCOUNT key min max` and `ZLEXCOUNT key min max`
pub(super) fn count(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    by: By,
) -> Result {
    let bounds = Bounds::parse(by, args.at(2), args.at(3))?;
    let set = super::read(reader, args.at(1))?;
    let ranks = bounds.ranks(reader, &set, Direction::Forward)?;
    reply.unsigned(ranks.end - ranks.start);
    Ok(())
}

/// `ZREMRANGEBYRANK key start stop`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`
pub(super) fn remove(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    by: By,
) -> Result {
    let bounds = Bounds::parse(by, args.at(2), args.at(3))?;
    let (key, mut set) = open(apply, args.at(1))?;
    let ranks = bounds.ranks(apply, &set, Direction::Forward)?;
    let count = ranks.end - ranks.start;
    reply.unsigned(count);
    let event = match by {
        By::Rank => "zremrangebyrank",
        By::Score => "zremrangebyscore",
        By::Lex => "zremrangebylex",
    };
    if count == 0 {
        Ok(())
    } else if count == set.len() {
        // Deleting the key takes constant time.
        apply.notify(EventClass::SortedSet, event, &key);
        apply.delete_and_notify(&key)
    } else {
        set.remove_range(apply, ranks)?;
        save(apply, &key, set, event)
    }
}
