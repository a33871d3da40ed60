//! `pontoon service sso`: shows the console's configuration of single sign-on.

use serde_json::Value as Json;

use super::client::ConsoleArgs;
use super::text::{format_fields, str_field};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Show the single sign-on provider, the redirect URI and the roles of groups
    #[command(after_help = "Example:\n  pontoon service sso --dir ./console")]
    Sso(ConsoleArgs),
}

pub(super) async fn run(Action::Sso(place): Action) -> anyhow::Result<()> {
    let format = |status: &Json| format_provider(&status["provider"]);
    place.show("sso", format).await
}

fn format_provider(provider: &Json) -> String {
    if provider.is_null() {
        return "single sign-on is off; start the console with --oidc FILE to enable it".into();
    }

    let settings = [
        ("issuer", "issuer"),
        ("client ID", "client_id"),
        ("redirect URI", "redirect_uri"),
        ("name claim", "name_claim"),
        ("groups claim", "groups_claim"),
    ];
    let settings = settings.map(|(title, key)| format!("{title:<14}{}", str_field(provider, key)));

    let mappings = format_fields(&provider["mappings"], &["group", "organization", "role"]);
    format!("{}\n\n{mappings}", settings.join("\n"))
}
