//! Geospatial commands. An index is a sorted set whose scores encode [positions](point).

mod point;
mod search;

use super::collections::sorted_set::{self, AddOptions};
use super::table::row::ONE;
use crate::commands::prelude::*;
use point::Point;
use search::Form::{ByMember, Radius, Search, SearchStore};
use search::{read as find, write as find_and_store};

const RADIUS_KEYS: Keys = ONE.and(search::store_position::<6>);
const BY_MEMBER_KEYS: Keys = ONE.and(search::store_position::<5>);

pub(crate) const COMMANDS: &[Command] = commands! {
    "geopos" -2 READ ONE "geo" Read(geopos), LooksUpMembers;
    "geohash" -2 READ ONE "geo" Read(geohash), LooksUpMembers;
    "geodist" -4 READ ONE "geo" Read(geodist);
    "geosearch" -7 READ ONE "geo" Read(with!(find, Search));
    "georadius_ro" -6 READ ONE "geo" Read(with!(find, Radius));
    "georadiusbymember_ro" -5 READ ONE "geo" Read(with!(find, ByMember));
    "geoadd" -5 WRITE ONE "geo" write(geoadd);
    "geosearchstore" -8 WRITE TWO "geo" write(with!(find_and_store, SearchStore));
    "georadius" -6 WRITE RADIUS_KEYS "geo" write(with!(find_and_store, Radius));
    "georadiusbymember" -5 WRITE BY_MEMBER_KEYS "geo" write(with!(find_and_store, ByMember));
};

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<Point, CommandError> {
    let longitude = numbers::double(longitude)?;
    let latitude = numbers::double(latitude)?;
    let point = Point { longitude, latitude };
    if !point.is_valid() {
        return refuse(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"));
    }
    Ok(point)
}

/// Parses the name of a unit and returns its length in metres.
fn parse_unit(name: &[u8]) -> Result<f64, CommandError> {
    match &name.to_ascii_lowercase()[..] {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => refuse("ERR unsupported unit provided. please use M, KM, FT, MI"),
    }
}

fn write_point(reply: &mut Reply<'_>, point: Point) {
    reply.array(2);
    for degrees in [point.longitude, point.latitude] {
        reply.double_text(format!("{degrees:.17}").trim_end_matches('0').trim_end_matches('.'));
    }
}

fn write_distance(reply: &mut Reply<'_>, distance: f64) {
    reply.bulk(format!("{distance:.4}").as_bytes());
}

/// `GEOADD key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]`
fn geoadd(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut rest = args.rest(2);
    let [nx, xx, ch] = rest.take_flags(["nx", "xx", "ch"]);
    refuse_if(rest.is_empty() || !rest.len().is_multiple_of(3) || nx && xx, Syntax)?;
    let points = (0..rest.len()).step_by(3).map(|at| parse_point(rest.at(at), rest.at(at + 1)));
    let points = points.collect::<Result<Vec<_>, _>>()?;

    let options = AddOptions { nx, xx, ch, gt: false, lt: false, incr: false };
    let members = rest.from(2).step_by(3).zip(points.into_iter().map(Point::score));
    sorted_set::add_members(apply, args.at(1), &options, members, reply)
}

/// Returns the positions of members of the index that argument 1 names.
fn positions<'a>(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    names: impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<Option<Point>>> {
    let set = sorted_set::read(reader, args.at(1))?;
    names.map(|name| Ok(set.score(reader, name)?.map(Point::from_score))).collect()
}

/// `GEOPOS key [member ...]`
fn geopos(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.array(args.len() - 2);
    for point in positions(reader, args, args.from(2))? {
        match point {
            Some(point) => write_point(reply, point),
            None => reply.null_array(),
        }
    }
    Ok(())
}

/// `GEOHASH key [member ...]`
fn geohash(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.array(args.len() - 2);
    for point in positions(reader, args, args.from(2))? {
        reply.bulk_or_null(point.map(Point::geohash_text).as_deref());
    }
    Ok(())
}

/// `GEODIST key member member [M | KM | FT | MI]`
fn geodist(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    refuse_if(args.len() > 5, Syntax)?;
    let unit = args.get(4).map_or(Ok(1.0), parse_unit)?;
    match positions(reader, args, args.from(2).take(2))?[..] {
        [Some(from), Some(to)] => write_distance(reply, from.distance(to) / unit),
        _ => reply.null(),
    }
    Ok(())
}
