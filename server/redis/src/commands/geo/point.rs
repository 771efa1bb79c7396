//! Coordinates, their encoding as scores, and distances on a sphere.
//!
//! A score is a geohash of 52 bits: the cell numbers of the longitude and the latitude, with their
//! bits interleaved. All cells inside a larger cell therefore form one range of scores.
//!
//! Distances can be stored, so every replica must compute the same bits. The trigonometric
//! functions therefore come from the `libm` crate and not from the platform.

use std::f64::consts::FRAC_PI_2;
use std::ops::Range;

use libm::{asin, cos, sin};

/// The number of bits in the cell number of each coordinate.
const CELL_BITS: u32 = 26;
const CELLS: f64 = (1 << CELL_BITS) as f64;
const LONGITUDE_MAX: f64 = 180.0;
/// The limit of the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
/// The radius of the earth in metres, as Redis assumes it.
const EARTH_RADIUS: f64 = 6_372_797.560_856;

/// A position in degrees.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Point {
    pub(super) fn is_valid(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    /// Returns the centre of the cell that a score names.
    pub(super) fn from_score(score: f64) -> Self {
        let centre = |bits: u64, max: f64| {
            let cell = (0..32).fold(0, |cell, bit| cell | (bits >> (2 * bit) & 1) << bit);
            let edge = |cell: u64| -max + cell as f64 / CELLS * (2.0 * max);
            ((edge(cell) + edge(cell + 1)) / 2.0).clamp(-max, max)
        };
        // `ZADD` can store a score that is no geohash. This converts it as Redis does on x86-64.
        let bits = match score {
            ..0.0 => score as i64 as u64,
            _ if score >= u64::MAX as f64 => 0,
            _ => score as u64,
        };
        Self { longitude: centre(bits >> 1, LONGITUDE_MAX), latitude: centre(bits, LATITUDE_MAX) }
    }

    pub(super) fn score(self) -> f64 {
        self.geohash(LATITUDE_MAX) as f64
    }

    fn geohash(self, latitude_max: f64) -> u64 {
        interleave(cell(self.longitude, LONGITUDE_MAX), cell(self.latitude, latitude_max))
    }

    /// Returns the standard geohash, which covers latitudes up to 90 degrees. As in Redis, it has
    /// eleven characters, of which the last is always `0`.
    pub(super) fn geohash_text(self) -> Vec<u8> {
        const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = self.geohash(90.0);
        let digits = (1..=10).map(|at| ALPHABET[(bits >> (2 * CELL_BITS - 5 * at)) as usize % 32]);
        digits.chain(*b"0").collect()
    }

    /// Returns the great-circle distance in metres, by the haversine formula.
    pub(super) fn distance(self, other: Self) -> f64 {
        let from = self.latitude.to_radians();
        let to = other.latitude.to_radians();
        let across = sin((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0);
        if across == 0.0 {
            return EARTH_RADIUS * (to - from).abs();
        }
        let along = sin((to - from) / 2.0);
        let haversine = along * along + cos(from) * cos(to) * across * across;
        2.0 * EARTH_RADIUS * asin(haversine.sqrt().min(1.0))
    }
}

/// Returns the number of the cell that contains a coordinate between `-max` and `max`.
fn cell(degrees: f64, max: f64) -> i64 {
    ((degrees + max) / (2.0 * max) * CELLS).floor() as i64
}

fn interleave(longitude: i64, latitude: i64) -> u64 {
    let spread =
        |cell: i64| (0..32).fold(0, |bits, bit| bits | (cell as u64 >> bit & 1) << (2 * bit));
    spread(longitude) << 1 | spread(latitude)
}

/// An area around a centre. Lengths are in metres.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl Shape {
    /// Returns the distance of a point from the centre, if the point is inside the shape.
    pub(super) fn distance_within(self, centre: Point, point: Point) -> Option<f64> {
        let distance = centre.distance(point);
        let is_inside = match self {
            Self::Circle { radius } => distance <= radius,
            Self::Rectangle { width, height } => {
                let corner = Point { longitude: centre.longitude, latitude: point.latitude };
                corner.distance(centre) <= height / 2.0 && point.distance(corner) <= width / 2.0
            }
        };
        is_inside.then_some(distance)
    }

    /// Returns disjoint, ascending ranges of scores that contain every point inside the shape.
    pub(super) fn cover(self, centre: Point) -> Vec<Range<u64>> {
        let (across, along) = match self {
            Self::Circle { radius } => (radius, radius),
            Self::Rectangle { width, height } => (width / 2.0, height / 2.0),
        };
        let reach = (along / EARTH_RADIUS).to_degrees();
        let [south, north] =
            [-reach, reach].map(|step| (centre.latitude + step).clamp(-LATITUDE_MAX, LATITUDE_MAX));
        // A distance spans the most longitude at the latitude that is closest to a pole.
        let polar = south.abs().max(north.abs()).to_radians();
        let ratio = sin((across / EARTH_RADIUS / 2.0).min(FRAC_PI_2)) / cos(polar);
        let reach = 2.0 * asin(ratio.min(1.0)).to_degrees();

        // One more cell on each side absorbs rounding errors.
        let cells = |low, high, max| (cell(low, max) - 1, cell(high, max) + 1);
        let (west, east) = cells(centre.longitude - reach, centre.longitude + reach, LONGITUDE_MAX);
        let (south, north) = cells(south, north, LATITUDE_MAX);
        // Merge cells until at most four are needed in each direction.
        let is_coarse = |shift: &u32| (east - west).max(north - south) >> shift < 3;
        let shift = (0..CELL_BITS).find(is_coarse).unwrap_or(CELL_BITS);
        let count = 1 << (CELL_BITS - shift);
        let mut starts = Vec::new();
        for column in west >> shift..=east >> shift {
            for row in (south >> shift).max(0)..=(north >> shift).min(count - 1) {
                starts.push(interleave(column.rem_euclid(count), row) << (2 * shift));
            }
        }
        starts.sort_unstable();
        starts.dedup();
        // A coordinate that equals its maximum has a cell number with one more bit.
        let edges = 1 << (2 * CELL_BITS)..1 << (2 * CELL_BITS + 2);
        starts.into_iter().map(|start| start..start + (1 << (2 * shift))).chain([edges]).collect()
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::random::Random;

    use super::*;

    #[test]
    fn the_cover_contains_every_point_of_the_shape() {
        let mut random = Random::new(1);
        let mut unit = || random.below(2_000_001) as f64 / 1e6 - 1.0;
        for round in 0..5_000 {
            let centre = Point { longitude: unit() * 180.0, latitude: unit() * LATITUDE_MAX };
            let spread = [360.0, 20.0, 0.1, 0.0001][round % 4];
            let longitude = (centre.longitude + unit() * spread + 180.0).rem_euclid(360.0) - 180.0;
            let latitude = (centre.latitude + unit() * spread).clamp(-LATITUDE_MAX, LATITUDE_MAX);
            let score = Point { longitude, latitude }.score();
            let point = Point::from_score(score);
            let corner = Point { longitude: centre.longitude, ..point };
            let (width, height) = (2.0 * point.distance(corner), 2.0 * corner.distance(centre));
            let radius = centre.distance(point);
            for shape in [Shape::Circle { radius }, Shape::Rectangle { width, height }] {
                assert!(shape.distance_within(centre, point).is_some());
                let is_covered =
                    shape.cover(centre).iter().any(|one| one.contains(&(score as u64)));
                assert!(is_covered, "{shape:?} around {centre:?} misses {point:?}");
            }
        }
    }
}
