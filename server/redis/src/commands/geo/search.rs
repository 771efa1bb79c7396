//! `GEOSEARCH`, `GEOSEARCHSTORE` and the `GEORADIUS` commands.

use strandline_engine::Direction::{self, Backward, Forward};

use super::point::{Point, Shape};
use super::{parse_point, parse_unit, write_distance, write_point};
use crate::commands::collections::sorted_set;
use crate::commands::prelude::*;
use crate::types::{Member, SortedSet};

/// The syntax of a search command, up to its options.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// `GEORADIUS key longitude latitude radius unit`
    Radius,
    /// `GEORADIUSBYMEMBER key member radius unit`
    ByMember,
    /// `GEOSEARCH key`
    Search,
    /// `GEOSEARCHSTORE destination key`
    SearchStore,
}

/// Returns the position of the destination of a `GEORADIUS` command whose options start at `START`.
pub(super) fn store_position<const START: usize>(args: Args<'_>) -> Vec<usize> {
    let mut position = None;
    let mut at = START;
    while at + 1 < args.len() {
        if args.is(at, "store") || args.is(at, "storedist") {
            at += 1;
            position = Some(at);
        }
        at += 1;
    }
    position.into_iter().collect()
}

#[derive(Default)]
struct Query<'a> {
    /// The centre. It is absent if it is a member of an index that does not exist.
    centre: Option<Point>,
    /// The shape, and the length of its unit in metres.
    area: Option<(Shape, f64)>,
    /// The order by distance.
    order: Option<Direction>,
    count: Option<usize>,
    /// Whether to stop at the first `count` matches, which need not be the nearest.
    takes_any: bool,
    with_distance: bool,
    with_hash: bool,
    with_position: bool,
    destination: Option<&'a [u8]>,
    stores_distance: bool,
    from_member: bool,
    from_position: bool,
}

fn parse_length(bytes: &[u8], name: &str) -> Result<f64> {
    numbers::double(bytes).or_else(|_| refuse(format!("ERR need numeric {name}")))
}

/// Parses `radius unit`.
fn parse_circle(radius: &[u8], unit: &[u8]) -> Result<(Shape, f64)> {
    let radius = parse_length(radius, "radius")?;
    refuse_if(radius < 0.0, "ERR radius cannot be negative")?;
    let unit = parse_unit(unit)?;
    Ok((Shape::Circle { radius: radius * unit }, unit))
}

/// Parses `width height unit`.
fn parse_rectangle([width, height, unit]: [&[u8]; 3]) -> Result<(Shape, f64)> {
    let width = parse_length(width, "width")?;
    let height = parse_length(height, "height")?;
    refuse_if(width < 0.0 || height < 0.0, "ERR height or width cannot be negative")?;
    let unit = parse_unit(unit)?;
    Ok((Shape::Rectangle { width: width * unit, height: height * unit }, unit))
}

/// Returns the position of a member, or `None` if the whole index is absent.
fn locate(store: &dyn Store, set: &SortedSet, name: &[u8]) -> Result<Option<Point>> {
    match set.score(store, name)? {
        None if !set.is_empty() => refuse("ERR could not decode requested zset member"),
        score => Ok(score.map(Point::from_score)),
    }
}

impl<'a> Query<'a> {
    fn parse(
        store: &dyn Store,
        set: &SortedSet,
        args: Args<'a>,
        form: Form,
        may_store: bool,
    ) -> Result<Self> {
        let mut query = Self::default();
        let mut rest = match form {
            Form::Radius => {
                query.centre = Some(parse_point(args.at(2), args.at(3))?);
                query.area = Some(parse_circle(args.at(4), args.at(5))?);
                args.rest(6)
            }
            Form::ByMember => {
                query.centre = locate(store, set, args.at(2))?;
                query.area =
                    query.centre.map(|_| parse_circle(args.at(3), args.at(4))).transpose()?;
                args.rest(5)
            }
            Form::Search => args.rest(2),
            Form::SearchStore => {
                query.destination = Some(args.at(1));
                args.rest(3)
            }
        };

        while !rest.is_empty() {
            if rest.take("withdist") {
                query.with_distance = true;
            } else if rest.take("withhash") {
                query.with_hash = true;
            } else if rest.take("withcoord") {
                query.with_position = true;
            } else if rest.take("any") {
                query.takes_any = true;
            } else if rest.take("asc") {
                query.order = Some(Forward);
            } else if rest.take("desc") {
                query.order = Some(Backward);
            } else if let Some(value) = rest.take_value("count") {
                let count = numbers::integer(value)?;
                refuse_if(count <= 0, "ERR COUNT must be > 0")?;
                query.count = Some(usize::try_from(count).unwrap_or(usize::MAX));
            } else if matches!(form, Form::Search | Form::SearchStore) {
                query.take_search_option(store, set, &mut rest)?;
            } else {
                query.stores_distance = rest.is(0, "storedist");
                let name = rest.take_value("store").or_else(|| rest.take_value("storedist"));
                query.destination = Some(name.filter(|_| may_store).ok_or(Syntax)?);
            }
        }

        query.validate(form)?;
        Ok(query)
    }

    /// Removes the first option, which must be one that only `GEOSEARCH` has.
    fn take_search_option(
        &mut self,
        store: &dyn Store,
        set: &SortedSet,
        args: &mut Args<'_>,
    ) -> Result {
        let is_circle = self.area.map(|(shape, _)| matches!(shape, Shape::Circle { .. }));
        if self.destination.is_some() && args.take("storedist") {
            self.stores_distance = true;
        } else if let Some(name) = args.take_value("frommember") {
            refuse_if(self.from_position, Syntax)?;
            self.centre = locate(store, set, name)?;
            self.from_member = true;
        } else if let Some([longitude, latitude]) = args.take_values("fromlonlat") {
            refuse_if(self.from_member, Syntax)?;
            self.centre = Some(parse_point(longitude, latitude)?);
            self.from_position = true;
        } else if let Some([radius, unit]) = args.take_values("byradius") {
            refuse_if(is_circle == Some(false), Syntax)?;
            self.area = Some(parse_circle(radius, unit)?);
        } else {
            let values = args.take_values("bybox").filter(|_| is_circle != Some(true));
            self.area = Some(parse_rectangle(values.ok_or(Syntax)?)?);
        }
        Ok(())
    }

    fn validate(&self, form: Form) -> Result {
        if self.destination.is_some() && self.detail_count() > 0 {
            let subject = match form {
                Form::SearchStore => "GEOSEARCHSTORE",
                _ => "STORE option in GEORADIUS",
            };
            return refuse(format!(
                "ERR {subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            ));
        }
        let missing = match form {
            Form::Radius | Form::ByMember => None,
            _ if !self.from_member && !self.from_position => Some("FROMMEMBER or FROMLONLAT"),
            _ => self.area.is_none().then_some("BYRADIUS and BYBOX"),
        };
        if let Some(options) = missing {
            let name = if form == Form::Search { "geosearch" } else { "geosearchstore" };
            return refuse(format!("ERR exactly one of {options} can be specified for {name}"));
        }
        if self.takes_any && self.count.is_none() {
            return refuse("ERR the ANY argument requires COUNT argument");
        }
        Ok(())
    }

    /// Returns the number of values that the reply has for each member besides its name.
    fn detail_count(&self) -> usize {
        [self.with_distance, self.with_hash, self.with_position].into_iter().map(usize::from).sum()
    }

    /// Returns the matching members, each with its distance in the unit of the query.
    fn run(&self, store: &dyn Store, set: &SortedSet) -> Result<Vec<(Member, f64)>> {
        let Some((centre, (shape, unit))) = self.centre.zip(self.area) else {
            return Ok(Vec::new());
        };
        let count = self.count.unwrap_or(usize::MAX);
        let mut found = Vec::new();
        store.budget().set_collecting(false);

        let rank = |score: u64| set.rank_of_score(store, score as f64, false);
        'search: for scores in shape.cover(centre) {
            for member in set.range(store, rank(scores.start)?..rank(scores.end)?, Forward) {
                let member = member?;
                let distance = shape.distance_within(centre, Point::from_score(member.score));
                let Some(distance) = distance else { continue };
                store.budget().count_bytes(size_of::<(Member, f64)>())?;
                store.budget().hold(member.name.len())?;
                found.push((member, distance / unit));
                if self.takes_any && found.len() == count {
                    break 'search;
                }
            }
        }
        match self.order.or((self.count.is_some() && !self.takes_any).then_some(Forward)) {
            Some(Forward) => found.sort_by(|a, b| a.1.total_cmp(&b.1)),
            Some(Backward) => found.sort_by(|a, b| b.1.total_cmp(&a.1)),
            None => {}
        }
        found.truncate(count);
        Ok(found)
    }

    fn write_matches(&self, reply: &mut Reply<'_>, found: &[(Member, f64)]) {
        reply.array(found.len());
        for (member, distance) in found {
            if self.detail_count() > 0 {
                reply.array(1 + self.detail_count());
            }
            reply.bulk(&member.name);
            if self.with_distance {
                write_distance(reply, *distance);
            }
            if self.with_hash {
                reply.integer(member.score as i64);
            }
            if self.with_position {
                write_point(reply, Point::from_score(member.score));
            }
        }
    }
}

/// Executes a search command that cannot store its result.
pub(super) fn read(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    form: Form,
) -> Result {
    let set = sorted_set::read(reader, args.at(1))?;
    let query = Query::parse(reader, &set, args, form, false)?;
    query.write_matches(reply, &query.run(reader, &set)?);
    Ok(())
}

/// Executes a search command that can store its result.
pub(super) fn write(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    form: Form,
) -> Result {
    let (source, event) = match form {
        Form::SearchStore => (args.at(2), "geosearchstore"),
        _ => (args.at(1), "georadiusstore"),
    };
    let (_, set) = sorted_set::open(apply, source)?;
    let query = Query::parse(apply, &set, args, form, true)?;
    let found = query.run(apply, &set)?;
    let Some(destination) = query.destination else {
        query.write_matches(reply, &found);
        return Ok(());
    };
    let members = found.into_iter().map(|(member, distance)| Member {
        score: if query.stores_distance { distance } else { member.score },
        ..member
    });
    sorted_set::store(apply, destination, members.collect(), event, reply)
}
