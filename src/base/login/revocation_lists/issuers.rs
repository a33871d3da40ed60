//! Finds the CA that a line of a removal names.
//!
//! Invariant: a name selects at most one CA. Spellings of an issuer are the same CA exactly if the
//! verification of certificates takes them for the same.

use std::collections::{BTreeMap, BTreeSet};

use x509_parser::asn1_rs::FromDer;
use x509_parser::x509::X509Name;

use super::InvalidChange;
use crate::certificates::name::{self, COMMON_NAME, Name};

/// The number of whole names that an error lists.
const LISTED_NAMES_MAX: usize = 20;

/// The CAs that have revocations. Each is identified by its position.
#[derive(Default)]
pub(super) struct Issuers {
    cas: Vec<Ca>,
    by_der: BTreeMap<Vec<u8>, usize>,
    by_whole_name: BTreeMap<String, BTreeSet<usize>>,
    by_common_name: BTreeMap<String, BTreeSet<usize>>,
}

struct Ca {
    /// `None` if the name is malformed.
    name: Option<Name>,
    whole_name: String,
}

impl Issuers {
    /// Returns the position of the CA with this encoded name, and adds the CA if it is new.
    pub(super) fn insert(&mut self, der: &[u8]) -> usize {
        if let Some(position) = self.by_der.get(der) {
            return *position;
        }

        let name = Name::parse(der);
        let whole_name = X509Name::from_der(der).map(|(_, name)| name.to_string());
        let whole_name = whole_name.unwrap_or_default();
        let known = self
            .cas
            .iter()
            .position(|ca| name.is_some() && ca.name == name);
        let position = known.unwrap_or(self.cas.len());

        self.by_der.insert(der.to_vec(), position);
        let key = name::prepare(&whole_name);
        self.by_whole_name.entry(key).or_default().insert(position);
        for common_name in name::values(der, COMMON_NAME) {
            let key = name::prepare(&common_name);
            self.by_common_name.entry(key).or_default().insert(position);
        }

        if known.is_none() {
            self.cas.push(Ca { name, whole_name });
        }
        position
    }

    /// Returns the position of the CA with this whole name, or else with this common name.
    pub(super) fn find(&self, text: &str) -> Result<Option<usize>, InvalidChange> {
        let key = name::prepare(text);
        let found = self.by_whole_name.get(&key);
        let Some(found) = found.or_else(|| self.by_common_name.get(&key)) else {
            return Ok(None);
        };
        if found.len() == 1 {
            return Ok(found.first().copied());
        }

        let listed = found.iter().take(LISTED_NAMES_MAX);
        let names = listed.map(|position| self.cas[*position].whole_name.clone());
        let text = text.chars().take(200).collect();
        Err(InvalidChange::AmbiguousName(text, names.collect()))
    }

    /// Fails unless the CA at `position` is among those whose lists are `replaced`.
    pub(super) fn check_replaced(
        &self,
        position: usize,
        replaced: &BTreeSet<Name>,
    ) -> Result<(), InvalidChange> {
        let ca = &self.cas[position];
        if ca.name.as_ref().is_some_and(|name| replaced.contains(name)) {
            return Ok(());
        }
        Err(InvalidChange::NoReplacement(ca.whole_name.clone()))
    }
}
