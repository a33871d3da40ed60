//! Runs commands whose keys are in several slots, such as RENAME or ZUNIONSTORE, in the importer's
//! memory, and writes their results to the service.
//!
//! **Invariant**: the inputs are read from the service, which has them as they were when the source
//! ran the command. The source's own values may be newer.

use std::collections::BTreeSet;

use anyhow::{Context, anyhow, bail};

use pontoon_common::clock::now_ms;
use pontoon_engine::command::table::{self, key};
use pontoon_keyspace::rdb::{Item, Value};

use super::plan::Step;
use crate::import::file::scratch::Scratch;
use crate::import::report::Report;
use crate::import::target::Target;
use crate::read::fetch::Fetcher;

/// Runs the steps in order, and returns those that failed with their errors. A SORT with patterns
/// must be the only step.
pub(super) fn run<'s>(
    steps: &'s [Step],
    target: &mut Target,
    report: &mut Report,
) -> anyhow::Result<Vec<(&'s Step, String)>> {
    let mut scratch = Scratch::with_databases(now_ms(), 1)?;
    let inputs = steps.iter().flat_map(|step| keys_without(step, key::OW));
    let inputs: BTreeSet<Vec<u8>> = inputs.collect();
    load(&inputs, target, &mut scratch)?;
    if let [step] = steps {
        let matched = &keys_of_patterns(step, &scratch) - &inputs;
        load(&matched, target, &mut scratch)?;
    }

    let mut outputs: BTreeSet<Vec<u8>> = BTreeSet::new();
    let mut failures = Vec::new();
    for step in steps {
        match scratch.run(0, &step.args()) {
            Ok(()) => outputs.extend(keys_without(step, key::RO)),
            Err(error) => failures.push((step, error)),
        }
    }

    for name in &outputs {
        let loader = target.owner_of(name);
        match scratch.key(0, name) {
            Some(key) => loader.put(&key, report)?,
            None => loader.delete(0, name, report)?,
        }
    }
    target.finish(report)?;
    Ok(failures)
}

/// Returns the keys of a command that are not declared with `flag`.
fn keys_without(step: &Step, flag: u16) -> Vec<Vec<u8>> {
    let args = step.args();
    let Ok(spec) = table::resolve(&args) else {
        return Vec::new();
    };

    let keys = table::keys(spec, &args);
    let chosen = keys.iter().filter(|key| key.flags & flag == 0);
    chosen.map(|key| args[key.at].to_vec()).collect()
}

/// Copies keys from the service to `scratch`.
fn load(
    names: &BTreeSet<Vec<u8>>,
    target: &mut Target,
    scratch: &mut Scratch,
) -> anyhow::Result<()> {
    let mut fetcher = Fetcher::default();
    fetcher.checks_sizes = true;

    for (conn, names) in target.divide(names.iter().cloned()) {
        let read = fetcher.fetch(conn, 0, &names, &mut |name, fetched| match fetched
            .into_item(0, name)
        {
            Some(Item::Key(key)) => scratch.insert(&key).map_err(|error| anyhow!(error)),
            Some(Item::Unsupported(key)) => bail!("{}: {}", name.escape_ascii(), key.why),
            _ => Ok(()),
        });
        read.context("cannot read the keys of a command from the service")?;
    }
    Ok(())
}

/// Returns the keys that the patterns of a SORT stand for. `scratch` has the sorted key.
fn keys_of_patterns(step: &Step, scratch: &Scratch) -> BTreeSet<Vec<u8>> {
    let patterns = step.sort_patterns();
    let mut keys = BTreeSet::new();
    if patterns.is_empty() {
        return keys;
    }

    let sorted = scratch.key(0, &step.change.words[1]);
    let elements: Vec<Vec<u8>> = match sorted.as_ref().map(|key| &key.value) {
        Some(Value::List(list)) => list.iter().map(|element| element.to_vec()).collect(),
        Some(Value::Set(set)) => set.iter().map(|member| member.to_vec()).collect(),
        Some(Value::ZSet(zset)) => zset.iter().map(|(member, _)| member.to_vec()).collect(),
        _ => Vec::new(),
    };
    for (prefix, suffix) in patterns.into_iter().filter_map(around_element) {
        keys.extend(
            elements
                .iter()
                .map(|element| [prefix, &element[..], suffix].concat()),
        );
    }
    keys
}

/// Returns the parts of a key's name before and after a pattern's `*`, without any `->field`.
fn around_element(pattern: &[u8]) -> Option<(&[u8], &[u8])> {
    let star = pattern.iter().position(|byte| *byte == b'*')?;
    let suffix = &pattern[star + 1..];
    let arrow = suffix.windows(3).position(|bytes| bytes.starts_with(b"->"));
    Some((&pattern[..star], &suffix[..arrow.unwrap_or(suffix.len())]))
}
