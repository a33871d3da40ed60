//! Progress reporting on standard error.
//!
//! The progress line is drawn only on a terminal. A pipe or log file receives whole lines and no
//! control characters, and a parent process can rely on the last line being the error.

use std::time::Duration;

use indicatif::{HumanCount, ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

use pontoon_common::printable::printable;

/// Maximum number of times per second that the progress line is redrawn.
const REDRAWS_PER_SECOND: u8 = 5;
/// The time between two lines of progress in a pipe or a log file.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long an operation may run before a "waiting" notice is printed.
pub const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// A progress line that shows a count and its rate. Dropping this clears the line.
pub struct Progress(ProgressBar);

impl Progress {
    /// Starts counting `unit`, such as "keys".
    pub fn new(unit: &'static str) -> Progress {
        let target = ProgressDrawTarget::stderr_with_hz(REDRAWS_PER_SECOND);
        let style = ProgressStyle::with_template("{human_pos} {prefix} ({per_sec:0}), {msg}");
        let bar = ProgressBar::with_draw_target(None, target)
            .with_style(style.expect("the template is valid"))
            .with_prefix(unit)
            .with_finish(ProgressFinish::AndClear);
        Progress(bar)
    }

    /// Adds to the count, and shows `detail` after it.
    pub fn advance(&self, count: u64, detail: impl FnOnce() -> String) {
        if !self.0.is_hidden() {
            self.0.set_message(printable(&detail()).into_owned());
            self.0.inc(count);
        }
    }
}

/// Runs `work`, and shows what `describe` returns, after `prefix`, unless that is empty.
pub async fn reported<T>(
    prefix: &str,
    describe: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> T {
    let style = ProgressStyle::with_template("{msg}").expect("the template is valid");
    let line = ProgressBar::no_length()
        .with_style(style)
        .with_finish(ProgressFinish::AndClear);
    let interval = if line.is_hidden() {
        REPORT_INTERVAL
    } else {
        Duration::from_secs(1) / u32::from(REDRAWS_PER_SECOND)
    };

    tokio::pin!(work);
    loop {
        if let Ok(done) = tokio::time::timeout(interval, &mut work).await {
            return done;
        }
        match describe() {
            text if text.is_empty() => {}
            text if line.is_hidden() => crate::eprintln!("{prefix}: {text}"),
            text => line.set_message(format!("{prefix}: {}", printable(&text))),
        }
    }
}

/// Runs `work`, and prints `notice` once if it takes longer than [`NOTICE_DELAY`].
pub async fn waited<T>(notice: &str, work: impl Future<Output = T>) -> T {
    notify_after(NOTICE_DELAY, || crate::eprintln!("{notice}"), work).await
}

async fn notify_after<T>(
    delay: Duration,
    notify: impl FnOnce(),
    work: impl Future<Output = T>,
) -> T {
    tokio::pin!(work);
    if let Ok(done) = tokio::time::timeout(delay, &mut work).await {
        return done;
    }
    notify();
    work.await
}

/// Draws a progress bar in plain text, which also suits a log file.
pub fn bar(percent: u8) -> String {
    const WIDTH: usize = 20;

    let filled = "#".repeat(usize::from(percent) * WIDTH / 100);
    format!("[{filled:-<WIDTH$}] {percent}%")
}

/// Formats a number with thousands separators.
pub fn grouped(number: u64) -> String {
    HumanCount(number).to_string()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    #[tokio::test]
    async fn slow_work_is_announced_and_completed() {
        // The work completes only after the notice.
        let (out, work) = tokio::sync::oneshot::channel();
        let notify = || out.send(7).expect("the receiver is waiting");
        let done = super::notify_after(Duration::from_millis(1), notify, work).await;
        assert_eq!(done, Ok(7));
    }

    #[test]
    fn digits_are_grouped() {
        let shown = [0, 999, 1000, 1_234_567].map(super::grouped);
        assert_eq!(shown, ["0", "999", "1,000", "1,234,567"]);
    }
}
