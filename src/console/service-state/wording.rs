//! Rewords the messages of jobs for a page. Most come from the command line's own code, and advise
//! its flags, which a page does not have. Only the events of an import are reworded too, because
//! nobody can add a flag to the console's import.
//!
//! Invariant: the result names no flag, command or signal.

/// The page's own words for a clause that contains the given text. The first match applies.
const REWORDINGS: [(&str, &str); 12] = [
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
    (
        "relies on --writers-stopped",
        "the result relies on your having stopped the writers",
    ),
    (
        "--writers-stopped",
        "stop the writers, and import again with “I will stop the writers myself”",
    ),
    ("use --pause 0", "the source must allow CLIENT PAUSE"),
    ("--follow, import its primary", "import its primary instead"),
    (
        "--sentinel-primary",
        "give the address of the primary instead of the Sentinel's",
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
pub fn reworded(text: &str) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_meant_for_the_command_line_changes() {
        for (text, expected) in [
            (
                "no space (db 0: 3 keys): a--b",
                "no space (db 0: 3 keys): a--b",
            ),
            ("go back (--timeline a --full-backup)", "go back"),
            (
                "killed (signal: 9 (SIGKILL)); try again",
                "killed; try again",
            ),
            ("refused; use --force: NOPERM", "refused; NOPERM"),
            ("a gap; `pontoon backup restore` helps", "a gap"),
            (
                "interrupted by a signal; no change",
                "it was interrupted; no change",
            ),
            ("unbalanced ) and ( é", "unbalanced ) and ( é"),
        ] {
            assert_eq!(reworded(text), expected);
        }
    }
}
