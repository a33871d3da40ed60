//! GEOSEARCH, GEOSEARCHSTORE and the older GEORADIUS family: one query, parsed from two syntaxes.
//!
//! Invariant: as in Redis, the source key is looked up before the arguments are parsed, because its
//! contents determine which error is reported first.

use pontoon_keyspace::types::ZSet;
use pontoon_keyspace::types::zset::order;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use super::cell::{Cell, Position};
use super::polygon::Polygon;
use super::shape::{Shape, Size};
use super::{MISSING_MEMBER, parse_position, position, unit, write_distance};
use crate::command::args::is;
use crate::command::scratch;
use crate::command::table::{Command, Key, Keys, command, key};
use crate::command::zset;
use crate::command::{Args, CommandError, Ctx, Cursor};

/// The command variant, which determines the syntax.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// GEORADIUS, or GEORADIUS_RO, which has no STORE option.
    Radius {
        read_only: bool,
    },
    /// GEORADIUSBYMEMBER.
    RadiusByMember {
        read_only: bool,
    },
    Search,
    SearchStore,
}

impl Form {
    fn is_search(self) -> bool {
        matches!(self, Form::Search | Form::SearchStore)
    }

    fn may_store(self) -> bool {
        matches!(
            self,
            Form::Radius { read_only: false } | Form::RadiusByMember { read_only: false }
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    Any,
    Nearest,
    Farthest,
}

/// A parsed search request.
struct Query<'a> {
    /// The center of the search area. `None` for a polygon, or if the center is a member of a
    /// missing key.
    center: Option<Position>,
    /// The dimensions of the search area in the request's unit, and the number of metres per unit.
    size: Option<(Size, f64)>,
    /// The BYPOLYGON search area. Mutually exclusive with `center` and `size`.
    polygon: Option<Polygon>,
    with_dist: bool,
    with_hash: bool,
    with_coord: bool,
    order: Order,
    /// The maximum number of results; 0 is unlimited.
    count: usize,
    any: bool,
    store: Option<&'a [u8]>,
    store_dist: bool,
}

/// A member that lies inside the search area.
struct Match<'z> {
    member: &'z [u8],
    score: f64,
    position: Position,
    metres: f64,
}

pub(super) const GEORADIUS: Command = command! {
    name: "georadius",
    summary: "Finds members within a radius of a point. Deprecated: use GEOSEARCH or \
        GEOSEARCHSTORE.",
    arguments: "key longitude latitude radius (M | KM | FT | MI) [WITHCOORD] [WITHDIST] [WITHHASH] \
        [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]",
    arity: -6,
    group: Geo,
    since: "3.2.0",
    flags: WRITE | DENYOOM | DEPRECATED,
    categories: GEO,
    keys: [
        one(1, RO | ACCESS),
        after("STORE", 6, 0, 0, OW | UPDATE),
        after("STOREDIST", 6, 0, 0, OW | UPDATE),
    ],
    find_keys: georadius_keys,
    run: |ctx, args, out| search(ctx, args, out, Form::Radius { read_only: false }),
};

pub(super) const GEORADIUS_RO: Command = command! {
    name: "georadius_ro",
    summary: "Finds members within a radius of a point. Deprecated: use GEOSEARCH.",
    arguments: "key longitude latitude radius (M | KM | FT | MI) [WITHCOORD] [WITHDIST] [WITHHASH] \
        [COUNT count [ANY]] [ASC | DESC]",
    arity: -6,
    group: Geo,
    since: "3.2.10",
    flags: READONLY | DEPRECATED,
    categories: GEO,
    keys: [one(1, RO | ACCESS)],
    run: |ctx, args, out| search(ctx, args, out, Form::Radius { read_only: true }),
};

pub(super) const GEORADIUSBYMEMBER: Command = command! {
    name: "georadiusbymember",
    summary: "Finds members within a radius of another member. Deprecated: use GEOSEARCH or \
        GEOSEARCHSTORE.",
    arguments: "key member radius (M | KM | FT | MI) [WITHCOORD] [WITHDIST] [WITHHASH] \
        [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]",
    arity: -5,
    group: Geo,
    since: "3.2.0",
    flags: WRITE | DENYOOM | DEPRECATED,
    categories: GEO,
    keys: [
        one(1, RO | ACCESS),
        after("STORE", 5, 0, 0, OW | UPDATE),
        after("STOREDIST", 5, 0, 0, OW | UPDATE),
    ],
    find_keys: georadius_keys,
    run: |ctx, args, out| search(ctx, args, out, Form::RadiusByMember { read_only: false }),
};

pub(super) const GEORADIUSBYMEMBER_RO: Command = command! {
    name: "georadiusbymember_ro",
    summary: "Finds members within a radius of another member. Deprecated: use GEOSEARCH.",
    arguments: "key member radius (M | KM | FT | MI) [WITHCOORD] [WITHDIST] [WITHHASH] \
        [COUNT count [ANY]] [ASC | DESC]",
    arity: -5,
    group: Geo,
    since: "3.2.10",
    flags: READONLY | DEPRECATED,
    categories: GEO,
    keys: [one(1, RO | ACCESS)],
    run: |ctx, args, out| search(ctx, args, out, Form::RadiusByMember { read_only: true }),
};

pub(super) const GEOSEARCH: Command = command! {
    name: "geosearch",
    summary: "Finds members in a circle, a box or a polygon.",
    arguments: "key [FROMMEMBER member | FROMLONLAT (longitude latitude)] (BYRADIUS radius (M | KM \
        | FT | MI) | BYBOX width height (M | KM | FT | MI) | BYPOLYGON num-vertices (longitude \
        latitude)...) [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
    arity: -7,
    group: Geo,
    since: "6.2.0",
    flags: READONLY,
    categories: GEO,
    keys: [one(1, RO | ACCESS)],
    run: |ctx, args, out| search(ctx, args, out, Form::Search),
};

pub(super) const GEOSEARCHSTORE: Command = command! {
    name: "geosearchstore",
    summary: "Like GEOSEARCH, but stores the result in a key.",
    arguments: "destination source [FROMMEMBER member | FROMLONLAT (longitude latitude)] (BYRADIUS \
        radius (M | KM | FT | MI) | BYBOX width height (M | KM | FT | MI) | BYPOLYGON num-vertices \
        (longitude latitude)...) [ASC | DESC] [COUNT count [ANY]] [STOREDIST]",
    arity: -8,
    group: Geo,
    since: "6.2.0",
    flags: WRITE | DENYOOM,
    categories: GEO,
    keys: [one(1, OW | UPDATE), one(2, RO | ACCESS)],
    run: |ctx, args, out| search(ctx, args, out, Form::SearchStore),
};

/// Runs any of the search commands.
pub(super) fn search(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    form: Form,
) -> Result<(), CommandError> {
    let source = if form == Form::SearchStore { 2 } else { 1 };
    let limits = ctx.ks.limits;
    let zset = ctx.zset(args[source])?;
    let query = Query::parse(zset, args, form)?;

    let found = match (zset, &query.polygon, query.center, query.size) {
        (Some(zset), Some(polygon), ..) => {
            query.run(zset, polygon.cells(), |to| polygon.distance(to))?
        }
        (Some(zset), None, Some(center), Some((size, unit))) => {
            let shape = Shape { center, size, unit };
            query.run(zset, shape.cells(), |to| shape.distance(to))?
        }
        _ => Vec::new(),
    };

    let metres = query.size.map_or(1.0, |(_, unit)| unit);
    let Some(target) = query.store else {
        query.reply(&found, metres, out);
        return Ok(());
    };

    let mut members = scratch::collect(found.iter().map(|hit| {
        let distance = hit.metres / metres;
        (
            hit.member,
            if query.store_dist {
                distance
            } else {
                hit.score
            },
        )
    }))?;
    members.sort_unstable_by(|a, b| order(a.1, a.0, b.1, b.0));
    let result = zset::build(|| members.iter().copied(), &limits)?;

    let event = if form.is_search() {
        "geosearchstore"
    } else {
        "georadiusstore"
    };
    zset::store(ctx, target, result, event, out)
}

/// Key specs cannot express that the last of several STORE options wins.
fn georadius_keys(args: Args<'_>, keys: &mut Keys) {
    let flags = key::RO | key::ACCESS;
    keys.push(Key { at: 1, flags });

    let mut store = None;
    let mut at = 5;
    while at + 1 < args.len() {
        if is(args[at], "store") || is(args[at], "storedist") {
            store = Some(at + 1);
            at += 1;
        }
        at += 1;
    }

    let flags = key::OW | key::UPDATE;
    keys.extend(store.map(|at| Key { at, flags }));
}

impl<'a> Query<'a> {
    fn parse(zset: Option<&ZSet>, args: Args<'a>, form: Form) -> Result<Self, CommandError> {
        let mut query = Query {
            center: None,
            size: None,
            polygon: None,
            with_dist: false,
            with_hash: false,
            with_coord: false,
            order: Order::Any,
            count: 0,
            any: false,
            store: None,
            store_dist: false,
        };

        let at = match form {
            Form::Radius { .. } => {
                query.center = Some(parse_position(args[2], args[3])?);
                query.size = Some(radius(args[4], args[5])?);
                6
            }
            Form::RadiusByMember { .. } => {
                if let Some(zset) = zset {
                    query.center = Some(position(zset, args[2]).ok_or(MISSING_MEMBER)?);
                    query.size = Some(radius(args[3], args[4])?);
                }
                5
            }
            Form::Search => 2,
            Form::SearchStore => {
                query.store = Some(args[1]);
                3
            }
        };

        query.parse_options(zset, Cursor::from(args, at), form, args[0])?;
        Ok(query)
    }

    fn parse_options(
        &mut self,
        zset: Option<&ZSet>,
        mut cursor: Cursor<'a>,
        form: Form,
        name: &[u8],
    ) -> Result<(), CommandError> {
        let mut by_member = false;
        let mut by_position = false;
        while !cursor.is_empty() {
            let left = cursor.left();
            let is_box = matches!(self.size, Some((Size::Box { .. }, _)));
            // A polygon has its own center and size.
            let centered = form.is_search() && self.polygon.is_none();
            let shapeless = form.is_search() && !by_member && !by_position && self.size.is_none();
            if cursor.keyword("withdist") {
                self.with_dist = true;
            } else if cursor.keyword("withhash") {
                self.with_hash = true;
            } else if cursor.keyword("withcoord") {
                self.with_coord = true;
            } else if cursor.keyword("any") {
                self.any = true;
            } else if cursor.keyword("asc") {
                self.order = Order::Nearest;
            } else if cursor.keyword("desc") {
                self.order = Order::Farthest;
            } else if left > 1 && cursor.keyword("count") {
                self.count = usize::try_from(cursor.int()?).unwrap_or(0);
                if self.count == 0 {
                    return Err(CommandError::new("ERR COUNT must be > 0"));
                }
            } else if left > 1 && form.may_store() && cursor.keyword("store") {
                self.store = Some(cursor.next()?);
                self.store_dist = false;
            } else if left > 1 && form.may_store() && cursor.keyword("storedist") {
                self.store = Some(cursor.next()?);
                self.store_dist = true;
            } else if form == Form::SearchStore && cursor.keyword("storedist") {
                self.store_dist = true;
            } else if centered && left > 1 && !by_position && cursor.keyword("frommember") {
                let member = cursor.next()?;
                by_member = true;
                if let Some(zset) = zset {
                    self.center = Some(position(zset, member).ok_or(MISSING_MEMBER)?);
                }
            } else if centered && left > 2 && !by_member && cursor.keyword("fromlonlat") {
                self.center = Some(parse_position(cursor.next()?, cursor.next()?)?);
                by_position = true;
            } else if centered && left > 2 && !is_box && cursor.keyword("byradius") {
                self.size = Some(radius(cursor.next()?, cursor.next()?)?);
            } else if centered
                && left > 3
                && (is_box || self.size.is_none())
                && cursor.keyword("bybox")
            {
                self.size = Some(parse_box(cursor.next()?, cursor.next()?, cursor.next()?)?);
            } else if shapeless && left > 2 && cursor.keyword("bypolygon") {
                self.polygon = Some(polygon(&mut cursor)?);
            } else {
                return Err(CommandError::SYNTAX);
            }
        }

        if self.store.is_some() && (self.with_dist || self.with_hash || self.with_coord) {
            let what = if form == Form::SearchStore {
                "GEOSEARCHSTORE"
            } else {
                "STORE option in GEORADIUS"
            };
            return Err(CommandError::text(format!(
                "ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )));
        }

        let missing = |what: &str| {
            let name = String::from_utf8_lossy(name);
            CommandError::text(format!(
                "ERR exactly one of {what} can be specified for {name}"
            ))
        };
        let centered = form.is_search() && self.polygon.is_none();
        if centered && !by_member && !by_position {
            return Err(missing("FROMMEMBER or FROMLONLAT"));
        }
        if centered && self.size.is_none() {
            return Err(missing("BYRADIUS and BYBOX"));
        }
        if self.any && self.count == 0 {
            return Err(CommandError::new(
                "ERR the ANY argument requires COUNT argument",
            ));
        }

        // COUNT without ANY or an explicit order returns the nearest members.
        if self.count > 0 && self.order == Order::Any && !self.any {
            self.order = Order::Nearest;
        }
        Ok(())
    }

    /// Returns the matching members in `cells`, sorted and limited as the query requests.
    /// `distance` must return `None` for a position outside the search area.
    fn run<'z>(
        &self,
        zset: &'z ZSet,
        cells: Vec<Cell>,
        distance: impl Fn(Position) -> Option<f64>,
    ) -> Result<Vec<Match<'z>>, CommandError> {
        let members = cells.into_iter().flat_map(|cell| {
            let start = zset.lower_bound_score(cell.first_score(), false);
            let end = zset.lower_bound_score(cell.end_score(), false);
            zset.range_by_rank(start, end.saturating_sub(start), false)
        });
        let within = members.filter_map(|(member, score)| {
            let position = Position::from_score(score);
            let metres = distance(position)?;
            Some(Match {
                member,
                score,
                position,
                metres,
            })
        });

        let limit = if self.any { self.count } else { usize::MAX };
        let mut found = scratch::collect(within.take(limit))?;
        if self.order != Order::Any {
            // A stable sort allocates a buffer of half the length.
            scratch::check::<Match<'_>>(found.len() / 2)?;
        }

        match self.order {
            Order::Any => {}
            Order::Nearest => found.sort_by(|a, b| a.metres.total_cmp(&b.metres)),
            Order::Farthest => found.sort_by(|a, b| b.metres.total_cmp(&a.metres)),
        }
        if self.count > 0 {
            found.truncate(self.count);
        }
        Ok(found)
    }

    fn reply(&self, found: &[Match<'_>], unit: f64, out: &mut ReplyBuffer) {
        let extras = [self.with_dist, self.with_hash, self.with_coord];
        let extras = extras.into_iter().filter(|&with| with).count();

        out.array(found.len());
        for hit in found {
            if extras > 0 {
                out.array(extras + 1);
            }
            out.bulk(hit.member);
            if self.with_dist {
                write_distance(hit.metres / unit, out);
            }
            if self.with_hash {
                out.int(hit.score as i64);
            }
            if self.with_coord {
                super::write_position(hit.position, out);
            }
        }
    }
}

/// Parses a length, or fails with the message `otherwise`.
fn parse_length(arg: &[u8], otherwise: &'static str) -> Result<f64, CommandError> {
    number::parse_f64(arg).ok_or(CommandError::new(otherwise))
}

fn radius(arg: &[u8], unit_name: &[u8]) -> Result<(Size, f64), CommandError> {
    let radius = parse_length(arg, "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err(CommandError::new("ERR radius cannot be negative"));
    }
    Ok((Size::Radius(radius), unit(unit_name)?))
}

/// Reads the number of vertices and their coordinates.
fn polygon(cursor: &mut Cursor<'_>) -> Result<Polygon, CommandError> {
    let count = number::parse_i64(cursor.next()?).and_then(|n| i32::try_from(n).ok());
    let count = count.ok_or(CommandError::new("ERR invalid number of vertices"))?;
    if count < 3 || count as usize > cursor.left() / 2 {
        return Err(CommandError::new(
            "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices",
        ));
    }
    let vertices = (0..count).map(|_| parse_position(cursor.next()?, cursor.next()?));
    Ok(Polygon::new(vertices.collect::<Result<_, _>>()?))
}

fn parse_box(width: &[u8], height: &[u8], unit_name: &[u8]) -> Result<(Size, f64), CommandError> {
    let width = parse_length(width, "ERR need numeric width")?;
    let height = parse_length(height, "ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err(CommandError::new("ERR height or width cannot be negative"));
    }
    Ok((Size::Box { width, height }, unit(unit_name)?))
}
