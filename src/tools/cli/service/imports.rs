//! `pontoon service` subcommands that import a running Redis into a service.

use reqwest::Method;
use serde_json::json;

use pontoon_psync::Uri;

use super::lookup::ServiceSelector;
use super::text::str_field;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Import a running Redis into a service and follow it until the cut-over
    #[command(after_help = "\
Example:
  PONTOON_IMPORT_SOURCE=redis://:PASSWORD@old:6379 \\
      pontoon service import sessions --dir ./console
  pontoon service show sessions --dir ./console
  pontoon service cut-over sessions --dir ./console")]
    Import {
        #[command(flatten)]
        one: ServiceSelector,
        /// Source URI: redis://[user:password@]host:port, or rediss:// for TLS; also valkey:// and
        /// valkeys://
        #[arg(long, value_name = "URI")]
        #[arg(env = "PONTOON_IMPORT_SOURCE", hide_env_values = true)]
        source: String,
        /// Delete the service's existing data first
        #[arg(long)]
        replace: bool,
        /// Do not verify the certificate of a TLS source
        #[arg(long)]
        source_insecure: bool,
        /// Confirm that you stop the writers before the cut-over, if the source cannot be paused
        #[arg(long)]
        writers_stopped: bool,
    },
    /// Finish an import: pause the source's writers, apply the last changes and compare
    #[command(after_help = "Example:\n  pontoon service cut-over sessions --dir ./console")]
    CutOver(ServiceSelector),
}

pub(super) async fn run(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Import {
            one,
            mut source,
            replace,
            source_insecure,
            writers_stopped,
        } => {
            if source_insecure {
                source = Uri::made_insecure(&source);
            }
            let service = one.find().await?;
            let mut request = json!({ "source": source, "replace": replace });
            if writers_stopped {
                request["writers_stopped"] = json!(true);
            }
            let import = service.post("/import", request).await?;
            let text = format!(
                "importing from {}; finish with `pontoon service cut-over {}`",
                str_field(&import, "source"),
                service.id
            );
            service.console.print(&import, &text);
        }
        Action::CutOver(one) => {
            let service = one.find().await?;
            let response = service.send(Method::POST, "/import/cut-over", None).await?;
            let text = format!(
                "cut-over of {service} requested; see `pontoon service events {}` for the result",
                service.id
            );
            service.console.print(&response, &text);
        }
    }
    Ok(())
}
