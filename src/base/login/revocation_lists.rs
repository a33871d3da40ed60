//! Computes the next value of `tls-client-crl`, to which a change only ever adds revocations.
//!
//! The value stays PEM text with ordinary lists, so nodes of every release enforce all of it. If a
//! CA's new list lacks some of its earlier entries, those move to a list without a signature. Whole
//! earlier lists would fill the setting within days, and nodes check no signature.
//!
//! Invariant: only [`remove_before_adding`] returns a text that lacks one of the current
//! revocations.

use std::collections::{BTreeMap, BTreeSet};

use x509_parser::asn1_rs::{Any, Tag, ToDer};
use x509_parser::num_bigint::BigUint;

use pontoon_common::input;
use pontoon_pem::Content;
use pontoon_settings::DOCUMENT_LEN_MAX;

use crate::certificates::list::{Entry, List};
use crate::certificates::name::Name;
use crate::certificates::{InvalidPem, Revocations};

mod issuers;

use issuers::Issuers;

/// The CONFIG parameter that removes revocations. It is never stored.
pub const REMOVE: &str = "tls-client-crl-remove";

/// The object identifier of ECDSA with SHA-256, because even a list without a signature names one.
const ALGORITHM: [u8; 8] = [0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02];

/// Why a change of the revocations is refused.
#[derive(Debug, thiserror::Error)]
pub enum InvalidChange {
    #[error(transparent)]
    Pem(#[from] InvalidPem),
    #[error(
        "the new and the earlier revocations together exceed {} KiB; remove those of expired \
         certificates with CONFIG SET {REMOVE}",
        DOCUMENT_LEN_MAX / 1024
    )]
    TooLarge,
    #[error(
        "line {0} is invalid; write a serial number in hexadecimal, optionally followed by its \
         CA's name, or * followed by that name"
    )]
    Syntax(usize),
    #[error("no revocation matches {0:?}; CONFIG GET tls-client-crl shows the current lists")]
    NotRevoked(String),
    #[error("several CAs have revoked the serial number {0}; add the CA's name after it")]
    Ambiguous(String),
    #[error("several CAs have the name {0:?}; write one of their whole names instead: {1:?}")]
    AmbiguousName(String, Vec<String>),
    #[error(
        "the new value of tls-client-crl has no list of the CA {0:?}; check the file, or set \
         {REMOVE} on its own to drop all revocations of that CA"
    )]
    NoReplacement(String),
}

/// Decodes PEM text to the DER of its lists.
fn decode(text: &str) -> Result<Vec<Vec<u8>>, InvalidPem> {
    pontoon_pem::only(text.as_bytes(), Content::RevocationLists)
}

/// Skips a malformed list. Only release 0.5.0 can have stored one, and did not enforce it.
fn parse(lists: &[Vec<u8>]) -> Vec<List<'_>> {
    lists.iter().filter_map(|der| List::parse(der)).collect()
}

/// Identifies a certificate by its encoded issuer and serial number. Another spelling of either
/// counts as another certificate, and so both spellings are kept.
type Id<'a> = (&'a [u8], &'a [u8]);

fn id_of<'a>(entry: &Entry<'a>) -> Id<'a> {
    (entry.issuer, entry.serial)
}

fn ids<'a>(lists: &[List<'a>]) -> BTreeSet<Id<'a>> {
    let entries = lists.iter().flat_map(|list| &list.entries);
    entries.map(id_of).collect()
}

/// Returns `text` followed by the entries of `lists` that are not in `dropped`. A list stays as it
/// is unless it loses an entry, or its issuer is in `rewritten`.
fn with_rest(
    text: &str,
    lists: &[List<'_>],
    dropped: &BTreeSet<Id<'_>>,
    rewritten: &BTreeSet<&[u8]>,
) -> Result<String, InvalidChange> {
    let is_kept = |entry: &&Entry<'_>| !dropped.contains(&id_of(entry));
    let mut text = format!("{text}\n");
    let mut rest = BTreeMap::<&[u8], BTreeMap<&[u8], &[u8]>>::new();
    for list in lists.iter().filter(|list| !list.entries.is_empty()) {
        let is_whole = list.entries.iter().all(|entry| is_kept(&entry));
        if is_whole && !rewritten.contains(list.issuer) {
            text += &Content::RevocationLists.encode(list.der);
            continue;
        }
        for entry in list.entries.iter().filter(is_kept) {
            let times = rest.entry(entry.issuer).or_default();
            times.insert(entry.serial, entry.revoked_at);
        }
    }
    for (issuer, times) in rest {
        text += &Content::RevocationLists.encode(&unsigned_list(issuer, &times));
    }

    let text = input::trim(&text);
    if text.len() > DOCUMENT_LEN_MAX {
        return Err(InvalidChange::TooLarge);
    }
    Ok(text.into())
}

/// Whether `given` is valid, and revokes nothing that `current` does not.
pub fn covers(current: &str, given: &str) -> bool {
    let compare = || {
        Revocations::parse(given)?;
        let earlier = decode(current)?;
        let new = decode(given)?;
        Ok::<_, InvalidPem>(ids(&parse(&new)).is_subset(&ids(&parse(&earlier))))
    };
    compare().unwrap_or(false)
}

/// Returns the lists in `given`, followed by the revocations in `current` that those lack.
///
/// # Errors
/// Fails if `given` is invalid, or if the result is too large for the setting.
pub fn add(current: &str, given: &str) -> Result<String, InvalidChange> {
    let given = pontoon_pem::normalize(given.as_bytes(), Content::RevocationLists)?;
    Revocations::parse(&given)?;
    let new = decode(&given)?;
    let new = parse(&new);
    let earlier = decode(current)?;
    let earlier = parse(&earlier);

    let new_ids = ids(&new);
    let earlier_ids = ids(&earlier);
    if new_ids.len() < earlier_ids.len() && new_ids.is_subset(&earlier_ids) {
        return Ok(current.into());
    }

    let issuers = new.iter().map(|list| list.issuer).collect();
    with_rest(&given, &earlier, &new_ids, &issuers)
}

/// Returns `current` without the revocations that the lines of `request` name. A line is `SERIAL`,
/// `SERIAL CA` or `* CA`. The command may go on to add the lists in `given`.
///
/// # Errors
/// Fails if a line is invalid, names no revocation, or could mean those of several CAs. Also fails
/// if `given` has no list of the CA in a line `* CA`, as after a failed download.
pub fn remove_before_adding(
    current: &str,
    request: &str,
    given: Option<&str>,
) -> Result<String, InvalidChange> {
    if input::trim(request).is_empty() {
        return Ok(current.into());
    }

    let replaced = given.map(issuers_in).transpose()?;
    let lists = decode(current)?;
    let lists = parse(&lists);
    let mut issuers = Issuers::default();
    let mut by_ca = BTreeMap::<usize, Vec<Id<'_>>>::new();
    let mut by_serial = BTreeMap::<BigUint, Vec<(usize, Id<'_>)>>::new();
    for id @ (issuer, serial) in ids(&lists) {
        let ca = issuers.insert(issuer);
        let number = BigUint::from_bytes_be(serial);
        by_ca.entry(ca).or_default().push(id);
        by_serial.entry(number).or_default().push((ca, id));
    }

    let mut removed = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let lines = request.lines().map(input::trim).zip(1..);
    for (line, number) in lines.filter(|(line, _)| !line.is_empty()) {
        let not_revoked = || InvalidChange::NotRevoked(line.chars().take(200).collect());
        let (serial, name) = parse_line(line).ok_or(InvalidChange::Syntax(number))?;
        let ca = if name.is_empty() {
            None
        } else {
            Some(issuers.find(name)?.ok_or_else(not_revoked)?)
        };
        if !seen.insert((serial.clone(), ca)) {
            continue;
        }

        let Some(serial) = serial else {
            let ca = ca.ok_or(InvalidChange::Syntax(number))?;
            if let Some(replaced) = &replaced {
                issuers.check_replaced(ca, replaced)?;
            }
            removed.extend(by_ca[&ca].iter().copied());
            continue;
        };

        let found = by_serial.get(&serial).ok_or_else(not_revoked)?;
        let ca = match ca {
            Some(ca) => ca,
            None if found.iter().all(|(own, _)| *own == found[0].0) => found[0].0,
            None => return Err(InvalidChange::Ambiguous(format!("{serial:x}"))),
        };
        if !found.iter().any(|(own, _)| *own == ca) {
            return Err(not_revoked());
        }
        removed.extend(
            found
                .iter()
                .filter(|(own, _)| *own == ca)
                .map(|(_, id)| *id),
        );
    }
    with_rest("", &lists, &removed, &BTreeSet::new())
}

/// The CAs that have a list in `text`, or entries in an indirect list.
fn issuers_in(text: &str) -> Result<BTreeSet<Name>, InvalidChange> {
    let text = pontoon_pem::normalize(text.as_bytes(), Content::RevocationLists)?;
    let lists = decode(&text)?;
    let mut issuers = BTreeSet::new();
    for list in parse(&lists) {
        issuers.insert(list.issuer);
        issuers.extend(list.entries.iter().map(|entry| entry.issuer));
    }
    Ok(issuers.into_iter().filter_map(Name::parse).collect())
}

/// Splits a line into its serial number, which is `None` for `*`, and its CA, which may be empty.
fn parse_line(line: &str) -> Option<(Option<BigUint>, &str)> {
    let (first, ca) = line.split_once([' ', '\t']).unwrap_or((line, ""));
    let ca = input::trim(ca);
    if first == "*" {
        return (!ca.is_empty()).then_some((None, ca));
    }

    // OpenSSL prints serial numbers with colons, or after `serial=` or `0x`.
    let digits = first.to_ascii_lowercase().replace(':', "");
    let digits = digits
        .trim_start_matches("serial=")
        .trim_start_matches("0x");
    Some((Some(BigUint::parse_bytes(digits.as_bytes(), 16)?), ca))
}

/// Encodes a list (RFC 5280, section 5.1) with an empty signature. `times` has the encoded time of
/// revocation for each serial number.
fn unsigned_list(issuer: &[u8], times: &BTreeMap<&[u8], &[u8]>) -> Vec<u8> {
    let entries = times.iter();
    let entries =
        entries.map(|(serial, at)| sequence(&[encode(Tag::Integer, serial), at.to_vec()]));
    let algorithm = sequence(&[encode(Tag::Oid, &ALGORITHM)]);
    let version_2 = encode(Tag::Integer, &[1]);
    let this_update = encode(Tag::UtcTime, b"700101000000Z");

    let content = sequence(&[
        version_2,
        algorithm.clone(),
        issuer.to_vec(),
        this_update,
        sequence(&Vec::from_iter(entries)),
    ]);
    sequence(&[content, algorithm, encode(Tag::BitString, &[0])])
}

fn encode(tag: Tag, content: &[u8]) -> Vec<u8> {
    let encoded = Any::from_tag_and_data(tag, content).to_der_vec();
    encoded.expect("writing to a vector cannot fail")
}

fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    encode(Tag::Sequence, &elements.concat())
}

#[cfg(test)]
mod tests;
