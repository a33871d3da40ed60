//! Draws a service's recovery window on a time axis, and lists its full backups.
//!
//! Invariant: the axis ends at the current time, and is highlighted only over the period to which
//! the service can be restored.

use maud::{Html, html};

use pontoon_console_backups::{FullBackup, RecoveryWindow, Verification};
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_state::wording::reworded;

use super::point::utc;
use crate::layout::{self, bytes, plural, time};

/// The maximum number of full backups shown. The API lists all of them.
const BACKUPS_SHOWN_MAX: usize = 100;
/// A recovery window that ended less than this many milliseconds ago is shown as ending "now".
const PRESENT_MS: u64 = 2000;

/// The label and the CSS class of a verification's state.
fn state(verification: Verification) -> (&'static str, &'static str) {
    match verification {
        Verification::Verified => ("verified", "good"),
        Verification::Pending => ("pending", "warn"),
        Verification::Failed => ("failed", "bad"),
        Verification::Unknown => ("not recorded", "neutral"),
    }
}

pub(super) fn timeline(window: &RecoveryWindow) -> Html {
    let Some((from, to)) = window.from_ms.zip(window.to_ms) else {
        return html! {
            p.empty {
                "No backups yet. The first full backup is taken within a minute of the first "
                "start, and the log is archived every five minutes."
            }
        };
    };

    let now = now_ms().cast_unsigned().max(to);
    let backups = window
        .full_backups
        .iter()
        .rev()
        .take(BACKUPS_SHOWN_MAX)
        .rev();
    let times = window.full_backups.iter().map(|backup| backup.time_ms);
    let start = times.filter(|ms| *ms > 0).fold(from, u64::min);
    let span = now.saturating_sub(start).max(1) as f64;
    let share = |ms: u64| format!("{:.2}%", ms as f64 / span * 100.0);
    let position = |ms: u64| share(ms.saturating_sub(start));

    let end = if now - to < PRESENT_MS {
        "now".into()
    } else {
        utc(to)
    };
    // Round the start up to a whole second: users choose whole seconds, and rounding down would
    // give a time before the window.
    let first = from.next_multiple_of(1000).min(to);
    let summary = if window.point_in_time {
        format!(
            "You can restore to any second from {} to {end}.",
            utc(first)
        )
    } else {
        format!("You can restore the latest state, as of {end}, or the newest full backup.")
    };

    html! {
        p { (summary) }
        svg.timeline role="img" aria-label="Timeline of the recovery window and its full backups"
            data-start=(start) data-from=(first) data-to=(to) data-end=(now) {
            rect.track y="13" width="100%" height="10" rx="5" {}
            rect.restorable x=(position(from)) y="13" width=(share(to.saturating_sub(from)))
                height="10" rx="5" {}
            line.present x1=(position(to)) x2=(position(to)) y1="4" y2="32" {}
            @for backup in backups {
                @let (label, class) = state(backup.verification);
                circle class=(class) cx=(position(backup.time_ms)) cy="18" r="7" {
                    title { "Full backup at " (utc(backup.time_ms.max(start))) ": " (label) }
                }
            }
        }
        div.timeline-ends { (time(start.cast_signed())) span { "now" } }
        (facts(window))
    }
}

fn facts(window: &RecoveryWindow) -> Html {
    html! {
        dl.facts {
            dt { "History" }
            dd {
                @match window.history_days {
                    0 => { "Latest state and one full backup" }
                    days => { (plural(days.into(), "day")) }
                }
            }
            @if let Some((first, last)) = window.from_index.zip(window.to_index) {
                dt { "Log" }
                dd {
                    "Index " (first) " to " (last) ", archived "
                    @match window.archived_ms {
                        Some(ms) => { "at " (time(ms.cast_signed())) }
                        None => { "every five minutes" }
                    }
                }
            }
        }
        @if let Some(until_ms) = window.grace_until_ms {
            p.notice.warning {
                "The longer history of the previous plan is kept until " (time(until_ms))
                ". Change back to that plan before then to keep it."
            }
        }
    }
}

/// Renders the table of full backups, newest first.
pub(super) fn table(backups: &[FullBackup]) -> Html {
    if backups.is_empty() {
        return html! { p.hint { "No full backups to show." } };
    }

    let rows = html! {
        thead {
            tr {
                th scope="col" { "Data as of" }
                th.number.wide scope="col" { "Log index" }
                th.number scope="col" { "Size" }
                th scope="col" { "Verification" }
            }
        }
        tbody {
            @for backup in backups.iter().rev().take(BACKUPS_SHOWN_MAX) {
                @let (label, class) = state(backup.verification);
                tr {
                    td {
                        @if backup.time_ms == 0 { "Before the first write" }
                        @else { (time(backup.time_ms.cast_signed())) }
                    }
                    td.number.wide { (backup.index) }
                    td.number { (bytes(backup.bytes)) }
                    td {
                        span.badge.(class) { (label) }
                        @if let Some(ms) = backup.verified_ms { " " span.hint.wide { (time(ms)) } }
                        @if let Some(error) = &backup.error { p.problem { (reworded(error)) } }
                    }
                }
            }
        }
    };

    html! {
        (layout::table("Full backups", &rows))
        @if backups.len() > BACKUPS_SHOWN_MAX {
            p.hint { "Showing the newest " (BACKUPS_SHOWN_MAX) " of " (backups.len()) "." }
        }
        p.hint { "A backup is verified by restoring it and comparing its checksum." }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_that_ended_leaves_the_rest_of_the_timeline_empty() {
        const HOUR: u64 = 3_600_000;
        let now = now_ms().cast_unsigned();
        let backup = FullBackup {
            timeline: "c".into(),
            number: 1,
            index: 5,
            time_ms: now - 4000 * HOUR,
            bytes: 1,
            verification: Verification::Failed,
            verified_ms: None,
            error: Some("<b>".into()),
        };
        let window = RecoveryWindow {
            from_ms: Some(backup.time_ms),
            to_ms: Some(now - 1000 * HOUR),
            from_index: Some(5),
            to_index: Some(9),
            archived_ms: None,
            point_in_time: true,
            history_days: 365,
            grace_until_ms: None,
            full_backups: vec![backup],
        };

        let drawn = timeline(&window).into_string();
        assert!(
            drawn.contains(r#"x="0.00%" y="13" width="75.00%""#),
            "{drawn}"
        );
        assert!(!drawn.contains("to now."), "{drawn}");

        let listed = table(&window.full_backups).into_string();
        assert!(
            listed.contains(">failed<") && listed.contains("&lt;b&gt;"),
            "{listed}"
        );
    }
}
