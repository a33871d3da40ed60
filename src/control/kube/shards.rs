//! How a cache with shards maps to `Cache` resources. The user's resource is shard 0, and the
//! operator derives one for each other shard.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use pontoon_control::shards::{self, INFIX};

use crate::spec::{CacheSpec, ServiceOptions};
use crate::{Cache, names};

/// Maximum length of the name of a cache with shards, so that those of its shards are valid too.
pub(crate) const NAME_LEN_MAX: usize = names::NAME_LEN_MAX - INFIX.len() - 2;

const COUNT_REFUSAL: &str = "the backups need spec.shards: ";

/// The error of a new cache whose backups have `count` shards, and not the number in its spec.
pub fn count_refusal(count: usize) -> String {
    format!("{COUNT_REFUSAL}{count}; delete this Cache, and create it with that number")
}

/// If `error` is a [`count_refusal`], returns its number of shards.
pub fn needed_count(error: &str) -> Option<u16> {
    let (count, _) = error.strip_prefix(COUNT_REFUSAL)?.split_once(';')?;
    count.parse().ok()
}

/// The position of a cache among the shards of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shard<'a> {
    /// The name of the cache that is shard 0.
    pub service: &'a str,
    pub number: u16,
    pub count: u16,
}

/// What a change of the number of shards may do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReshardingOptions {
    /// Converts a cache without shards although some of its requests would then fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub force: Option<bool>,
    /// Lets a cache with an allkeys policy evict the keys that do not fit in their shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evict: Option<bool>,
}

impl Shard<'_> {
    /// The names of the caches of all shards, by number.
    pub fn caches(&self) -> Vec<String> {
        shards::ids_of(self.service, self.count)
    }
}

impl Cache {
    /// Which shard this cache is; `None` if the service has no shards.
    pub fn shard(&self) -> Option<Shard<'_>> {
        let count = self.spec.shards.filter(|count| *count > 1)?;
        let name = self.metadata.name.as_deref()?;
        let (service, number) = match self.spec.shard_of {
            Some(_) => shards::split(name),
            None => (name, 0),
        };
        Some(Shard {
            service,
            number,
            count,
        })
    }
}

impl CacheSpec {
    /// The spec of the shard `number` of the cache `service`, which has this spec.
    pub fn for_shard(&self, service: &str, number: u16) -> CacheSpec {
        let mut restore = self.restore.clone();
        if let Some(source) = restore.as_mut().and_then(|from| from.cache.as_mut()) {
            *source = shards::id_of(source, number);
        }

        CacheSpec {
            shard_of: Some(service.into()),
            service: self
                .service
                .as_ref()
                .map(|options| options.for_shard(number)),
            password_secret: None,
            region: None,
            resharding: None,
            restore,
            restore_in_place: None,
            ..self.clone()
        }
    }
}

/// Appends the shard's suffix to the first label of a host name, so that a wildcard certificate for
/// the service covers its shards.
fn host_of_shard(host: &str, number: u16) -> String {
    let (first, rest) = host.split_at(host.find('.').unwrap_or(host.len()));
    shards::id_of(first, number) + rest
}

impl ServiceOptions {
    /// Gives a shard its own host names, also where an annotation has them, as for ExternalDNS.
    fn for_shard(&self, number: u16) -> ServiceOptions {
        let hosts = [&self.host, &self.replica_host];
        let rename = |word: &str| {
            if hosts
                .iter()
                .any(|host| host.as_deref() == Some(word.trim_end_matches('.')))
            {
                return host_of_shard(word, number);
            }
            word.to_string()
        };

        let mut options = self.clone();
        for host in [&mut options.host, &mut options.replica_host]
            .into_iter()
            .flatten()
        {
            *host = rename(host);
        }
        let annotations = [&mut options.annotations, &mut options.replica_annotations];
        for value in annotations
            .into_iter()
            .flatten()
            .flat_map(|all| all.values_mut())
        {
            *value = value.split(',').map(rename).collect::<Vec<_>>().join(",");
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_shard_gets_its_own_hosts_and_source_and_no_request() {
        let spec: CacheSpec = serde_json::from_value(json!({
            "plan": "premium",
            "shards": 3,
            "service": {
                "host": "shop.example.com",
                "annotations": { "hostname": "shop.example.com.", "note": "shop" },
            },
            "restore": { "cache": "old" },
            "restoreInPlace": { "clusterId": "c-1" },
        }))
        .unwrap();

        let shard = Cache::new("shop-shard-2", spec.for_shard("shop", 2));
        let position = shard.shard().unwrap();
        assert_eq!((position.service, position.number), ("shop", 2));

        let derived = json!(shard.spec);
        assert_eq!(derived["service"]["host"], "shop-shard-2.example.com");
        assert_eq!(
            derived["service"]["annotations"],
            json!({ "hostname": "shop-shard-2.example.com.", "note": "shop" })
        );
        assert_eq!(derived["restore"]["cache"], "old-shard-2");
        assert_eq!(shard.spec.restore_in_place, None);

        // The name alone does not make a cache a shard of another.
        assert_eq!(Cache::new("shop-shard-2", spec).shard().unwrap().number, 0);
    }
}
