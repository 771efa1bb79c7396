//! Sorted set commands. The blocking commands are built on `ZMPOP`.

mod combine;
mod range;

use strandline_engine::Direction::{self, Backward, Forward};

use super::Operation::{Difference, Intersection, Union};
use super::{MultiPop, SCAN_AT_ONCE_MAX, Sample, first_key};
use crate::commands::keys::scan::{ScanOptions, write_page};
use crate::commands::prelude::*;
use crate::resp::format_double;
use crate::types::{Member, SortedSet};
use range::By::{Lex, Rank, Score};

pub(crate) const COMMANDS: &[Command] = commands! {
    "zcard" 2 READ_FAST ONE "sorted-set" Read(zcard);
    "zscore" 3 READ_FAST ONE "sorted-set" Read(write_scores);
    "zmscore" -3 READ_FAST ONE "sorted-set" Read(zmscore), LooksUpMembers;
    "zrank" -3 READ_FAST ONE "sorted-set" Read(with!(rank, Forward));
    "zrevrank" -3 READ_FAST ONE "sorted-set" Read(with!(rank, Backward));
    "zrandmember" -2 READ ONE "sorted-set" Read(zrandmember);
    "zscan" -3 READ ONE "sorted-set" Read(zscan);
    "zcount" 4 READ_FAST ONE "sorted-set" Read(with!(range::count, Score));
    "zlexcount" 4 READ_FAST ONE "sorted-set" Read(with!(range::count, Lex));
    "zrange" -4 READ ONE "sorted-set" Read(with!(range::read, None));
    "zrevrange" -4 READ ONE "sorted-set" Read(with!(range::read, Some((Rank, Backward))));
    "zrangebyscore" -4 READ ONE "sorted-set" Read(with!(range::read, Some((Score, Forward))));
    "zrevrangebyscore" -4 READ ONE "sorted-set" Read(with!(range::read, Some((Score, Backward))));
    "zrangebylex" -4 READ ONE "sorted-set" Read(with!(range::read, Some((Lex, Forward))));
    "zrevrangebylex" -4 READ ONE "sorted-set" Read(with!(range::read, Some((Lex, Backward))));
    "zunion" -3 READ COUNTED "sorted-set" Read(with!(combine::read, Union, "zunion"));
    "zinter" -3 READ COUNTED "sorted-set" Read(with!(combine::read, Intersection, "zinter"));
    "zdiff" -3 READ COUNTED "sorted-set" Read(with!(combine::read, Difference, "zdiff"));
    "zintercard" -3 READ COUNTED "sorted-set" Read(combine::zintercard);
    "zadd" -4 WRITE_FAST ONE "sorted-set" write(with!(add, false));
    "zincrby" 4 WRITE_FAST ONE "sorted-set" write(with!(add, true));
    "zrem" -3 REMOVE_FAST ONE "sorted-set" write(zrem);
    "zpopmin" -2 REMOVE_FAST ONE "sorted-set" write(with!(pop, Forward));
    "zpopmax" -2 REMOVE_FAST ONE "sorted-set" write(with!(pop, Backward));
    "zmpop" -4 REMOVE COUNTED "sorted-set" write(zmpop);
    "zremrangebyrank" 4 REMOVE ONE "sorted-set" write(with!(range::remove, Rank));
    "zremrangebyscore" 4 REMOVE ONE "sorted-set" write(with!(range::remove, Score));
    "zremrangebylex" 4 REMOVE ONE "sorted-set" write(with!(range::remove, Lex));
    "zrangestore" -5 WRITE TWO "sorted-set" write(range::zrangestore);
    "zunionstore" -4 WRITE ONE_AND_COUNTED "sorted-set"
        write(with!(combine::store, Union, "zunionstore"));
    "zinterstore" -4 WRITE ONE_AND_COUNTED "sorted-set"
        write(with!(combine::store, Intersection, "zinterstore"));
    "zdiffstore" -4 WRITE ONE_AND_COUNTED "sorted-set"
        write(with!(combine::store, Difference, "zdiffstore"));
};

pub(crate) fn read(reader: &mut Reader<'_>, name: &[u8]) -> Result<SortedSet> {
    Ok(reader.collection(name, Kind::SortedSet)?.into())
}

pub(crate) fn open(apply: &Apply<'_>, name: &[u8]) -> Result<(KeyState, SortedSet)> {
    let key = apply.find(name)?;
    let set = key.collection(Kind::SortedSet)?.into();
    Ok((key, set))
}

fn save(apply: &mut Apply<'_>, key: &KeyState, set: SortedSet, event: &'static str) -> Result {
    let rows = set.finish(apply)?;
    apply.save(key, &rows, event)
}

/// Replaces the key `name` with a sorted set of distinct members, and replies with their number.
pub(crate) fn store(
    apply: &mut Apply<'_>,
    name: &[u8],
    members: Vec<Member>,
    event: &'static str,
    reply: &mut Reply<'_>,
) -> Result {
    let key = apply.find(name)?;
    let mut set = SortedSet::default();
    reply.count(members.len());
    for member in members {
        set.update(apply, &member.name, None, member.score)?;
    }
    let rows = set.finish(apply)?;
    apply.store(&key, &rows, event)
}

/// Starts an array whose elements [`write_member`] writes.
fn begin_members(reply: &mut Reply<'_>, len: usize, with_scores: bool) {
    if with_scores { reply.pairs(len) } else { reply.array(len) }
}

fn write_member(reply: &mut Reply<'_>, member: &Member, with_score: bool) {
    if with_score {
        reply.pair();
    }
    reply.bulk(&member.name);
    if with_score {
        reply.double(member.score);
    }
}

fn write_score(reply: &mut Reply<'_>, score: Option<f64>) {
    match score {
        Some(score) => reply.double(score),
        None => reply.null(),
    }
}

/// `ZCARD key`
fn zcard(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.unsigned(read(reader, args.at(1))?.len());
    Ok(())
}

/// `ZSCORE key member`, and the elements of the reply of `ZMSCORE`
fn write_scores(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let set = read(reader, args.at(1))?;
    for name in args.from(2) {
        write_score(reply, set.score(reader, name)?);
    }
    Ok(())
}

/// `ZMSCORE key member [member ...]`
fn zmscore(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.array(args.len() - 2);
    write_scores(reader, args, reply)
}

/// `ZRANK key member [WITHSCORE]` and `ZREVRANK key member [WITHSCORE]`
fn rank(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    direction: Direction,
) -> Result {
    if args.len() > 4 {
        return refuse(Arity(if direction == Forward { "zrank" } else { "zrevrank" }.into()));
    }
    let with_score = args.is(3, "withscore");
    refuse_if(args.len() == 4 && !with_score, Syntax)?;

    let set = read(reader, args.at(1))?;
    let Some(score) = set.score(reader, args.at(2))? else {
        if with_score {
            reply.null_array();
        } else {
            reply.null();
        }
        return Ok(());
    };

    let rank = set.rank(reader, score, args.at(2))?;
    let rank = if direction == Forward { rank } else { set.len() - 1 - rank };
    if with_score {
        reply.array(2);
        reply.unsigned(rank);
        reply.double(score);
    } else {
        reply.unsigned(rank);
    }
    Ok(())
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
fn zrandmember(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (count, with_scores) = Sample::parse(args, "withscores")?;
    let set = read(reader, args.at(1))?;
    let sample = Sample::new(reader.random.clone(), set.len(), count);
    sample.begin_reply(reply, args.len() == 2, with_scores)?;
    for rank in sample {
        write_member(reply, &set.at(reader, rank)?, with_scores);
        reply.check_limit()?;
    }
    Ok(())
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count]`
fn zscan(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let cursor = u32::try_from(ScanOptions::cursor(args.at(2))?).unwrap_or(u32::MAX);
    let set = read(reader, args.at(1))?;
    if set.is_empty() {
        return write_page(reply, 0, &[]);
    }

    let options = ScanOptions::parse(args.rest(3), Some(Kind::SortedSet))?;
    let mut members = Vec::new();
    let mut next = 0;
    if set.len() <= SCAN_AT_ONCE_MAX {
        members = set.iter(reader).collect::<Result<_>>()?;
    } else {
        let mut len = 0;
        let mut last = cursor;
        for item in set.scan(reader, cursor) {
            let (here, member) = item?;
            let is_full = members.len() >= options.count || ScanOptions::is_full(len);
            // Members with the same cursor must be returned together.
            let Some(member) = member.filter(|_| !is_full || here == last) else {
                next = here;
                break;
            };
            len += member.name.len();
            last = here;
            members.push(member);
        }
    }

    let mut matching = Vec::new();
    for member in members {
        matching.extend(options.matches(reader, &member.name)?.then_some(member));
    }
    let members = matching;
    let scores: Vec<_> = members.iter().map(|member| format_double(member.score)).collect();
    let pairs = members.iter().zip(&scores).map(|(member, score)| [&member.name, score.as_bytes()]);
    write_page(reply, next.into(), &pairs.flatten().collect::<Vec<_>>())
}

/// The options of `ZADD` and `GEOADD`.
pub(crate) struct AddOptions {
    pub(crate) nx: bool,
    pub(crate) xx: bool,
    pub(crate) gt: bool,
    pub(crate) lt: bool,
    /// Count changed members in the reply, and not only new ones.
    pub(crate) ch: bool,
    pub(crate) incr: bool,
}

impl AddOptions {
    /// Parses the options, and returns them with the scores and members that follow.
    fn parse(args: Args<'_>, incr: bool) -> Result<(Self, Args<'_>), CommandError> {
        let mut rest = args.rest(2);
        let [nx, xx, gt, lt, ch, has_incr] =
            rest.take_flags(["nx", "xx", "gt", "lt", "ch", "incr"]);
        let incr = incr || has_incr;
        let error = if rest.is_empty() || rest.len() % 2 == 1 {
            "ERR syntax error"
        } else if nx && xx {
            "ERR XX and NX options at the same time are not compatible"
        } else if nx && (gt || lt) || gt && lt {
            "ERR GT, LT, and/or NX options at the same time are not compatible"
        } else if incr && rest.len() > 2 {
            "ERR INCR option supports a single increment-element pair"
        } else {
            return Ok((Self { nx, xx, gt, lt, ch, incr }, rest));
        };
        refuse(error)
    }

    /// Returns the new score of a member, or `None` if an option prevents the change.
    fn new_score(&self, before: Option<f64>, given: f64) -> Result<Option<f64>, CommandError> {
        let Some(before) = before else { return Ok((!self.xx).then_some(given)) };
        let after = if self.incr { before + given } else { given };
        refuse_if(after.is_nan() && !self.nx, "ERR resulting score is not a number (NaN)")?;
        let is_prevented = self.nx || self.gt && after <= before || self.lt && after >= before;
        Ok((!is_prevented).then_some(after))
    }
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]` and `ZINCRBY`
fn add(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>, incr: bool) -> Result {
    let (options, pairs) = AddOptions::parse(args, incr)?;
    let scores = pairs.from(0).step_by(2).map(numbers::double).collect::<Result<Vec<_>, _>>()?;
    add_members(apply, args.at(1), &options, pairs.from(1).step_by(2).zip(scores), reply)
}

/// Adds members to the sorted set under `key`, or changes their scores.
pub(crate) fn add_members<'a>(
    apply: &mut Apply<'_>,
    key: &[u8],
    options: &AddOptions,
    members: impl Iterator<Item = (&'a [u8], f64)>,
    reply: &mut Reply<'_>,
) -> Result {
    let (key, mut set) = open(apply, key)?;
    let len = set.len();
    let mut changed = 0;
    let mut after = None;
    for (name, score) in members {
        let before = set.score(apply, name)?;
        after = options.new_score(before, score)?;
        if let Some(score) = after.filter(|score| Some(*score) != before) {
            set.update(apply, name, before, score)?;
            changed += 1;
        }
    }
    if options.incr {
        write_score(reply, after);
    } else {
        reply.unsigned(if options.ch { changed } else { set.len() - len });
    }
    if changed == 0 {
        return Ok(());
    }
    save(apply, &key, set, if options.incr { "zincr" } else { "zadd" })
}

/// `ZREM key member [member ...]`
fn zrem(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut set) = open(apply, args.at(1))?;
    let len = set.len();
    for name in args.from(2) {
        set.remove(apply, name)?;
    }
    reply.unsigned(len - set.len());
    if set.len() == len { Ok(()) } else { save(apply, &key, set, "zrem") }
}

/// Removes and returns up to `count` members, starting with the lowest if `direction` is forward.
pub(super) fn pop_members(
    apply: &mut Apply<'_>,
    key: &KeyState,
    mut set: SortedSet,
    direction: Direction,
    count: u64,
) -> Result<Vec<Member>> {
    let len = set.len();
    let count = count.min(set.len());
    let (ranks, event) =
        if direction == Forward { (0..count, "zpopmin") } else { (len - count..len, "zpopmax") };
    let members = set.drain(apply, ranks, direction)?;
    if count > 0 {
        save(apply, key, set, event)?;
    }
    Ok(members)
}

/// `ZPOPMIN key [count]` and `ZPOPMAX key [count]`
fn pop(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    direction: Direction,
) -> Result {
    refuse_if(args.len() > 3, Syntax)?;
    let count = args.get(2).map(numbers::count).transpose()?;
    let (key, set) = open(apply, args.at(1))?;
    let members = pop_members(apply, &key, set, direction, count.unwrap_or(1))?;
    if let (None, [member]) = (count, &members[..]) {
        // Without a count, the pair is not nested even in RESP3.
        reply.array(2);
        reply.bulk(&member.name);
        reply.double(member.score);
    } else {
        reply.pairs(members.len());
        for member in &members {
            write_member(reply, member, true);
        }
    }
    Ok(())
}

/// `ZMPOP numkeys key [key ...] MIN | MAX [COUNT count]`
pub(super) fn zmpop(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let pop = MultiPop::parse(args, ["min", "max"])?;
    let found = first_key(apply, pop.keys, reply, Kind::SortedSet, 2)?;
    let Some((key, rows)) = found else { return Ok(()) };
    reply.array(pop.count.min(rows.len) as usize);
    let direction = if pop.is_first { Forward } else { Backward };
    for member in pop_members(apply, &key, rows.into(), direction, pop.count)? {
        reply.array(2);
        reply.bulk(&member.name);
        reply.double(member.score);
    }
    Ok(())
}
