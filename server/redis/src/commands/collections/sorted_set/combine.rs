//! The union, intersection and difference of sorted sets. A plain set counts as a sorted set whose
//! scores are all 1.

use std::collections::HashMap;

use super::{begin_members, write_member};
use crate::commands::collections::{Operation, parse_cardinality_limit};
use crate::commands::prelude::*;
use crate::types::{Collection, Dictionary, Member, SortedSet};

enum Set {
    Plain(Dictionary),
    Sorted(SortedSet),
}

/// One operand with its weight.
struct Input {
    set: Set,
    weight: f64,
}

impl Input {
    /// Opens the keys in `numkeys key [key ...]`, and returns them with the remaining arguments.
    fn open_all<'a>(
        reader: &mut Reader<'_>,
        args: Args<'a>,
        name: &str,
    ) -> Result<(Vec<Self>, Args<'a>)> {
        let count = usize::try_from(numbers::integer(args.at(0))?).unwrap_or(0);
        if count == 0 {
            return refuse(format!("ERR at least 1 input key is needed for '{name}' command"));
        }
        refuse_if(count >= args.len(), Syntax)?;
        reader.budget().set_collecting(false);

        let inputs = args.from(1).take(count).map(|key| {
            let head = reader.find(key)?;
            let len = head.as_ref().map_or(0, |head| head.payload().len());
            reader.budget().count_bytes(size_of::<Self>() + len)?;
            reader.budget().hold(len)?;

            let set = match head.as_ref() {
                Some(head) if head.kind() == Kind::Set => {
                    Set::Plain(Collection::open(Some(head), Kind::Set)?.into())
                }
                head => Set::Sorted(Collection::open(head, Kind::SortedSet)?.into()),
            };
            Ok(Self { set, weight: 1.0 })
        });
        Ok((inputs.collect::<Result<_>>()?, args.rest(1 + count)))
    }

    fn len(&self) -> u64 {
        match &self.set {
            Set::Plain(set) => set.len(),
            Set::Sorted(set) => set.len(),
        }
    }

    /// Returns the weighted score of a member.
    fn score(&self, store: &dyn Store, name: &[u8]) -> Result<Option<f64>> {
        let score = match &self.set {
            Set::Plain(set) => set.contains(store, name)?.then_some(1.0),
            Set::Sorted(set) => set.score(store, name)?,
        };
        Ok(score.map(|score| score * self.weight))
    }

    /// Returns all members with their weighted scores.
    fn iter<'a>(&'a self, store: &'a dyn Store) -> impl Iterator<Item = Result<Member>> + 'a {
        let members: Box<dyn Iterator<Item = Result<Member>>> = match &self.set {
            Set::Sorted(set) => Box::new(set.iter(store)),
            Set::Plain(set) => Box::new(
                set.iter(store).map(|item| Ok(Member { name: item?.name().to_vec(), score: 1.0 })),
            ),
        };
        members.map(|member| {
            let member = member?;
            Ok(Member { score: nan_as_zero(member.score * self.weight), ..member })
        })
    }
}

fn nan_as_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// Combines the score so far with the score from the next input.
type Aggregate = fn(f64, f64) -> f64;

const SUM: Aggregate = |one, other| nan_as_zero(one + other);

/// Parses the options, sets the weights, and returns the aggregate and whether to reply with
/// scores.
fn parse_options(
    mut args: Args<'_>,
    inputs: &mut [Input],
    operation: Operation,
    stores: bool,
) -> Result<(Aggregate, bool), CommandError> {
    let is_weighted = operation != Operation::Difference;
    let mut aggregate = SUM;
    let mut with_scores = false;

    while !args.is_empty() {
        if is_weighted && args.is(0, "weights") && args.len() > inputs.len() {
            for (input, weight) in inputs.iter_mut().zip(args.from(1)) {
                input.weight = numbers::double(weight)
                    .map_err(|_| CommandError::other("ERR weight value is not a float"))?;
            }
            args = args.rest(1 + inputs.len());
        } else if is_weighted && args.is(0, "aggregate") {
            let all: [(_, Aggregate); 3] = [("sum", SUM), ("min", f64::min), ("max", f64::max)];
            aggregate = args.choice(1, all).ok_or(Syntax)?;
            args = args.rest(2);
        } else if !stores && args.take("withscores") {
            with_scores = true;
        } else {
            return refuse(Syntax);
        }
    }
    Ok((aggregate, with_scores))
}

fn union(store: &dyn Store, inputs: &[Input], aggregate: Aggregate) -> Result<Vec<Member>> {
    let mut scores = HashMap::new();
    for member in inputs.iter().flat_map(|input| input.iter(store)) {
        let Member { name, score } = member?;
        if let Some(sum) = scores.get_mut(&name) {
            *sum = aggregate(*sum, score);
        } else {
            store.budget().count_bytes(ELEMENT_OVERHEAD)?;
            store.budget().hold(name.len())?;
            scores.insert(name, score);
        }
    }
    Ok(scores.into_iter().map(|(name, score)| Member { name, score }).collect())
}

/// Returns the members of the first input that are in all of the others for an intersection, or in
/// none of them for a difference.
fn filter<'a>(
    store: &'a dyn Store,
    inputs: &'a [Input],
    operation: Operation,
    aggregate: Aggregate,
) -> impl Iterator<Item = Result<Member>> + 'a {
    let members = inputs[0].iter(store).map(move |member| {
        let mut member = member?;
        for other in &inputs[1..] {
            match (other.score(store, &member.name)?, operation == Operation::Difference) {
                (Some(score), false) => member.score = aggregate(member.score, score),
                (None, true) => {}
                _ => return Ok(None),
            }
        }
        Ok(Some(member))
    });
    members.filter_map(Result::transpose)
}

/// Evaluates `numkeys key [key ...] [option ...]`. Returns the members in order, and whether
/// `WITHSCORES` was given.
fn evaluate(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    operation: Operation,
    name: &str,
) -> Result<(Vec<Member>, bool)> {
    let (mut inputs, options) = Input::open_all(reader, args, name)?;
    let stores = name.ends_with("store");
    let (aggregate, with_scores) = parse_options(options, &mut inputs, operation, stores)?;
    // Redis starts with the smallest input, and the order affects how sums are rounded.
    if operation != Operation::Difference {
        inputs.sort_by_key(Input::len);
    }
    let mut members = match operation {
        Operation::Union => union(reader, &inputs, aggregate)?,
        _ => {
            let members = filter(reader, &inputs, operation, aggregate);
            reader.budget().collect(members, |member| member.name.len())?
        }
    };
    // Adding zero turns negative zero into zero.
    for member in &mut members {
        member.score += 0.0;
    }
    members.sort_by(|one, other| one.score.total_cmp(&other.score).then(one.name.cmp(&other.name)));
    Ok((members, with_scores))
}

/// `ZUNION numkeys key [key ...] [WEIGHTS weight ...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]`,
/// `ZINTER` and `ZDIFF`
pub(super) fn read(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    operation: Operation,
    name: &str,
) -> Result {
    let (members, with_scores) = evaluate(reader, args.rest(1), operation, name)?;
    begin_members(reply, members.len(), with_scores);
    for member in &members {
        write_member(reply, member, with_scores);
    }
    Ok(())
}

/// `ZUNIONSTORE destination numkeys key [key ...] [option ...]`, `ZINTERSTORE` and `ZDIFFSTORE`
pub(super) fn store(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    operation: Operation,
    name: &'static str,
) -> Result {
    let (members, _) = apply.read(|reader| evaluate(reader, args.rest(2), operation, name))?;
    super::store(apply, args.at(1), members, name, reply)
}

/// `ZINTERCARD numkeys key [key ...] [LIMIT limit]`
pub(super) fn zintercard(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (mut inputs, options) = Input::open_all(reader, args.rest(1), "zintercard")?;
    let limit = usize::try_from(parse_cardinality_limit(options)?).unwrap_or(usize::MAX);
    inputs.sort_by_key(Input::len);
    let mut members = filter(reader, &inputs, Operation::Intersection, SUM).take(limit);
    reply.count(members.try_fold(0, |count, member| member.map(|_| count + 1))?);
    Ok(())
}
