//! The configuration of webhooks: their URLs, their formats and the signing secret.
//!
//! Invariant: no error quotes a URL or the secret.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use url::Url;

use pontoon_common::{input, secret};

use super::{Format, Webhook};

/// The file in the console's directory that holds the generated secret.
const SECRET_FILE: &str = "webhook-secret";
const SECRET_LEN_MIN: usize = 16;
/// A webhook on this host always gets the Slack format, because Slack would interpret markup in the
/// unescaped `text` field of the JSON format.
const SLACK_HOST: &str = "hooks.slack.com";

/// The console's webhook flags.
#[derive(Clone, Default)]
pub struct Options {
    /// The URLs of the webhooks that receive each event as a JSON object.
    pub urls: Vec<String>,
    /// URLs that receive Slack messages.
    pub slack_urls: Vec<String>,
    /// A file with the signing secret. If `None`, a secret is generated in the console's directory.
    pub secret_file: Option<PathBuf>,
}

impl Options {
    /// Validates the webhook URLs and the signing secret without writing anything. `dir` is the
    /// console's directory.
    ///
    /// # Errors
    /// Fails if a webhook URL or the signing secret is invalid.
    pub fn check(&self, dir: &Path) -> anyhow::Result<()> {
        self.targets()?;
        self.read_secret(dir).map(drop)
    }

    pub(super) fn targets(&self) -> anyhow::Result<Vec<(Webhook, Url)>> {
        let json = self.urls.iter().map(|url| (url, Format::Json));
        let slack = self.slack_urls.iter().map(|url| (url, Format::Slack));
        // Skip empty URLs, which result from stray spaces in an environment variable.
        let given = json.chain(slack).filter(|(url, _)| !url.trim().is_empty());

        let mut targets = Vec::new();
        for (number, (text, format)) in (1..).zip(given) {
            let invalid =
                || format!("the URL of webhook {number} is invalid; use https://host/path");
            targets.push(parse_target(number, text, format).with_context(invalid)?);
        }
        Ok(targets)
    }

    /// Reads the signing secret. Returns `None` if it has yet to be generated.
    pub(super) fn read_secret(&self, dir: &Path) -> anyhow::Result<Option<String>> {
        let generated = dir.join(SECRET_FILE);
        let path = self.secret_file.as_ref().unwrap_or(&generated);
        let secret = match input::read_token(path) {
            Err(e) if e.kind() == ErrorKind::NotFound && self.secret_file.is_none() => {
                return Ok(None);
            }
            read => {
                read.with_context(|| format!("cannot read the webhook secret {}", path.display()))?
            }
        };

        ensure!(
            secret.chars().count() >= SECRET_LEN_MIN,
            "the webhook secret in {} is too short; use at least {SECRET_LEN_MIN} characters",
            path.display()
        );
        Ok(Some(secret))
    }
}

/// Parses a webhook's URL. Returns `None` unless it is an HTTP or HTTPS URL.
pub(super) fn parse_target(number: usize, text: &str, format: Format) -> Option<(Webhook, Url)> {
    let url = Url::parse(text).ok();
    let url = url.filter(|url| matches!(url.scheme(), "http" | "https"))?;
    let host = url.host_str()?;

    let webhook = Webhook {
        number,
        host: url.port().map_or(host.into(), |p| format!("{host}:{p}")),
        format: if host == SLACK_HOST {
            Format::Slack
        } else {
            format
        },
    };
    Some((webhook, url))
}

pub(super) fn generate_secret(dir: &Path) -> anyhow::Result<String> {
    let path = dir.join(SECRET_FILE);
    let secret = secret::make();
    secret::write(&path, &secret)
        .with_context(|| format!("cannot write the webhook secret {}", path.display()))?;
    tracing::info!(file = %path.display(), "generated the webhook signing secret");
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_of_a_url_is_shown() {
        let urls = [
            "https://user:hidden@example.com:8443/hidden?key=hidden",
            "",
            "https://hooks.slack.com/services/hidden",
        ];
        let mut options = Options {
            urls: urls.map(String::from).into(),
            slack_urls: vec!["http://chat.example.com/hidden".into()],
            secret_file: None,
        };
        let targets = options.targets().unwrap();
        let shown = targets.iter().map(|(w, _)| (w.number, &*w.host, w.format));
        let expected = [
            (1, "example.com:8443", Format::Json),
            (2, "hooks.slack.com", Format::Slack),
            (3, "chat.example.com", Format::Slack),
        ];
        assert_eq!(shown.collect::<Vec<_>>(), expected);

        options.slack_urls.push("htps://host/hidden".into());
        assert_eq!(
            format!("{:#}", options.targets().unwrap_err()),
            "the URL of webhook 4 is invalid; use https://host/path"
        );
    }

    #[test]
    fn the_secret_is_generated_or_given() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let mut options = Options::default();
        assert_eq!(options.read_secret(dir).unwrap(), None);
        let generated = generate_secret(dir).unwrap();
        assert_eq!(options.read_secret(dir).unwrap(), Some(generated));

        let file = dir.join("given");
        options.secret_file = Some(file.clone());
        let error = || options.check(dir).unwrap_err().to_string();
        assert!(error().starts_with("cannot read the webhook secret"));
        std::fs::write(&file, "brief\n").unwrap();
        assert!(error().contains("at least 16 characters"));
        std::fs::write(&file, "\u{feff}0123456789abcdef\r\n").unwrap();
        let given = options.read_secret(dir).unwrap();
        assert_eq!(given.as_deref(), Some("0123456789abcdef"));
    }
}
