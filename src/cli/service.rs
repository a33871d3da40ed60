//! `pontoon service`: manages services through the console's REST API.

mod inside;
mod text;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use clap::Subcommand;
use reqwest::{Method, StatusCode};
use serde_json::{Value as Json, json};

use pontoon_net::tls;
use pontoon_term::progress::{NOTICE_DELAY, waited};
use pontoon_term::{ExitStatus, Output, print};

use text::{events_of, left_of, parts_of, rfc3339, rows_of, text_of, word};

/// Manage services through a console's REST API
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon service create --dir ./console --name sessions --plan premium \\
      --cloud aws --region us-east-1 --wait
  pontoon service list --dir ./console
  pontoon service show s-0123456789 --dir ./console --output json
  pontoon service events s-0123456789 --url https://console.example.com:8443 \\
      --ca ca.pem --token-file token")]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List all services
    #[command(after_help = "Example:\n  pontoon service list --dir ./console")]
    List(Where),
    /// Show a service's connection details and nodes; exit with 3 if it is unavailable
    #[command(after_help = "Example:\n  pontoon service show s-0123456789 --dir ./console")]
    Show(One),
    /// Create a service
    #[command(
        after_help = "Example:\n  pontoon service create --name sessions --plan premium --cloud aws \\\n      --region us-east-1 --wait --dir ./console"
    )]
    Create {
        #[command(flatten)]
        place: Where,
        /// Display name
        #[arg(long)]
        name: String,
        /// Plan from the catalog, such as hobbyist, startup, business or premium
        #[arg(long)]
        plan: String,
        /// Cloud from the catalog
        #[arg(long)]
        cloud: String,
        /// Region from the catalog
        #[arg(long)]
        region: String,
        /// Wait until all nodes are running
        #[arg(long)]
        wait: bool,
    },
    /// Rename a service
    #[command(
        after_help = "Example:\n  pontoon service rename s-0123456789 --name carts --dir ./console"
    )]
    Rename {
        #[command(flatten)]
        one: One,
        /// New name
        #[arg(long)]
        name: String,
    },
    /// Power a service off or on; its data and URI are kept
    #[command(after_help = "Example:\n  pontoon service power s-0123456789 off --dir ./console")]
    Power {
        #[command(flatten)]
        one: One,
        /// Power state
        #[arg(value_parser = ["on", "off"])]
        power: String,
    },
    /// Make a standby the primary
    Switchover(Switchover),
    /// Change a service's plan online, one node at a time
    #[command(
        after_help = "Example:\n  pontoon service plan s-0123456789 --to premium --wait --dir ./console"
    )]
    Plan {
        #[command(flatten)]
        one: One,
        /// Plan from the catalog, such as hobbyist, startup, business or premium
        #[arg(long, value_name = "PLAN")]
        to: String,
        /// Wait until all nodes match the new plan
        #[arg(long)]
        wait: bool,
    },
    /// Upgrade a service online, one node at a time
    ///
    /// The upgrade starts in the next maintenance window, unless --now is given.
    #[command(
        after_help = "Example:\n  pontoon service upgrade s-0123456789 --to 0.2.0 --now --wait --dir ./console"
    )]
    Upgrade {
        #[command(flatten)]
        one: One,
        /// Release from the catalog
        #[arg(long, value_name = "RELEASE")]
        to: String,
        /// Start now instead of in the maintenance window
        #[arg(long)]
        now: bool,
        /// Wait until all nodes run the new release
        #[arg(long, requires = "now")]
        wait: bool,
    },
    /// Set the weekly maintenance window in which pending upgrades start
    #[command(
        after_help = "Example:\n  pontoon service window s-0123456789 --day sunday --hour 3 --dir ./console"
    )]
    Window {
        #[command(flatten)]
        one: One,
        /// Day of the week, monday to sunday
        #[arg(long, value_name = "DAY")]
        day: String,
        /// Hour in UTC, 0 to 23
        #[arg(long, value_name = "HOUR", value_parser = clap::value_parser!(u8).range(0..24))]
        hour: u8,
    },
    /// Restart a node; a primary switches over first if possible
    #[command(
        after_help = "Example:\n  pontoon service restart-node s-0123456789 --node 2 --dir ./console"
    )]
    RestartNode {
        #[command(flatten)]
        one: One,
        /// Node id
        #[arg(long, value_name = "ID")]
        node: u64,
    },
    /// Restore a service to a point in time or log index
    ///
    /// This replaces the current data. The URI stays the same, and the service is unavailable
    /// during the restore.
    #[command(
        after_help = "Example:\n  pontoon service restore s-0123456789 --time 2026-11-25T14:03:07Z --yes \\\n      --wait --dir ./console"
    )]
    Restore {
        #[command(flatten)]
        one: One,
        /// Restore up to this log index
        #[arg(long, value_name = "N", conflicts_with = "time")]
        index: Option<u64>,
        /// Restore up to this time (RFC 3339) [default: the end of the archive]
        #[arg(long, value_name = "TIME")]
        time: Option<String>,
        /// Give keys the TTL that they had at the restore point, instead of their original expiry
        /// time
        #[arg(long)]
        shift_expiry: bool,
        /// Confirm that later writes are discarded
        #[arg(long)]
        yes: bool,
        /// Wait until the service is running
        #[arg(long)]
        wait: bool,
    },
    /// Recover a service that has permanently lost a majority of its disks
    ///
    /// The service continues from a surviving disk or from its archive. Without --confirm, this
    /// changes nothing and lists the options with the last log index of each.
    #[command(
        after_help = "Example:\n  pontoon service recover s-0123456789 --dir ./console\n  pontoon service recover s-0123456789 --confirm node-3@1234 --wait \\\n      --dir ./console"
    )]
    Recover {
        #[command(flatten)]
        one: One,
        /// Option to recover from, as this command prints it without --confirm
        #[arg(long, value_name = "WHAT@INDEX")]
        confirm: Option<String>,
        /// Wait until the service is running
        #[arg(long, requires = "confirm")]
        wait: bool,
    },
    /// Delete a service and its data
    #[command(after_help = "Example:\n  pontoon service delete s-0123456789 --yes --dir ./console")]
    Delete {
        #[command(flatten)]
        one: One,
        /// Confirm that the data is deleted
        #[arg(long)]
        yes: bool,
    },
    /// List a service's backups
    #[command(after_help = "Example:\n  pontoon service backups s-0123456789 --dir ./console")]
    Backups(One),
    /// Back up a service now: the log since the last backup, or a full backup
    #[command(
        after_help = "Example:\n  pontoon service backup s-0123456789 --full --dir ./console"
    )]
    Backup {
        #[command(flatten)]
        one: One,
        /// Create a full backup
        #[arg(long)]
        full: bool,
        /// Alias for --full
        #[arg(long)]
        base: bool,
    },
    /// Create a new service from another's data at a point in time or log index
    #[command(
        after_help = "Example:\n  pontoon service fork s-0123456789 --name before --plan startup \\\n      --time 2026-11-25T14:03:07Z --dir ./console"
    )]
    Fork {
        #[command(flatten)]
        one: One,
        /// Name of the new service
        #[arg(long)]
        name: String,
        /// Plan of the new service, such as hobbyist, startup, business or premium
        #[arg(long)]
        plan: String,
        /// Restore up to this log index
        #[arg(long, value_name = "N", conflicts_with = "time")]
        index: Option<u64>,
        /// Restore up to this time (RFC 3339) [default: the end of the archive]
        #[arg(long, value_name = "TIME")]
        time: Option<String>,
        /// Give keys the TTL that they had at the restore point, instead of their original expiry
        /// time
        #[arg(long)]
        shift_expiry: bool,
        /// Wait until the service is running
        #[arg(long)]
        wait: bool,
    },
    /// Import a running Redis into a service and follow it until the cut-over
    #[command(
        after_help = "Example:\n  PONTOON_IMPORT_SOURCE=redis://:PASSWORD@old:6379 \\\n      pontoon service import s-0123456789 --dir ./console\n  pontoon service show s-0123456789 --dir ./console\n  pontoon service cut-over s-0123456789 --dir ./console"
    )]
    Import {
        #[command(flatten)]
        one: One,
        /// Source URI: redis://[user:password@]host:port, or rediss:// for TLS
        #[arg(
            long,
            value_name = "URI",
            env = "PONTOON_IMPORT_SOURCE",
            hide_env_values = true
        )]
        source: String,
        /// Delete the service's existing data first
        #[arg(long)]
        replace: bool,
    },
    /// Finish an import: pause the source's writers, apply the last changes and compare
    #[command(after_help = "Example:\n  pontoon service cut-over s-0123456789 --dir ./console")]
    CutOver(One),
    /// List events, newest first
    #[command(after_help = "Example:\n  pontoon service events --dir ./console")]
    Events {
        /// Service id [default: all services]
        id: Option<String>,
        #[command(flatten)]
        place: Where,
        /// Maximum number of events
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1000))]
        count: u16,
    },
    #[command(flatten)]
    Inside(inside::Action),
    /// Alias for `switchover`
    HandOver(Switchover),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  pontoon service switchover s-0123456789 --dir ./console")]
struct Switchover {
    #[command(flatten)]
    one: One,
    /// Id of the new primary [default: the standby with the least lag]
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
}

#[derive(Debug, clap::Args)]
struct One {
    /// Service id
    id: String,
    #[command(flatten)]
    place: Where,
}

#[derive(Debug, clap::Args)]
struct Where {
    /// Console URL
    #[arg(
        long,
        default_value = "https://localhost:8443",
        env = "PONTOON_CONSOLE",
        value_parser = parse_url
    )]
    url: String,
    /// Console directory on this machine, from which the CA and API token are read
    #[arg(long, value_name = "DIR", env = "PONTOON_CONSOLE_DIR", required_unless_present_all = ["ca", "token_file"])]
    dir: Option<PathBuf>,
    /// CA certificate that verifies the console (PEM)
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// File whose first line is an API token
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The address of a console, as paths follow it.
fn parse_url(text: &str) -> Result<String, String> {
    match url::Url::parse(text) {
        Ok(url) if url.scheme() == "https" && url.has_host() => {
            Ok(text.trim_end_matches('/').to_string())
        }
        _ => Err("expected https://HOST:PORT".into()),
    }
}

/// Timeout for connecting to the console; also the TCP keepalive interval.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new service may take until it serves.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Carries it out.
pub fn run(args: Args) -> anyhow::Result<ExitStatus> {
    pontoon_term::runtime(1)?.block_on(act(args.action))
}

async fn act(action: Action) -> anyhow::Result<ExitStatus> {
    match action {
        Action::List(place) => {
            let all = place.ask(Method::GET, "services", None).await?;
            print(place.output, || rows_of(&all), || all.clone());
        }
        Action::Show(one) => {
            let seen = one.ask(Method::GET, "", None).await?;
            print(one.place.output, || text_of(&seen), || seen.clone());
            let serves = ["running", "changing", "degraded"].contains(&word(&seen, "health"));
            return Ok(if serves {
                ExitStatus::Yes
            } else {
                ExitStatus::No
            });
        }
        Action::Create {
            place,
            name,
            plan,
            cloud,
            region,
            wait,
        } => {
            let wish = json!({"name": name, "plan": plan, "cloud": cloud, "region": region});
            let mut made = place.ask(Method::POST, "services", Some(wish)).await?;
            let id = word(&made, "id").to_string();
            if wait {
                made = serving(&place, &id).await?;
                // Where it is without --wait, too.
                made["id"] = json!(id);
            }
            let text = || {
                if wait {
                    text_of(&made)
                } else {
                    format!("{id} is being created")
                }
            };
            print(place.output, text, || made.clone());
        }
        Action::Rename { one, name } => one.change(json!({ "name": name }), false).await?,
        Action::Power { one, power } => one.change(json!({ "power": power }), false).await?,
        Action::Switchover(Switchover { one, node })
        | Action::HandOver(Switchover { one, node }) => {
            let to = json!({ "node": node });
            // Consoles of every release serve this route; older ones lack `/switchover`.
            let done = one.ask(Method::POST, "/hand-over", Some(to)).await?;
            print(
                one.place.output,
                || format!("node {} is now the primary", done["node"]),
                || done.clone(),
            );
        }
        Action::Delete { one, yes } => {
            if !yes {
                bail!(
                    "this deletes service {} and its data; pass --yes to confirm",
                    one.id
                );
            }
            let seen = one.ask(Method::DELETE, "", None).await?;
            print(
                one.place.output,
                || format!("{} is being deleted", one.id),
                || seen.clone(),
            );
        }
        Action::Plan { one, to, wait } => {
            one.change(json!({ "plan": to }), wait).await?;
        }
        Action::Upgrade { one, to, now, wait } => {
            let upgrade = json!({ "upgrade": { "release": to, "now": now } });
            one.change(upgrade, wait).await?;
        }
        Action::Window { one, day, hour } => {
            let window = json!({ "window": { "day": day, "hour": hour } });
            one.change(window, false).await?;
        }
        Action::RestartNode { one, node } => {
            let what = format!("/nodes/{node}/restart");
            let done = one.ask(Method::POST, &what, None).await?;
            let text = || format!("node {node} restarted");
            print(one.place.output, text, || done.clone());
        }
        Action::Restore {
            one,
            index,
            time,
            shift_expiry,
            yes,
            wait,
        } => {
            if !yes {
                bail!(
                    "this replaces the current data of service {}; pass --yes to confirm",
                    one.id
                );
            }
            let to = json!({ "index": index, "time": time, "shift_expiry": shift_expiry });
            let mut seen = one.ask(Method::POST, "/restore", Some(to)).await?;
            if wait {
                seen = serving(&one.place, &one.id).await?;
            }
            let text = || {
                format!(
                    "{} is {}; see `pontoon service events {0}` for the restore point",
                    one.id,
                    if wait { "restored" } else { "being restored" }
                )
            };
            print(one.place.output, text, || seen.clone());
        }
        Action::Recover { one, confirm, wait } => {
            let Some(confirm) = confirm else {
                let seen = one.ask(Method::GET, "", None).await?;
                print(one.place.output, || left_of(&seen), || seen["left"].clone());
                return Ok(ExitStatus::No);
            };
            let with = json!({ "confirm": confirm });
            let mut seen = one.ask(Method::POST, "/recover", Some(with)).await?;
            if wait {
                seen = serving(&one.place, &one.id).await?;
            }
            let text = || format!("recovery of {} from {confirm} accepted", one.id);
            print(one.place.output, text, || seen.clone());
        }
        Action::Backups(one) => {
            let all = one.ask(Method::GET, "/backups", None).await?;
            print(one.place.output, || parts_of(&all), || all.clone());
        }
        Action::Backup { one, full, base } => {
            let wish = json!({ "base": full || base });
            let made = one.ask(Method::POST, "/backups", Some(wish)).await?;
            print(one.place.output, || parts_of(&made), || made.clone());
        }
        Action::Fork {
            one,
            name,
            plan,
            index,
            time,
            shift_expiry,
            wait,
        } => {
            let wish = json!({"name": name, "plan": plan, "index": index, "time": time, "shift_expiry": shift_expiry});
            let mut made = one.ask(Method::POST, "/fork", Some(wish)).await?;
            let id = word(&made["service"], "id").to_string();
            if wait {
                made["overview"] = serving(&one.place, &id).await?;
            }
            let text = || {
                format!(
                    "created {id} with the data up to log index {} ({})",
                    made["index"],
                    rfc3339(&made["time_ms"])
                )
            };
            print(one.place.output, text, || made.clone());
        }
        Action::Import {
            one,
            source,
            replace,
        } => {
            let from = json!({ "source": source, "replace": replace });
            let begun = one.ask(Method::POST, "/import", Some(from)).await?;
            let text = || {
                format!(
                    "importing from {}; finish with `pontoon service cut-over {}`",
                    word(&begun, "source"),
                    one.id
                )
            };
            print(one.place.output, text, || begun.clone());
        }
        Action::CutOver(one) => {
            let done = one.ask(Method::POST, "/import/cut-over", None).await?;
            let id = &one.id;
            let text = || {
                format!(
                    "cut-over of {id} requested; see `pontoon service events {id}` for the result"
                )
            };
            print(one.place.output, text, || done.clone());
        }
        Action::Events { id, place, count } => {
            let of = id.map_or(String::new(), |id| format!("&service={id}"));
            let all = place
                .ask(Method::GET, &format!("events?count={count}{of}"), None)
                .await?;
            print(place.output, || events_of(&all), || all.clone());
        }
        Action::Inside(action) => inside::act(action).await?,
    }
    Ok(ExitStatus::Yes)
}

impl One {
    /// The answer to a request about the service, or about `what` of it.
    async fn ask(&self, method: Method, what: &str, body: Option<Json>) -> anyhow::Result<Json> {
        let path = format!("services/{}{what}", self.id);
        self.place.ask(method, &path, body).await
    }

    /// Changes the service, and with `wait` says so once it serves as it is to.
    async fn change(&self, change: Json, wait: bool) -> anyhow::Result<()> {
        let mut seen = self.ask(Method::PATCH, "", Some(change)).await?;
        if wait {
            seen = serving(&self.place, &self.id).await?;
        }
        print(
            self.place.output,
            || format!("{} updated", self.id),
            || seen.clone(),
        );
        Ok(())
    }
}

impl Where {
    fn file(&self, given: Option<&PathBuf>, name: &str) -> anyhow::Result<PathBuf> {
        let there = || self.dir.as_ref().map(|dir| dir.join(name));
        given
            .cloned()
            .or_else(there)
            .context("pass --dir, or both --ca and --token-file")
    }

    /// The token, and the file that has it.
    fn token(&self) -> anyhow::Result<(String, PathBuf)> {
        let file = self.file(self.token_file.as_ref(), "token")?;
        if let (None, Some(dir), Ok(false)) = (&self.token_file, &self.dir, file.try_exists()) {
            let within = dir.join("console");
            let right = if within.join("token").exists() {
                format!("this cluster's console uses {}", within.display())
            } else {
                "pass the same --dir as to `pontoon console`".into()
            };
            bail!("{} is not a console directory: {right}", dir.display());
        }
        let text = std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
        let token = text.lines().next().unwrap_or_default().trim().to_string();
        Ok((token, file))
    }

    /// The answer to one request.
    async fn ask(&self, method: Method, path: &str, body: Option<Json>) -> anyhow::Result<Json> {
        let (token, token_file) = self.token()?;
        let client = client(&self.file(self.ca.as_ref(), "ca.pem")?)?;
        let url = format!("{}/api/v1/{path}", self.url);
        let changes = !method.is_safe();
        let mut request = client.request(method, &url).bearer_auth(token);
        if let Some(body) = body {
            request = request.json(&body);
        }
        let answered = waited("waiting for the console...", request.send());
        let response = answered.await.map_err(|error| {
            let was_reached = !error.is_connect();
            let error = anyhow::Error::from(error);
            let why = error.root_cause().to_string();
            let right = right_for(&why, was_reached, changes);
            anyhow!(
                "no response from the console at {}: {why}; {right}",
                self.url
            )
        })?;
        let status = response.status();
        let body = response.bytes().await?;
        let answer: Json = if body.is_empty() {
            Json::Null
        } else {
            serde_json::from_slice(&body).with_context(|| {
                format!(
                    "{url} returned {status} with a body that is not JSON; check that --url \
                 points to a console"
                )
            })?
        };
        if !status.is_success() {
            let why = answer["message"].as_str().unwrap_or(status.as_str());
            match status {
                StatusCode::UNAUTHORIZED => bail!("{}: {why}", token_file.display()),
                _ => bail!("{why}"),
            }
        }
        Ok(answer)
    }
}

/// What helps where a console does not answer.
fn right_for(why: &str, was_reached: bool, changes: bool) -> &'static str {
    match (was_reached, changes) {
        _ if why.contains("certificate") => {
            "use a --url that matches the console's certificate, and pass its CA with --dir or \
             --ca"
        }
        (false, _) => "start the console, or pass its address with --url",
        // It ends what it has begun, whoever waits for it.
        (true, true) => "the request may still have been applied, so check before you retry",
        (true, false) => "try again",
    }
}

fn client(ca: &Path) -> anyhow::Result<reqwest::Client> {
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls::trusting(tls::files::roots(ca)?)?)
        .https_only(true)
        // A fork is answered when it is done.
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_keepalive(CONNECT_TIMEOUT);
    Ok(client.build()?)
}

/// Waits until a service serves with all its nodes, and says meanwhile what is done.
async fn serving(place: &Where, id: &str) -> anyhow::Result<Json> {
    // Whoever breaks this off is to know of which.
    eprintln!("{id}: waiting until the service is running (Ctrl-C stops only the wait)");
    let (mut said, mut told) = (String::new(), None::<Instant>);
    let mut began = Instant::now();
    loop {
        let seen = place
            .ask(Method::GET, &format!("services/{id}"), None)
            .await?;
        if word(&seen, "health") == "running" && word(&seen["service"], "restore").is_empty() {
            return Ok(seen);
        }
        let doing = word(&seen, "doing");
        if !doing.is_empty() && doing != said && told.is_none_or(|at| at.elapsed() >= NOTICE_DELAY)
        {
            eprintln!("{id}: {doing}");
            (said, told) = (doing.to_string(), Some(Instant::now()));
        }
        // What is being done takes as long as the data is large.
        let works =
            word(&seen, "health") == "changing" || !word(&seen["service"], "restore").is_empty();
        if works {
            began = Instant::now();
        }
        if began.elapsed() > START_TIMEOUT {
            bail!(
                "{id} is not running after {} s; see `pontoon service events {id}`",
                START_TIMEOUT.as_secs()
            );
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_without_a_token_says_which_one_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let place = Where {
            url: "https://localhost:1".into(),
            dir: Some(dir.path().into()),
            ca: None,
            token_file: None,
            output: Output::Text,
        };
        let error = place.token().unwrap_err().to_string();
        assert!(
            error.contains("same --dir as to `pontoon console`"),
            "{error}"
        );
        // As `pontoon dev --console` has it.
        let own = dir.path().join("console");
        std::fs::create_dir(&own).unwrap();
        std::fs::write(own.join("token"), "secret\n").unwrap();
        let error = place.token().unwrap_err().to_string();
        assert!(error.ends_with(&own.display().to_string()), "{error}");
        let place = Where {
            dir: Some(own),
            ..place
        };
        assert_eq!(place.token().unwrap().0, "secret");
    }

    #[test]
    fn an_address_is_one_of_https() {
        let known = parse_url("https://console.example.com:8443/");
        assert_eq!(known.unwrap(), "https://console.example.com:8443");
        for wrong in ["localhost:8443", "http://localhost:8443", "https://"] {
            assert!(parse_url(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn who_was_not_answered_is_told_what_helps() {
        let refused = right_for("Connection refused", false, true);
        assert!(refused.starts_with("start the console"), "{refused}");
        let lost = right_for("connection reset", true, true);
        assert!(lost.contains("check before you retry"), "{lost}");
        let strange = right_for("invalid peer certificate: UnknownIssuer", false, true);
        assert!(strange.contains("--ca"), "{strange}");
    }
}
