//! Finds a valid path from a client's certificate to a configured CA (RFC 5280, section 6).
//!
//! Invariants:
//! - A path continues through the configured CAs as far as it can. So a CA's revocation, expiry and
//!   constraints also apply to the configured CAs below it.
//! - Every certificate of a path is checked, including the one at its top.
//! - Anyone can send a chain, so the work for one is limited.

use super::certificate::{Certificate, Signature};
use super::constraints::{GeneralName, resembles_dns_name};
use super::{Refusal, Revocations, policies};

/// The certificates in a path, including the client's and the root.
const PATH_LEN_MAX: usize = 10;
/// The signatures that are checked for one chain.
const SIGNATURES_MAX: usize = 100;
/// The comparisons of a name with a constraint for one chain.
const COMPARISONS_MAX: usize = 250_000;

/// The certificates from which a path is built, and what it is checked against.
pub(super) struct Candidates<'a> {
    pub configured: &'a [Certificate],
    pub presented: &'a [Certificate],
    pub revocations: &'a Revocations,
    pub now_s: u64,
}

impl<'a> Candidates<'a> {
    /// Returns a valid path, leaf first, or else the most specific reason why there is none.
    pub(super) fn find_path(&self, leaf: &'a Certificate) -> Result<Vec<&'a Certificate>, Refusal> {
        let mut search = Search {
            candidates: self,
            path: vec![leaf],
            signatures: 0,
            comparisons: 0,
        };

        // A self-signed certificate can be pinned by configuring it instead of a CA.
        let is_pinned = self.configured.iter().any(|own| own.signed == leaf.signed);
        if is_pinned && leaf.is_self_signed() {
            search.check()?;
        } else {
            search.extend(false)?;
        }
        Ok(search.path)
    }
}

struct Search<'s, 'a> {
    candidates: &'s Candidates<'a>,
    path: Vec<&'a Certificate>,
    signatures: usize,
    comparisons: usize,
}

impl Search<'_, '_> {
    /// Completes the path, whose last certificate may be a configured one. A failure leaves the path
    /// as it was.
    fn extend(&mut self, is_configured: bool) -> Result<(), Refusal> {
        let last = self.path[self.path.len() - 1];
        if is_configured && last.is_self_signed() {
            return self.check();
        }

        let Candidates {
            configured,
            presented,
            ..
        } = *self.candidates;
        // What a client sends cannot extend a path that has reached a configured CA.
        let presented = if is_configured { &[] } else { presented };
        let configured = configured.iter().map(|issuer| (issuer, true));
        let issuers = configured.chain(presented.iter().map(|issuer| (issuer, false)));

        let mut refusal = Refusal::UnknownIssuer;
        let mut has_issuer = false;
        for (issuer, is_issuer_configured) in issuers {
            if issuer.subject != last.issuer || self.has_visited(issuer) {
                continue;
            }
            self.signatures += 1;
            if self.signatures > SIGNATURES_MAX || self.path.len() == PATH_LEN_MAX {
                return Err(refusal.max(Refusal::TooComplex));
            }

            match last.signature_by(issuer) {
                Signature::Valid => {}
                // A configured CA is trusted without its signature, which may be an old SHA-1 one.
                Signature::Unsupported if is_configured && last.names_as_issuer(issuer) => {}
                Signature::Unsupported => {
                    refusal = refusal.max(Refusal::Algorithm);
                    continue;
                }
                Signature::Invalid => continue,
            }

            has_issuer = true;
            self.path.push(issuer);
            match self.extend(is_issuer_configured) {
                Ok(()) => return Ok(()),
                Err(other) => refusal = refusal.max(other),
            }
            self.path.pop();
        }

        if is_configured && !has_issuer {
            return self.check();
        }
        Err(refusal)
    }

    /// Whether this very CA is in the path. Another certificate for the same name and key may still
    /// follow, or a client could end the path early by sending one.
    fn has_visited(&self, issuer: &Certificate) -> bool {
        self.path.iter().any(|one| std::ptr::eq(*one, issuer))
    }

    /// Checks a complete path, whose signatures are valid.
    fn check(&mut self) -> Result<(), Refusal> {
        for certificate in &self.path {
            self.check_alone(certificate)?;
        }
        check_client(self.path[0], self.path.len() == 1)?;

        let mut cas_below = 0;
        for (position, ca) in self.path.iter().enumerate().skip(1) {
            if !may_issue(ca, position + 1 == self.path.len()) {
                return Err(Refusal::NotAuthority);
            }
            if ca.extensions.path_len.is_some_and(|max| cas_below > max) {
                return Err(Refusal::PathLength);
            }
            cas_below += u32::from(!ca.is_self_issued());
        }

        self.check_names()?;
        policies::are_satisfied(&self.path)
            .then_some(())
            .ok_or(Refusal::Policy)
    }

    /// The checks that do not depend on a certificate's position.
    fn check_alone(&self, certificate: &Certificate) -> Result<(), Refusal> {
        let now_s = self.candidates.now_s;
        if self.candidates.revocations.contains(certificate) {
            Err(Refusal::Revoked)
        } else if now_s > certificate.expires_s {
            Err(Refusal::Expired)
        } else if now_s < certificate.starts_s {
            Err(Refusal::Early)
        } else if certificate.extensions.has_defect {
            Err(Refusal::Extension)
        } else if certificate.extensions.excludes_clients {
            Err(Refusal::Usage)
        } else {
            Ok(())
        }
    }

    /// Applies each CA's name constraints to all certificates below it.
    fn check_names(&mut self) -> Result<(), Refusal> {
        let leaf = self.path[0];
        let mut hosts = Vec::new();
        if !leaf
            .names
            .iter()
            .any(|name| matches!(name, GeneralName::Dns(_)))
        {
            let names = leaf
                .common_names
                .iter()
                .filter(|name| resembles_dns_name(name));
            hosts.extend(names.cloned().map(GeneralName::Dns));
        }

        let mut names: Vec<&GeneralName> = leaf.names.iter().chain(&hosts).collect();
        for ca in &self.path[1..] {
            if let Some(constraints) = &ca.extensions.name_constraints {
                self.comparisons += names.len() * constraints.cost();
                if self.comparisons > COMPARISONS_MAX {
                    return Err(Refusal::TooComplex);
                }
                if !names.iter().all(|name| constraints.allow(name)) {
                    return Err(Refusal::NameConstraints);
                }
            }
            if !ca.is_self_issued() {
                names.extend(&ca.names);
            }
        }
        Ok(())
    }
}

fn check_client(leaf: &Certificate, is_pinned: bool) -> Result<(), Refusal> {
    let extensions = &leaf.extensions;
    // `openssl req -x509` marks every self-signed certificate as a CA.
    if extensions.is_ca == Some(true) && !is_pinned {
        return Err(Refusal::AuthorityAsClient);
    }

    let usage = extensions.key_usage;
    let may_sign = usage.is_none_or(|usage| usage.digital_signature() || usage.key_agreement());
    if !may_sign || extensions.has_other_type {
        return Err(Refusal::Usage);
    }
    Ok(())
}

/// As in OpenSSL, only the top of a path may lack basic constraints, and only if it is a root of
/// version 1 or has the key usage of a CA.
fn may_issue(ca: &Certificate, is_top: bool) -> bool {
    let usage = ca.extensions.key_usage;
    let is_implied = ca.is_version_1 && ca.is_self_signed() || usage.is_some();
    let is_ca = ca.extensions.is_ca.unwrap_or(is_top && is_implied);
    is_ca && usage.is_none_or(|usage| usage.key_cert_sign())
}
