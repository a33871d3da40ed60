//! Creates services.
//!
//! Invariant: every initial setting is checked before anything is stored, because a service does
//! not finish starting until all of them are applied.

use pontoon_console_provisioning::catalog::{self, Runtime};
use pontoon_console_provisioning::names::{checked_name, new_id};
use pontoon_console_provisioning::service::new_service;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_admin::settings::Settings;
use pontoon_control::invitation::Invitation;
use pontoon_control::model::{Create, Role, Service};
use pontoon_control::shards;
use pontoon_control::tiering;
use pontoon_control::workload::Workload;

use super::standby::Inherited;
use super::{Operations, StandbySource};
use crate::standby::kubernetes::check_reachable;

/// What a new service starts with.
#[derive(Debug, Default)]
pub struct CreateOptions {
    pub workload: Workload,
    pub is_tiered: bool,
    /// Names and values as users write them. They take precedence over the workload's.
    pub settings: Vec<(String, String)>,
    pub is_protected: bool,
    /// Whether the disks are encrypted. By default they are only if a standby's source has them so.
    pub is_encrypted: Option<bool>,
    /// The number of shards. The default is 1.
    pub shards: Option<u64>,
    /// The ID of a release. The default is the catalog's first.
    pub release: Option<String>,
    /// Makes the service a standby region. An empty plan and the release then default to the
    /// source's.
    pub standby: Option<StandbySource>,
}

impl CreateOptions {
    fn has_encrypted_invitation(&self) -> bool {
        let Some(StandbySource::Invitation(text)) = &self.standby else {
            return false;
        };
        Invitation::parse(text).is_ok_and(|invitation| invitation.encrypted_disks)
    }

    fn shard_count(&self, inherited: Option<&Inherited>) -> Result<u16, Error> {
        let count = shards::checked_count(self.shards.unwrap_or(1)).map_err(Error::Invalid)?;
        // An invitation does not say how many shards its source will have at the first copy.
        let inherited = inherited.filter(|inherited| inherited.source.is_some());
        match inherited.map(|inherited| inherited.shards) {
            Some(needed) if self.shards.is_some() && count != needed => {
                Err(Error::Invalid(format!(
                    "a standby has as many shards as its source, which has {needed}; omit shards"
                )))
            }
            needed => Ok(needed.unwrap_or(count)),
        }
    }
}

impl Operations {
    /// Creates a service. Its nodes start in the background.
    ///
    /// # Errors
    /// Fails if the name, plan or region is invalid, or the service limit has been reached.
    pub fn create(&self, request: &Create) -> Result<Service, Error> {
        self.create_with(request, &CreateOptions::default())
    }

    /// Creates a service with initial settings.
    pub fn create_with(&self, request: &Create, options: &CreateOptions) -> Result<Service, Error> {
        self.create_as(new_id(), request, options)
    }

    pub(super) fn create_as(
        &self,
        id: String,
        request: &Create,
        options: &CreateOptions,
    ) -> Result<Service, Error> {
        self.may(Role::Operator)?;

        let console = &self.console;
        let (request, settings) = self.checked_creation(request, options)?;
        let plan = console.services.catalog.chosen(&request.plan)?;
        let runtime = console.services.runtime(&request.cloud, &request.region);
        let inherited = self.inherited_by(options)?;
        let source = inherited.as_ref().and_then(|i| i.source.as_ref());
        let is_tiered = is_tiered(&settings) || self.has_tiered_source(inherited.as_ref());
        let count = options.shard_count(inherited.as_ref())?;
        console.services.check_service_limit(count)?;

        // A standby's other shards are recorded once its supervisor has copied them.
        let recorded = if inherited.is_some() { 1 } else { count };
        let port = |taken: &[u16]| console.launcher.free_ports(taken, recorded, |_, _| {});
        let memory = plan.memory_mib;
        let store = &console.store;
        let org = &self.who.org;
        let in_kubernetes = runtime == Runtime::Kubernetes;
        let release = self.release_of_new(options, source, runtime);
        let is_encrypted = self.is_new_encrypted(options, source)?;

        let insert = || {
            if is_tiered {
                for shard in shards::ids_of(&id, count) {
                    console.services.tierings.mark_disk_applied(&shard)?;
                }
            }
            // The record of a refusal keeps a standby from being reported as unencrypted.
            if is_encrypted || options.standby.is_some() && options.is_encrypted.is_some() {
                console.services.encryptions.request(&id, is_encrypted)?;
            }
            if options.is_protected {
                self.store_protection(&id, true)?;
            }
            if !in_kubernetes {
                let details = (&request, memory, release);
                return store.create_shards(&id, org, details, now_ms(), recorded, port);
            }
            let service = new_service(&id, org, (&request, memory, release));
            store.add_kubernetes_shards(&service, false, count)?;
            Ok(service)
        };
        let service = match &options.standby {
            Some(standby) => self.create_standby(&id, standby, insert)?,
            None => console.admin.workloads.create_with(&id, settings, insert)?,
        };

        let standby = match source {
            Some(source) => format!(" as a standby region of {}", source.name),
            None => " as a standby region".into(),
        };
        let purpose = match (options.workload, is_tiered) {
            _ if inherited.is_some() => &standby,
            (Workload::Database, false) => "",
            (Workload::Database, true) => " as a tiered database",
            (Workload::Cache, false) => " as a cache",
            (Workload::Cache, true) => " as a tiered cache",
        };
        let cloud = &service.cloud;
        let region = &service.region;
        let shards = match count {
            1 => String::new(),
            _ => format!("{count} shards of "),
        };
        let text = format!(
            "service {} created{purpose} with {shards}plan {} in {cloud}, {region}",
            service.name, service.plan
        );
        self.note(Some(&service.id), "create", &text);
        if is_encrypted {
            self.note(Some(&id), "setting", "encrypted disks turned on");
        }
        for (name, value) in &options.settings {
            self.note(Some(&id), "setting", &format!("{name} set to {value:?}"));
        }

        console.launcher.start(&id)?;
        Ok(service)
    }

    /// Checks a request to create a service, apart from the limit on services. Returns it with the
    /// catalog's IDs, and the service's initial settings.
    pub fn checked_creation(
        &self,
        request: &Create,
        options: &CreateOptions,
    ) -> Result<(Create, Vec<(String, String)>), Error> {
        let services = &self.console.services;
        let name = checked_name(&request.name)?;
        let inherited = self.inherited_by(options)?;
        let plan = match &inherited {
            Some(inherited) if request.plan.is_empty() => inherited.default_plan()?,
            _ => &request.plan,
        };
        let plan = services.catalog.chosen(plan)?;
        let (cloud, region) =
            catalog::find_place(&services.catalog, &request.cloud, &request.region)?;

        let runtime = services.runtime(&cloud.id, &region.id);
        let settings = self.initial_settings(options)?;
        if let Some(inherited) = &inherited {
            inherited.check(plan, runtime)?;
            let source = inherited.source.as_ref();
            let place = services.remotes.region(&cloud.id, &region.id);
            let is_local = source.is_some_and(|s| services.remotes.of(&s.id).is_none());
            check_reachable(&inherited.endpoint, is_local, place)?;

            if !settings.is_empty() {
                return Err(Error::Invalid(
                    "a standby gets its workload, tiering, settings and allow-list from its \
                     source; omit them"
                        .into(),
                ));
            }
        }
        if is_tiered(&settings) || self.has_tiered_source(inherited.as_ref()) {
            services.check_tiered_size(plan, runtime)?;
        } else {
            services.check_size(plan, runtime)?;
        }

        let count = options.shard_count(inherited.as_ref())?;
        services.check_shards_fit(plan, runtime, count)?;
        if let Some(release) = &options.release {
            self.check_release_exists(release, runtime != Runtime::Local)?;
        }
        let source = inherited.as_ref().and_then(|i| i.source.as_ref());
        if self.is_new_encrypted(options, source)? {
            let release = self.release_of_new(options, source, runtime);
            let checked = self.check_can_encrypt(runtime, (&cloud.id, &region.id), release);
            checked.map_err(|error| match options.is_encrypted {
                Some(_) => error,
                None => Error::Invalid(format!(
                    "the source's disks are encrypted, but its standby's cannot be: {error}. To \
                     store the same data unencrypted, set encrypted_disks to false"
                )),
            })?;
        }

        let request = Create {
            name,
            cloud: cloud.id.clone(),
            region: region.id.clone(),
            plan: plan.id.clone(),
        };
        Ok((request, settings))
    }

    /// The release of a new service. `source` is that of a standby.
    fn release_of_new<'a>(
        &'a self,
        options: &'a CreateOptions,
        source: Option<&Service>,
        runtime: Runtime,
    ) -> &'a str {
        let catalog = &self.console.services.catalog;
        let mut releases = catalog.releases.iter();
        let first = releases.find(|r| r.is_for(runtime != Runtime::Local));
        let of_source = source.and_then(|s| catalog.release(&s.release));
        let of_source = of_source.filter(|r| r.is_for(runtime != Runtime::Local));

        let default = of_source.or(first).map_or(catalog::OWN, |r| &r.id);
        options.release.as_deref().unwrap_or(default)
    }

    fn is_new_encrypted(
        &self,
        options: &CreateOptions,
        source: Option<&Service>,
    ) -> anyhow::Result<bool> {
        let encryptions = &self.console.services.encryptions;
        match (options.is_encrypted, source) {
            (None, Some(source)) => encryptions.is_wanted(&source.id),
            (None, None) => Ok(options.has_encrypted_invitation()),
            (chosen, _) => Ok(chosen == Some(true)),
        }
    }

    fn inherited_by(&self, options: &CreateOptions) -> Result<Option<Inherited>, Error> {
        let source = options.standby.as_ref();
        source.map(|source| self.inherited(source)).transpose()
    }

    /// Whether a standby is known to need the larger disk for its first copy.
    fn has_tiered_source(&self, inherited: Option<&Inherited>) -> bool {
        let source = inherited.and_then(|inherited| inherited.source.as_ref());
        source.is_some_and(|source| self.console.services.tierings.get(&source.id).is_some())
    }

    /// Returns the checked and normalized settings of a new service.
    fn initial_settings(&self, options: &CreateOptions) -> Result<Vec<(String, String)>, Error> {
        let mut given = Settings::normalize_settings(&options.settings)?;
        if options.is_tiered {
            given.push((tiering::SETTING.into(), "yes".into()));
        }
        given.sort();
        given.dedup();

        if let Some([(name, _), _]) = given.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(Error::Invalid(format!(
                "{name}: two different values are given; give only one"
            )));
        }
        self.check_values(&given)?;

        let mut settings = options.workload.settings();
        settings.retain(|(name, _)| given.iter().all(|(other, _)| other != name));
        settings.extend(given);
        Ok(settings)
    }
}

fn is_tiered(settings: &[(String, String)]) -> bool {
    settings.contains(&(tiering::SETTING.into(), "yes".into()))
}
