//! Converts between RFC 3339 timestamps, which users see, and Unix milliseconds, used internally.

/// Parses a timestamp such as 2026-11-25T14:03:07Z into Unix milliseconds.
///
/// # Errors
/// Fails if `text` is not an RFC 3339 timestamp, or is before 1970. The message shows the expected
/// format.
pub fn millis(text: &str) -> Result<u64, String> {
    use time::format_description::well_known::Rfc3339;
    time::OffsetDateTime::parse(text, &Rfc3339)
        .ok()
        .and_then(|at| u64::try_from(at.unix_timestamp_nanos() / 1_000_000).ok())
        .ok_or_else(|| {
            format!("invalid timestamp {text:?}: write it like 2026-11-25T14:03:07Z or 2026-11-25T14:03:07.250+01:00")
        })
}

/// Formats Unix milliseconds as a timestamp in UTC.
pub fn stamp(ms: u64) -> String {
    use time::format_description::well_known::Rfc3339;
    time::OffsetDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000)
        .ok()
        .and_then(|at| at.format(&Rfc3339).ok())
        .unwrap_or_default()
}
