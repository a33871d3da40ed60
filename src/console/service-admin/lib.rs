//! Administration of a running service through its primary: settings, users and data.
//!
//! Nothing here checks authorization; `operations` in the core does that first.

mod bounded_session;
pub mod browser;
pub mod command_line;
pub mod exports;
pub mod hot_keys;
pub mod imports;
pub mod key_deletion;
pub mod logins;
pub mod prompt;
pub mod rules;
mod session;
pub mod settings;
pub mod users;
mod workload;

use std::sync::Arc;

use pontoon_backup::key::DatabaseKey;
use pontoon_console_service_state::{EventLog, Services};

use browser::Browser;
use exports::Exports;
use imports::Importer;
use key_deletion::KeyDeletions;
use logins::Logins;
use rules::RulesCopier;
use settings::Settings;
use users::Users;
use workload::Workloads;

/// The parts of this crate, connected to each other.
pub struct ServiceAdmin {
    pub browser: Arc<Browser>,
    pub settings: Arc<Settings>,
    pub workloads: Arc<Workloads>,
    pub users: Arc<Users>,
    pub logins: Logins,
    pub rules: Arc<RulesCopier>,
    pub imports: Arc<Importer>,
    pub exports: Exports,
    pub key_deletions: KeyDeletions,
}

impl ServiceAdmin {
    /// `key` encrypts the keys of the CAs that issue client certificates.
    pub fn new(services: &Arc<Services>, events: &Arc<EventLog>, key: DatabaseKey) -> ServiceAdmin {
        let browser = Arc::new(Browser::new(services.clone()));
        let rules = Arc::new(RulesCopier::new(services.clone(), events.clone()));
        let settings = Arc::new(Settings::new(services.clone(), rules.clone()));
        let workloads = Workloads::new(services, settings.clone());
        let users = Users::new(services.clone(), events.clone(), rules.clone());
        let logins = Logins::new(services.clone(), events.clone(), settings.clone(), key);
        let imports = Arc::new(Importer::new(
            services.clone(),
            events.clone(),
            browser.clone(),
        ));
        let key_deletions = KeyDeletions::new(services.clone(), events.clone(), imports.clone());

        ServiceAdmin {
            browser,
            settings,
            workloads: Arc::new(workloads),
            users: Arc::new(users),
            logins,
            rules,
            imports,
            exports: Exports::default(),
            key_deletions,
        }
    }
}
