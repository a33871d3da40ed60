//! Compares values, for filters and JSON.ARRINDEX.

use std::cmp::Ordering;

use pontoon_module::Error;

use crate::budget::{BYTES_PER_STEP, Budget};
use crate::node::{Node, View};

/// Whether `3` equals `3.0`. It does in a filter, but not for JSON.ARRINDEX.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Numbers {
    ByValue,
    ByTypeAndValue,
}

/// Orders two scalars of the same type. Other pairs have no order.
pub(crate) fn order(
    left: Node<'_>,
    right: Node<'_>,
    budget: &mut Budget,
) -> Result<Option<Ordering>, Error> {
    if let Some((left, right)) = left.integer().zip(right.integer()) {
        return Ok(Some(left.cmp(&right)));
    }

    Ok(match (left.view(), right.view()) {
        (View::Null, View::Null) => Some(Ordering::Equal),
        (View::Bool(left), View::Bool(right)) => Some(left.cmp(&right)),
        (View::String(left), View::String(right)) => {
            budget.spend(left.len().min(right.len()) / BYTES_PER_STEP)?;
            Some(left.cmp(right))
        }
        (left, right) => left
            .number()
            .zip(right.number())
            .and_then(|(left, right)| left.partial_cmp(&right)),
    })
}

/// Whether two values are equal. The order of members does not matter.
pub(crate) fn equal(
    left: Node<'_>,
    right: Node<'_>,
    numbers: Numbers,
    budget: &mut Budget,
) -> Result<bool, Error> {
    budget.spend(1)?;
    if left.kind().is_none() || left.kind() != right.kind() {
        let comparable =
            numbers == Numbers::ByValue || left.integer().is_some() == right.integer().is_some();
        return Ok(comparable && order(left, right, budget)? == Some(Ordering::Equal));
    }

    // Counting the children reads the top pages.
    budget.spend((left.top_page().len + right.top_page().len) / BYTES_PER_STEP)?;
    if left.len() != right.len() {
        return Ok(false);
    }

    if left.view() == View::Array {
        for (left, right) in left.children().zip(right.children()) {
            if !equal(left, right, numbers, budget)? {
                return Ok(false);
            }
        }
    } else {
        for (name, value) in left.members() {
            match right.member(name, budget)? {
                Some((_, other)) if equal(value, other, numbers, budget)? => {}
                _ => return Ok(false),
            }
        }
    }
    Ok(true)
}
