//! Rewords the messages of jobs for a page. Most come from the command line's own code, and advise
//! its flags, which a page does not have. The events keep the original text.
//!
//! Invariant: the result names no flag, command or signal.

use super::layout::capitalized;

/// The page's own words for a clause that contains the given text. The first match applies.
const REWORDINGS: [(&str, &str); 7] = [
    (
        "--flush",
        "to replace the data, import again with “Delete existing data first”",
    ),
    (
        "--source-insecure",
        "to accept it, select “Do not verify the source's TLS certificate”",
    ),
    (
        "--source-password-file",
        "check the password in the source's URI, and write % as %25",
    ),
    (
        "--allow-outbound",
        "the console's operator must allow this address first",
    ),
    (
        "--disk-key",
        "the console's operator must provide the disk key",
    ),
    (
        "--accept-loss",
        "to accept the loss, choose “Delete anyway”",
    ),
    ("by a signal", "it was interrupted"),
];

fn is_for_command_line(text: &str) -> bool {
    let is_flag = |word: &str| {
        let name = word.strip_prefix("--");
        name.is_some_and(|name| name.starts_with(|c: char| c.is_ascii_lowercase()))
    };
    let mut words = text.split([' ', '(', '`']);
    words.any(is_flag) || text.contains("`pontoon ") || text.contains("(SIG")
}

/// Removes each remark in parentheses that is meant for the command line.
fn without_remarks(text: &str) -> String {
    let mut kept = String::new();
    let mut remark = String::new();
    let mut depth = 0_usize;

    for letter in text.chars() {
        depth += usize::from(letter == '(');
        if depth == 0 {
            kept.push(letter);
            continue;
        }

        remark.push(letter);
        depth -= usize::from(letter == ')');
        if depth == 0 {
            if is_for_command_line(&remark) {
                kept.truncate(kept.trim_end().len());
            } else {
                kept += &remark;
            }
            remark.clear();
        }
    }
    kept + &remark
}

/// Replaces or removes the clauses of `text` that are meant for the command line.
pub(crate) fn reworded(text: &str) -> String {
    let mut result = String::new();
    let mut clause = String::new();
    let text = without_remarks(text);
    let mut words = text.split_inclusive(' ').peekable();

    while let Some(word) = words.next() {
        clause += word;
        let is_end = ["; ", ": ", ". "].iter().any(|end| word.ends_with(end));
        if !is_end && words.peek().is_some() {
            continue;
        }

        let ending = if is_end { &word[word.len() - 2..] } else { "" };
        match REWORDINGS.iter().find(|(mark, _)| clause.contains(mark)) {
            Some((_, own)) => result += &format!("{own}{ending}"),
            None if is_for_command_line(&clause) => {}
            None => result += &clause,
        }
        clause.clear();
    }
    result.trim_end_matches([' ', ';', ':', '.']).into()
}

/// Like [`reworded`], as a sentence.
pub(crate) fn sentence(text: &str) -> String {
    match reworded(text).as_str() {
        "" => String::new(),
        text => format!("{}.", capitalized(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_meant_for_the_command_line_changes() {
        for (text, expected) in [
            (
                "no space (db 0: 3 keys): a--b",
                "No space (db 0: 3 keys): a--b.",
            ),
            ("go back (--timeline a --full-backup)", "Go back."),
            (
                "killed (signal: 9 (SIGKILL)); try again",
                "Killed; try again.",
            ),
            ("refused; use --pause 0: NOPERM", "Refused; NOPERM."),
            ("a gap; `pontoon backup restore` helps", "A gap."),
            (
                "interrupted by a signal; no change",
                "It was interrupted; no change.",
            ),
            ("unbalanced ) and ( é", "Unbalanced ) and ( é."),
        ] {
            assert_eq!(sentence(text), expected);
        }
    }
}
