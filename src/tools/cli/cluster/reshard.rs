//! `pontoon cluster reshard`: changes the number of shards of a running service.
//!
//! Invariant: the nodes go on moving slots if this command is interrupted. Repeating it shows their
//! progress, and removes the shards that are left without slots.

use std::cell::RefCell;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::json;

use pontoon_admin_client::reshard::{
    self, ALLOW_EVICTION, Goal, Progress, REMOVAL_DELAY, SURVEY_TIME, SURVEY_TIME_MAX,
};
use pontoon_admin_client::resp_client::AdminSession;
use pontoon_net::shard_status::Survey;
use pontoon_supervisor::Cluster;
use pontoon_supervisor::shards::{self, SHARDS_MAX, resize};
use pontoon_term::progress::{bar, reported};

use super::Target;
use crate::admin::TargetArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Change the number of shards of a running service
///
/// The service stays available while slots move, and keeps its URI. A change that would not fit is
/// refused. Before a service without shards is converted, its requests are observed, and those that
/// shards would refuse are reported.
///
/// If this command is interrupted, the slots keep moving. Repeat it to finish, or give another
/// number to change course. If a shard runs out of room meanwhile, the change stops and the command
/// fails; repeat it with --evict, or with the previous number.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon cluster reshard 3 --dir ./cluster --check --observe 600
  pontoon cluster reshard 3 --dir ./cluster
  pontoon cluster reshard 1 --dir ./cluster --evict")]
pub(crate) struct Args {
    /// Number of shards, 1 to 16
    #[arg(value_name = "SHARDS", value_parser = clap::value_parser!(u16).range(1..=i64::from(SHARDS_MAX)))]
    count: u16,
    #[command(flatten)]
    target: Target,
    /// Only check the change, and report the requests that would fail
    #[arg(long)]
    check: bool,
    /// Time for which requests are observed before a conversion
    #[arg(long, value_name = "SECONDS", default_value_t = SURVEY_TIME.as_secs())]
    #[arg(value_parser = clap::value_parser!(u64).range(..=SURVEY_TIME_MAX.as_secs()))]
    observe: u64,
    /// Convert the service although some requests would then fail
    #[arg(long)]
    force: bool,
    /// Let a cache with an allkeys policy evict the keys that do not fit in their shard
    #[arg(long)]
    evict: bool,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<()> {
    let root = &args.target.dir()?;
    let wanted = args.count;
    let _lock = lock(root)?;
    let survey = check(args, root).await?;
    let mut result = json!({ "shards": wanted, "survey": survey });
    if args.check {
        args.target
            .print(format!("the service can have {wanted} shards"), result);
        return Ok(());
    }

    let started = Instant::now();
    let count = shards::count(root)?;
    if count == 1 && wanted == 1 && resize::goal(root).is_none() {
        args.target
            .print("the service has no shards".into(), result);
        return Ok(());
    }

    // An interrupted command may have left the directories of removed shards.
    let mut removed = resize::retire(root).await?;
    resize::begin(root, wanted, false, |_| None)?;
    let goal = Goal {
        shards: wanted,
        awaits_archive: false,
        may_evict: args.evict,
    };
    let longest_pause_ms = move_slots(root, goal).await?;
    result["seconds"] = json!(started.elapsed().as_secs_f64());

    if count > wanted {
        let removal = async {
            tokio::time::sleep(REMOVAL_DELAY).await;
            resize::shrink(root, wanted)?;
            resize::retire(root).await
        };
        removed.extend(reported("reshard", || "removing the empty shards".into(), removal).await?);
    }
    resize::end(root, None)?;
    wait_until_settled(root, wanted).await?;

    let mut lines = vec![match wanted {
        1 => "the service has no shards any more".into(),
        _ => format!("the service has {wanted} shards"),
    }];
    lines[0] += &format!("; slots were frozen for at most {longest_pause_ms} ms");
    lines.push("if you keep backups, run `pontoon backup create` now".into());
    lines.extend(removed.iter().map(|id| {
        format!("to archive the last writes of a removed shard: pontoon backup archive --dir {} --replaced {id}", root.display())
    }));
    result["longest_pause_ms"] = json!(longest_pause_ms);
    result["removed"] = json!(removed);
    args.target.print(lines.join("\n"), result);
    Ok(())
}

/// Checks that the service runs, and keeps other commands from changing its shards.
fn lock(root: &Path) -> anyhow::Result<File> {
    shards::refuse_shard(root, "--dir")?;
    let cluster = Cluster::at(root);
    let spec = cluster.spec()?;
    let shown = root.display();
    ensure!(
        cluster.is_locked(),
        "the service in {shown} is not running; start it first"
    );
    // A console's service without shards has no file of its own that shows that.
    ensure!(
        !shards::is_managed(root) && !root.join("../../console.db").exists(),
        "a console runs the service in {shown}; use `pontoon service reshard`"
    );
    ensure!(
        spec.console_port == 0,
        "--console is not supported with shards; start the service with --console 0"
    );

    let file = File::create(root.join("reshard.lock"))?;
    let locked = file.try_lock();
    locked.map_err(|_| anyhow!("another command is changing the shards in {shown}"))?;
    Ok(file)
}

async fn open_session(dir: &Path) -> anyhow::Result<AdminSession> {
    let cluster = TargetArgs::of_dir(dir).open()?;
    cluster.open_session(&cluster.leader().await?).await
}

/// Refuses a change that would fail. Before a conversion, returns the survey of the requests.
async fn check(args: &Args, root: &Path) -> anyhow::Result<Option<Survey>> {
    // Shards beyond the goal of an unfinished change may be unable to start.
    let is_going_on = resize::goal(root) == Some(args.count);
    let mut sessions = Vec::new();
    let mut statuses = Vec::new();
    for (number, dir) in shards::dirs(root)?.iter().enumerate() {
        let asked = async {
            let mut session = open_session(dir).await?;
            anyhow::Ok((reshard::status(&mut session).await?, Some(session)))
        };
        let (status, session) = match asked.await {
            Ok(answer) => answer,
            Err(_) if resize::goal(root).is_some() && number > 0 => Default::default(),
            Err(error) => return Err(error.context(format!("shard {number}"))),
        };
        sessions.push(session);
        statuses.push(status);
    }
    if is_going_on && !args.check && statuses[0].map.is_some() {
        return Ok(None);
    }

    let checked = reshard::check(&mut sessions, &statuses, args.count, args.evict);
    let checked = reported("reshard", || "measuring the slots".into(), checked).await;
    checked.map_err(|reason| anyhow!(name_flag(&reason)))?;
    if statuses[0].map.is_some() || args.count == 1 || statuses.len() > 1 {
        return Ok(None);
    }

    let time = Duration::from_secs(args.observe);
    eprintln!("reshard: observing the requests for {} s", args.observe);
    let survey = reshard::survey(&mut open_session(root).await?, time).await?;
    let report = reshard::describe_survey(&survey, time);
    ensure!(
        survey.refused.is_empty() || args.force,
        "{report}\ngive such keys one hash tag, or pass --force to convert the service anyway"
    );
    eprintln!("reshard: {report}");
    Ok(Some(survey))
}

fn name_flag(reason: &str) -> String {
    reason.replace(ALLOW_EVICTION, "pass --evict")
}

/// Waits until all slots have moved. Returns the longest freeze that a primary reports.
async fn move_slots(root: &Path, goal: Goal) -> anyhow::Result<u64> {
    let dirs = shards::dirs(root)?;
    let mut sessions: Vec<Option<AdminSession>> = dirs.iter().map(|_| None).collect();
    let doing = RefCell::new(String::new());

    let work = async {
        let mut has_retried = false;
        loop {
            for (session, dir) in sessions.iter_mut().zip(&dirs) {
                if session.is_none() {
                    *session = tokio::time::timeout(10 * POLL_INTERVAL, open_session(dir))
                        .await
                        .ok()
                        .and_then(Result::ok);
                }
            }
            ensure!(
                Cluster::at(root).is_locked(),
                "the service has stopped; start it, and repeat this command"
            );

            let report = reshard::advance(&mut sessions, goal)
                .await
                .map_err(|reason| anyhow!("{reason}; `reshard 1` removes the new shards"))?;
            match report.progress {
                Progress::Done => return anyhow::Ok(()),
                Progress::Working(text) => {
                    let bar = report.percent.map(|percent| bar(percent) + " ");
                    *doing.borrow_mut() = bar.unwrap_or_default() + &text;
                }
                Progress::Stalled { reason, .. } if has_retried => bail!(name_flag(&reason)),
                // The user may have made room since the change stopped.
                Progress::Stalled { source, .. } => {
                    if let Some(session) = &mut sessions[usize::from(source)] {
                        has_retried = reshard::set_goal(session, goal).await.is_ok();
                    }
                }
                // A restored service may go on with a change that a console began.
                Progress::AwaitsArchive { source, epoch, .. } => {
                    if let Some(session) = &mut sessions[usize::from(source)] {
                        let _ = reshard::confirm_archive(session, epoch).await;
                    }
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    reported("reshard", || doing.borrow().clone(), work)
        .await
        .context("the change is unfinished")?;

    let mut longest_ms = 0;
    for session in sessions.iter_mut().flatten() {
        let status = reshard::status(session).await.unwrap_or_default();
        longest_ms = longest_ms.max(status.longest_freeze_ms);
    }
    Ok(longest_ms)
}

async fn wait_until_settled(root: &Path, count: u16) -> anyhow::Result<()> {
    let settled = async {
        loop {
            if let Ok(mut session) = open_session(root).await
                && reshard::has_settled(&mut session, count).await
            {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let waited = tokio::time::timeout(SETTLE_TIMEOUT, settled).await;
    waited.context("all slots have moved, but shard 0 does not confirm the change")
}
