//! Finds the nodes of a service that share a host and would therefore fail together.

use std::collections::BTreeMap;

/// Returns a warning for each host that runs several nodes. `nodes` yields node IDs with their
/// hosts.
pub fn sharing<'a>(nodes: impl Iterator<Item = (u64, &'a str)>) -> Vec<String> {
    let mut hosts: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (id, host) in nodes {
        hosts.entry(host).or_default().push(id.to_string());
    }
    hosts.retain(|_, ids| ids.len() > 1);

    let mut warnings = Vec::new();
    for (host, ids) in hosts {
        let (others, last) = ids.split_at(ids.len() - 1);
        let ids = format!("{} and {}", others.join(", "), last[0]);
        warnings.push(format!(
            "nodes {ids} share the host {host}: if it goes down, so do they"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_share_a_host_are_named() {
        let warnings = sharing([(1, "a"), (2, "b"), (3, "a")].into_iter());
        let text = "nodes 1 and 3 share the host a: if it goes down, so do they";
        assert_eq!(warnings, [text]);
        let warnings = sharing([(1, "a"), (2, "a"), (3, "a")].into_iter());
        assert!(
            warnings[0].starts_with("nodes 1, 2 and 3 share"),
            "{warnings:?}"
        );
        assert!(sharing([(1, "a"), (2, "b")].into_iter()).is_empty());
    }
}
