//! `pontoon service sso`: shows the console's configuration of single sign-on.

use serde_json::Value as Json;

use super::client::{ConsoleArgs, needs_upgrade};
use super::text::{items, str_field, titled_table};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Show the single sign-on provider, the redirect URI and the roles of groups
    #[command(after_help = "Example:\n  pontoon service sso --dir ./console")]
    Sso(ConsoleArgs),
}

pub(super) async fn run(Action::Sso(place): Action) -> anyhow::Result<()> {
    let console = place.open()?;
    let status = console.get("sso").await.map_err(needs_upgrade)?;
    console.print(&status, &format_provider(&status["provider"]));
    Ok(())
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

    let columns = ["group", "organization", "role"];
    let rows = items(&provider["mappings"]).map(|mapping| {
        columns
            .map(|key| str_field(mapping, key).to_string())
            .to_vec()
    });
    format!(
        "{}\n\n{}",
        settings.join("\n"),
        titled_table(&columns, rows)
    )
}
