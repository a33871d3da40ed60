//! `pontoon service`: manages services through the console's REST API.
//!
//! `client` sends the requests, `lookup` finds a service by name, `wait` implements `--wait` and
//! `text` formats responses. Each other module is a group of subcommands.
//!
//! **Invariant**: subcommands also work with a console of the previous release.

mod alerts;
mod api;
mod backups;
mod catalog;
mod client;
mod connect;
mod delete_keys;
mod events;
mod export;
mod hot_keys;
mod imports;
mod lifecycle;
mod logs;
mod lookup;
mod maintenance;
mod members;
mod organizations;
mod prompt;
mod reshard;
mod settings;
mod sso;
mod text;
mod tokens;
mod users;
mod wait;

use pontoon_term::ExitStatus;

/// Manage services through a console's REST API
///
/// A service can be given by its name, in any letter case, or by its id.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon service create --dir ./console --name sessions --plan premium --wait
  pontoon service list --dir ./console
  pontoon service connect sessions --dir ./console
  pontoon service show sessions --dir ./console --output json
  pontoon service events s-0123456789 --url https://console.example.com:8443 \\
      --ca ca.pem --token-file token")]
pub(super) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    #[command(flatten)]
    Lifecycle(lifecycle::Action),
    #[command(flatten)]
    Connect(connect::Action),
    #[command(flatten)]
    Logs(logs::Action),
    #[command(flatten)]
    Events(events::Action),
    #[command(flatten)]
    Catalog(catalog::Action),
    #[command(flatten)]
    Maintenance(maintenance::Action),
    #[command(flatten)]
    Backups(backups::Action),
    #[command(flatten)]
    Settings(settings::Action),
    #[command(flatten)]
    Users(users::Action),
    #[command(flatten)]
    Imports(imports::Action),
    #[command(flatten)]
    Export(export::Action),
    #[command(flatten)]
    DeleteKeys(delete_keys::Action),
    #[command(flatten)]
    Prompt(prompt::Action),
    #[command(flatten)]
    HotKeys(hot_keys::Action),
    #[command(flatten)]
    Sso(sso::Action),
    #[command(flatten)]
    Alerts(alerts::Action),
    #[command(flatten)]
    Members(members::Action),
    #[command(flatten)]
    Organizations(organizations::Action),
    #[command(flatten)]
    Tokens(tokens::Action),
    #[command(flatten)]
    Api(api::Action),
}

pub(super) fn run(args: Args) -> anyhow::Result<ExitStatus> {
    pontoon_term::runtime(1)?.block_on(async {
        match args.action {
            Action::Lifecycle(action) => return lifecycle::run(action).await,
            Action::Backups(action) => return backups::run(action).await,
            Action::Alerts(action) => return alerts::run(action).await,
            Action::Api(action) => return api::run(action).await,
            Action::Prompt(action) => return prompt::run(action).await,
            Action::HotKeys(action) => hot_keys::run(action).await?,
            Action::Users(action) => return users::run(action).await,
            Action::Connect(action) => connect::run(action).await?,
            Action::Logs(action) => logs::run(action).await?,
            Action::Events(action) => events::run(action).await?,
            Action::Catalog(action) => catalog::run(action).await?,
            Action::Maintenance(action) => maintenance::run(action).await?,
            Action::Settings(action) => settings::run(action).await?,
            Action::Imports(action) => imports::run(action).await?,
            Action::Export(action) => export::run(action).await?,
            Action::DeleteKeys(action) => delete_keys::run(action).await?,
            Action::Sso(action) => sso::run(action).await?,
            Action::Members(action) => members::run(action).await?,
            Action::Organizations(action) => organizations::run(action).await?,
            Action::Tokens(action) => tokens::run(action).await?,
        }
        Ok(ExitStatus::Yes)
    })
}
