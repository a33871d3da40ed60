//! Certificate policies and a CA's constraints on them (RFC 5280, section 6.1).
//!
//! A service accepts any policy, so policies matter only below a CA that requires an explicit one.
//! Only the lowest level of the RFC's policy tree is kept, as a set, because the tree can grow
//! exponentially and its other levels do not affect that decision.

use std::collections::BTreeSet;

use pontoon_pem::der::{self, OID, SEQUENCE};

use super::certificate::Certificate;

/// 2.5.29.32.0
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 32, 0];

/// The extensions of a certificate that concern policies. A constraint is the number of further
/// certificates after which it applies.
#[derive(Default)]
pub(super) struct Policies {
    pub asserted: BTreeSet<Vec<u8>>,
    /// Pairs of a policy of the issuer, and its equivalent for the subject.
    mappings: Vec<(Vec<u8>, Vec<u8>)>,
    pub require_explicit: Option<u32>,
    pub inhibit_mapping: Option<u32>,
    pub inhibit_any: Option<u32>,
}

impl Policies {
    /// Parses the extension with the mappings. Returns `None` if it is invalid.
    pub(super) fn set_mappings(&mut self, bytes: &[u8]) -> Option<()> {
        for mapping in der::sequence(bytes)? {
            let [from, to] = mapping.children(SEQUENCE)?[..] else {
                return None;
            };
            let from = from.value(OID).filter(|id| *id != ANY_POLICY)?;
            let to = to.value(OID).filter(|id| *id != ANY_POLICY)?;
            self.mappings.push((from.to_vec(), to.to_vec()));
        }
        Some(())
    }
}

/// The state while a path is followed from its top.
struct State<'a> {
    /// The policies that the next certificate may continue.
    expected: BTreeSet<&'a [u8]>,
    until_explicit: u32,
    until_no_mapping: u32,
    until_no_any: u32,
}

impl<'a> State<'a> {
    fn constrain(&mut self, policies: &Policies) {
        let lower = |count: u32, limit: Option<u32>| count.min(limit.unwrap_or(u32::MAX));
        self.until_explicit = lower(self.until_explicit, policies.require_explicit);
        self.until_no_mapping = lower(self.until_no_mapping, policies.inhibit_mapping);
        self.until_no_any = lower(self.until_no_any, policies.inhibit_any);
    }

    /// Keeps the policies that a certificate continues.
    fn narrow(&mut self, policies: &'a Policies, may_use_any: bool) {
        let expects_any = self.expected.contains(ANY_POLICY);
        let asserted = policies.asserted.iter().map(Vec::as_slice);
        let mut kept: BTreeSet<&[u8]> = asserted
            .filter(|id| *id != ANY_POLICY && (expects_any || self.expected.contains(id)))
            .collect();

        if may_use_any && policies.asserted.contains(ANY_POLICY) {
            kept.append(&mut self.expected);
        }
        self.expected = kept;
    }

    fn map(&mut self, policies: &'a Policies) {
        let before = self.expected.clone();
        for (from, _) in &policies.mappings {
            self.expected.remove(from.as_slice());
        }
        for (from, to) in &policies.mappings {
            let is_valid = before.contains(from.as_slice()) || before.contains(ANY_POLICY);
            if is_valid && self.until_no_mapping > 0 {
                self.expected.insert(to);
            }
        }
    }
}

/// Whether a path, leaf first, has a valid policy or needs none.
pub(super) fn are_satisfied(path: &[&Certificate]) -> bool {
    let [leaf, intermediates @ .., top] = path else {
        return true;
    };
    let mut state = State {
        expected: BTreeSet::from([ANY_POLICY]),
        until_explicit: u32::MAX,
        until_no_mapping: u32::MAX,
        until_no_any: u32::MAX,
    };
    state.constrain(&top.extensions.policies);

    for ca in intermediates.iter().rev() {
        let policies = &ca.extensions.policies;
        state.narrow(policies, state.until_no_any > 0 || ca.is_self_issued());
        state.map(policies);

        if !ca.is_self_issued() {
            state.until_explicit = state.until_explicit.saturating_sub(1);
            state.until_no_mapping = state.until_no_mapping.saturating_sub(1);
            state.until_no_any = state.until_no_any.saturating_sub(1);
        }
        state.constrain(policies);
    }

    let policies = &leaf.extensions.policies;
    state.narrow(policies, state.until_no_any > 0);
    let is_required = state.until_explicit <= 1 || policies.require_explicit == Some(0);
    !is_required || !state.expected.is_empty()
}
