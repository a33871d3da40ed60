//! The word that somebody probably meant, for a message about one that is not there.

/// The one of `all` that `word` was probably meant to be; none where none is near.
pub fn nearest<'a>(word: &str, all: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let known = all.into_iter().map(|known| (distance(word, known), known));
    let (steps, known) = known.min()?;
    (steps <= 3.max(word.len() / 3)).then_some(known)
}

/// The number of characters to insert, delete or replace to get from `a` to `b` (Levenshtein).
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, ca) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, cb) in b.iter().enumerate() {
            let replaced = diagonal + usize::from(ca != *cb);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn a_word_that_was_typed_wrong_is_found_and_another_is_not() {
        let all = ["s-0123456789", "s-fedcba9876"];
        assert_eq!(nearest("s-012345678", all), Some(all[0]));
        assert_eq!(nearest("fedcba9876", all), Some(all[1]));
        assert_eq!(nearest("sessions", all), None);
        assert_eq!(nearest("s-0123456789", []), None);
    }
}
