//! Fault injection for tests: injected bugs, which the safety tests must detect, and failpoints,
//! which a correct node survives. A failpoint triggers a rare event that exposes bugs.
//!
//! Both are compiled in only by a feature that no shipped build enables, and selected at run time
//! by `PONTOON_PLANTED_BUG` and `PONTOON_STAGED_MISHAP`.

/// Whether the injected bug of this name is enabled.
#[cfg(feature = "planted-bugs")]
pub fn is(name: &str) -> bool {
    selected_bug().as_deref() == Some(name)
}

/// Whether the failpoint of this name is enabled.
#[cfg(feature = "planted-bugs")]
pub fn staged(name: &str) -> bool {
    static SELECTED: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("PONTOON_STAGED_MISHAP").ok());
    SELECTED.as_deref() == Some(name)
}

/// Whether any injected bug is enabled.
#[cfg(feature = "planted-bugs")]
pub fn any() -> bool {
    selected_bug().is_some()
}

#[cfg(feature = "planted-bugs")]
fn selected_bug() -> &'static Option<String> {
    static SELECTED: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("PONTOON_PLANTED_BUG").ok());
    &SELECTED
}

#[cfg(not(feature = "planted-bugs"))]
#[inline(always)]
pub fn is(_name: &str) -> bool {
    false
}

#[cfg(not(feature = "planted-bugs"))]
#[inline(always)]
pub fn staged(_name: &str) -> bool {
    false
}

#[cfg(not(feature = "planted-bugs"))]
#[inline(always)]
pub fn any() -> bool {
    false
}
