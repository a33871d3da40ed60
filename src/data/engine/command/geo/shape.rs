//! Distances and search areas.
//!
//! Invariants: the earth is modelled as a sphere, and floating-point operations run in the same
//! order as in Redis 7.2. The geohash cells from [`Shape::cells`] cover more than the search area,
//! so each candidate must be checked with [`Shape::distance`].

use super::cell::{Cell, Position, STEP_MAX, Span};

const EARTH_RADIUS_METRES: f64 = 6372797.560856;
/// Half the width of the Web Mercator map, in metres.
const MERCATOR_MAX: f64 = 20037726.37;
/// Radians in a degree.
pub(crate) const DEGREE: f64 = std::f64::consts::PI / 180.0;

/// Returns the distance in metres between two positions, by the haversine formula.
pub(super) fn distance(a: Position, b: Position) -> f64 {
    let v = ((b.longitude * DEGREE - a.longitude * DEGREE) / 2.0).sin();
    if v == 0.0 {
        return along_meridian(a.latitude, b.latitude);
    }
    let from = a.latitude * DEGREE;
    let to = b.latitude * DEGREE;
    let u = ((to - from) / 2.0).sin();
    let square = u * u + from.cos() * to.cos() * v * v;
    2.0 * EARTH_RADIUS_METRES * square.sqrt().asin()
}

fn along_meridian(from: f64, to: f64) -> f64 {
    EARTH_RADIUS_METRES * (to * DEGREE - from * DEGREE).abs()
}

/// The dimensions of a search area, in the request's unit.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Size {
    Radius(f64),
    Box { width: f64, height: f64 },
}

/// A circular or rectangular search area.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shape {
    pub center: Position,
    pub size: Size,
    /// The number of metres per unit of `size`.
    pub unit: f64,
}

impl Shape {
    /// Returns the distance in metres from the center to `to`, or `None` if `to` is outside the
    /// shape.
    pub(super) fn distance(&self, to: Position) -> Option<f64> {
        let center = self.center;
        match self.size {
            Size::Radius(radius) => {
                let metres = distance(center, to);
                (metres <= radius * self.unit).then_some(metres)
            }
            Size::Box { width, height } => {
                if along_meridian(to.latitude, center.latitude) > height * self.unit / 2.0 {
                    return None;
                }
                let beside = Position {
                    longitude: center.longitude,
                    latitude: to.latitude,
                };
                if distance(to, beside) > width * self.unit / 2.0 {
                    return None;
                }
                Some(distance(center, to))
            }
        }
    }

    /// Returns the geohash cells that cover the shape, in search order. For a large shape, the list
    /// may contain duplicates.
    pub(super) fn cells(&self) -> Vec<Cell> {
        let Position {
            longitude,
            latitude,
        } = self.center;
        let (half_width, half_height, reach) = match self.size {
            Size::Radius(radius) => (radius, radius, radius),
            Size::Box { width, height } => {
                let w = width / 2.0;
                let h = height / 2.0;
                (w, h, (w * w + h * h).sqrt())
            }
        };

        let angle = self.unit * half_width / EARTH_RADIUS_METRES;
        let latitude_delta = (self.unit * half_height / EARTH_RADIUS_METRES) / DEGREE;
        // Meridians are closest together at the edge nearer to a pole.
        let edge = if latitude < 0.0 {
            latitude - latitude_delta
        } else {
            latitude + latitude_delta
        };
        let longitude_delta = (angle / (edge * DEGREE).cos()) / DEGREE;

        let around = |middle: f64, by: f64| Span {
            min: middle - by,
            max: middle + by,
        };
        let across = around(longitude, longitude_delta);
        let along = around(latitude, latitude_delta);
        cover(self.center, across, along, reach * self.unit)
    }
}

/// Returns the cell that contains `middle`, and the neighbors needed to cover the bounding box of
/// longitudes `across` and latitudes `along`. No part of the box is more than `reach` metres from
/// `middle`.
pub(super) fn cover(middle: Position, across: Span, along: Span, reach: f64) -> Vec<Cell> {
    let west = across.min;
    let east = across.max;
    let south = along.min;
    let north = along.max;

    let mut step = step_for(reach, middle.latitude);
    let mut center = Cell::around(middle, step);
    let beside = |east, north| center.neighbor(east, north).area();
    let too_small = beside(0, 1).1.max < north
        || beside(0, -1).1.min > south
        || beside(1, 0).0.max < east
        || beside(-1, 0).0.min > west;
    if step > 1 && too_small {
        step -= 1;
        center = Cell::around(middle, step);
    }

    let (longitudes, latitudes) = center.area();
    let is_outside = |x: i32, y: i32| {
        step >= 2
            && ((y < 0 && latitudes.min < south)
                || (y > 0 && latitudes.max > north)
                || (x < 0 && longitudes.min < west)
                || (x > 0 && longitudes.max > east))
    };
    const ORDER: [(i32, i32); 8] = [
        (0, 1),
        (0, -1),
        (1, 0),
        (-1, 0),
        (1, 1),
        (-1, 1),
        (1, -1),
        (-1, -1),
    ];

    let mut cells = vec![center];
    for (x, y) in ORDER {
        let cell = center.neighbor(x, y);
        // Redis skips a cell only if it equals the previous neighbor, not if it equals the center.
        let repeated = cells.len() > 1 && cells.last() == Some(&cell);
        if !is_outside(x, y) && !repeated {
            cells.push(cell);
        }
    }
    cells
}

/// Estimates the geohash precision, in bits per coordinate, at which a cell and its eight neighbors
/// cover a radius of `metres`.
fn step_for(mut metres: f64, latitude: f64) -> u32 {
    if metres == 0.0 {
        return STEP_MAX;
    }
    let mut step = -1;
    while metres < MERCATOR_MAX {
        metres *= 2.0;
        step += 1;
    }
    step -= i32::from(latitude.abs() > 66.0) + i32::from(latitude.abs() > 80.0);
    step.clamp(1, STEP_MAX as i32) as u32
}
