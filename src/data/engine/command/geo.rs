//! The geospatial commands, which store positions as sorted set scores.
//!
//! Reading order: `cell` (positions and scores), `shape` (distances and areas), `polygon`,
//! `search`, and this file for the commands on individual members.

mod cell;
mod polygon;
mod search;
mod shape;
#[cfg(test)]
mod tests;

use pontoon_keyspace::types::ZSet;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::{self, LongDouble};

use super::args::{float, is};
use super::table::{Command, command};
use super::zset::add::{self, Options};
use super::{Args, CommandError, Ctx, Cursor};
use cell::{LATITUDE, LONGITUDE, Position};

pub(crate) const COMMANDS: &[Command] = &[
    GEOADD,
    GEODIST,
    GEOHASH,
    GEOPOS,
    search::GEORADIUS,
    search::GEORADIUS_RO,
    search::GEORADIUSBYMEMBER,
    search::GEORADIUSBYMEMBER_RO,
    search::GEOSEARCH,
    search::GEOSEARCHSTORE,
];

const MISSING_MEMBER: CommandError =
    CommandError::new("ERR could not decode requested zset member");

const GEOADD: Command = command! {
    name: "geoadd",
    summary: "Adds members with their coordinates to a geospatial index.",
    arguments: "key [NX | XX] [CH] (longitude latitude member)...",
    arity: -5,
    group: Geo,
    since: "3.2.0",
    flags: WRITE | DENYOOM,
    categories: GEO,
    keys: [one(1, RW | UPDATE)],
    run: geoadd,
};

fn geoadd(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let mut options = Options::default();
    let mut cursor = Cursor::from(args, 2);
    while options.take(&mut cursor) {}
    let rest = cursor.rest();
    if rest.is_empty() || !rest.len().is_multiple_of(3) || (options.nx && options.xx) {
        return Err(CommandError::SYNTAX);
    }

    let pairs = rest
        .as_chunks::<3>()
        .0
        .iter()
        .map(|triple| Ok((parse_position(triple[0], triple[1])?.score(), triple[2])))
        .collect::<Result<Vec<_>, CommandError>>()?;
    add::add(ctx, args[1], options, &pairs, out)
}

const GEODIST: Command = command! {
    name: "geodist",
    summary: "Computes the distance between two members.",
    arguments: "key member1 member2 [M | KM | FT | MI]",
    arity: -4,
    group: Geo,
    since: "3.2.0",
    flags: READONLY,
    categories: GEO,
    keys: [one(1, RO | ACCESS)],
    run: geodist,
};

fn geodist(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let unit = match args {
        [_, _, _, _] => 1.0,
        [_, _, _, _, unit_name] => unit(unit_name)?,
        _ => return Err(CommandError::SYNTAX),
    };
    let zset = ctx.zset(args[1])?;
    let ends = zset.and_then(|zset| Some((position(zset, args[2])?, position(zset, args[3])?)));
    match ends {
        Some((a, b)) => write_distance(shape::distance(a, b) / unit, out),
        None => out.null(),
    }
    Ok(())
}

const GEOHASH: Command = command! {
    name: "geohash",
    summary: "Returns the positions of members as geohash strings.",
    arguments: "key [member...]",
    arity: -2,
    group: Geo,
    since: "3.2.0",
    flags: READONLY,
    categories: GEO,
    keys: [one(1, RO | ACCESS)],
    run: geohash,
};

fn geohash(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let zset = ctx.zset(args[1])?;
    out.array(args.len() - 2);
    for member in &args[2..] {
        match zset.and_then(|zset| position(zset, member)) {
            Some(position) => out.bulk(&position.geohash()),
            None => out.null(),
        }
    }
    Ok(())
}

const GEOPOS: Command = command! {
    name: "geopos",
    summary: "Returns the positions of members as longitude and latitude.",
    arguments: "key [member...]",
    arity: -2,
    group: Geo,
    since: "3.2.0",
    flags: READONLY,
    categories: GEO,
    keys: [one(1, RO | ACCESS)],
    run: geopos,
};

fn geopos(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let zset = ctx.zset(args[1])?;
    out.array(args.len() - 2);
    for member in &args[2..] {
        match zset.and_then(|zset| position(zset, member)) {
            Some(position) => write_position(position, out),
            None => out.null_array(),
        }
    }
    Ok(())
}

/// Parses a longitude and latitude, which must be within the indexable range.
fn parse_position(longitude: &[u8], latitude: &[u8]) -> Result<Position, CommandError> {
    let longitude = float(longitude)?;
    let latitude = float(latitude)?;
    if LONGITUDE.contains(longitude) && LATITUDE.contains(latitude) {
        return Ok(Position {
            longitude,
            latitude,
        });
    }
    Err(CommandError::text(format!(
        "ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"
    )))
}

/// Parses a unit name and returns its length in metres.
fn unit(arg: &[u8]) -> Result<f64, CommandError> {
    const UNITS: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
    let known = UNITS.into_iter().find(|(name, _)| is(arg, name));
    let (_, metres) = known.ok_or(CommandError::new(
        "ERR unsupported unit provided. please use M, KM, FT, MI",
    ))?;
    Ok(metres)
}

/// Decodes a member's position from its score.
fn position(zset: &ZSet, member: &[u8]) -> Option<Position> {
    zset.score(member).map(Position::from_score)
}

/// Writes a position as an array of longitude and latitude.
fn write_position(position: Position, out: &mut ReplyBuffer) {
    out.array(2);
    out.human_double(LongDouble::from(position.longitude));
    out.human_double(LongDouble::from(position.latitude));
}

/// Writes a distance with four decimal places.
fn write_distance(distance: f64, out: &mut ReplyBuffer) {
    let text = number::format_fixed(distance, 4);
    out.bulk(text.as_deref().unwrap_or_default());
}
