//! Points on the Earth, and their keys in a range index.
//!
//! A key holds a band of latitude about 5 km high, then the longitude, then the rest of the
//! latitude. A circle is therefore covered by one or two ranges of keys in each band.

use std::ops::RangeInclusive;

use pontoon_module::Error;
use pontoon_resp::number::parse_f64;

use crate::arguments;

/// The radius that Redis uses, in meters.
const EARTH_RADIUS: f64 = 6_372_797.560_856;
const LATITUDE_MAX: f64 = 85.051_128_78;
/// The number of bits of latitude within a band.
const FINE_BITS: u32 = 20;
const FINE_MASK: u64 = (1 << FINE_BITS) - 1;
const UNITS: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("mi", 1609.34), ("ft", 0.3048)];

/// Maps degrees from `-max..=max` to 32 bits. Values outside that range saturate.
fn quantize(degrees: f64, max: f64) -> u64 {
    u64::from(((degrees + max) / (2.0 * max) * f64::from(u32::MAX)).round() as u32)
}

fn degrees(quantized: u64, max: f64) -> f64 {
    f64::from(quantized as u32) / f64::from(u32::MAX) * 2.0 * max - max
}

fn first_key(band: u64, longitude: f64) -> u64 {
    (band << 32 | quantize(longitude, 180.0)) << FINE_BITS
}

#[derive(Clone, Copy)]
pub(crate) struct Point {
    longitude: f64,
    latitude: f64,
}

impl Point {
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<Point> {
        (longitude.abs() <= 180.0 && latitude.abs() <= LATITUDE_MAX).then_some(Point {
            longitude,
            latitude,
        })
    }

    /// Parses a longitude and a latitude that a comma or a space separates.
    pub(crate) fn parse(text: &[u8]) -> Option<Point> {
        let mut parts = text
            .split(|byte| b", ".contains(byte))
            .filter(|part| !part.is_empty());
        let point = Point::new(parse_f64(parts.next()?)?, parse_f64(parts.next()?)?);
        point.filter(|_| parts.next().is_none())
    }

    pub(crate) fn key(self) -> u64 {
        let latitude = quantize(self.latitude, 90.0);
        first_key(latitude >> FINE_BITS, self.longitude) | (latitude & FINE_MASK)
    }

    fn from_key(key: u64) -> Point {
        let band = key >> (32 + FINE_BITS);
        Point {
            longitude: degrees(key >> FINE_BITS, 180.0),
            latitude: degrees(band << FINE_BITS | (key & FINE_MASK), 90.0),
        }
    }

    /// The great-circle distance in meters.
    pub(crate) fn distance(self, other: Point) -> f64 {
        let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
        let scale = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        let sum = haversine(self.latitude - other.latitude)
            + scale * haversine(self.longitude - other.longitude);
        2.0 * EARTH_RADIUS * sum.sqrt().min(1.0).asin()
    }
}

pub(crate) struct Circle {
    center: Point,
    meters: f64,
}

impl Circle {
    pub(crate) fn new(
        longitude: f64,
        latitude: f64,
        radius: f64,
        unit: &[u8],
    ) -> Result<Circle, Error> {
        let center =
            Point::new(longitude, latitude).ok_or(Error::new("Invalid GeoFilter lat/lon"))?;
        if radius < 0.0 {
            return Err(Error::new("Invalid GeoFilter radius"));
        }

        Ok(Circle {
            // The center is rounded like an indexed point, so that it always finds itself.
            center: Point::from_key(center.key()),
            meters: radius * arguments::choice("the unit", unit, &UNITS)?.1,
        })
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        self.center.distance(Point::from_key(key)) <= self.meters
    }

    /// Ranges that include the key of every point in the circle.
    pub(crate) fn cover(&self) -> Vec<RangeInclusive<u64>> {
        let Point {
            longitude,
            latitude,
        } = self.center;
        let angle = self.meters / EARTH_RADIUS;
        let height = angle.to_degrees();
        let width = if latitude.abs() + height >= 90.0 {
            180.0
        } else {
            (angle.sin() / latitude.to_radians().cos())
                .min(1.0)
                .asin()
                .to_degrees()
        };

        let south = quantize(latitude - height, 90.0) >> FINE_BITS;
        let north = quantize(latitude + height, 90.0) >> FINE_BITS;
        let mut ranges = Vec::new();
        // A circle that crosses the antimeridian continues on the other side.
        for turn in [-360.0, 0.0, 360.0] {
            let west = longitude - width + turn;
            let east = longitude + width + turn;
            if west <= 180.0 && east >= -180.0 {
                let span = |band| first_key(band, west)..=first_key(band, east) | FINE_MASK;
                ranges.extend((south..=north).map(span));
            }
        }
        ranges
    }
}
