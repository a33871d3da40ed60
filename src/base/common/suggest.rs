//! "Did you mean" suggestions for error messages about an unknown name.

/// The name in `all` that is closest to `word`, if any is close enough to be a likely typo.
pub fn nearest<'a>(word: &str, all: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let known = all
        .into_iter()
        .map(|known| (strsim::levenshtein(word, known), known));
    let (distance, known) = known.min()?;
    (distance <= 3.max(word.len() / 3)).then_some(known)
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn suggests_a_name_only_for_a_likely_typo() {
        let all = ["s-0123456789", "s-fedcba9876"];
        assert_eq!(nearest("s-012345678", all), Some(all[0]));
        assert_eq!(nearest("fedcba9876", all), Some(all[1]));
        assert_eq!(nearest("sessions", all), None);
        assert_eq!(nearest("s-0123456789", []), None);
    }
}
