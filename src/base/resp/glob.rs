//! Glob matching as in Redis, for KEYS, SCAN MATCH, PSUBSCRIBE, CONFIG GET and ACL key patterns.
//!
//! Invariants: a pattern with more than 1000 runs of `*` matches nothing, as in Redis. Matching
//! takes at most pattern length × text length steps, because it backtracks only to the most recent
//! `*`. Input is compared as bytes. Edge cases follow Redis: empty text, unclosed character
//! classes, escapes inside classes, and the order and signedness of range bounds.

/// Whether `pattern` matches all of `text`. `*` matches any bytes, `?` one byte, `[a-c]` and
/// `[^a-c]` one byte of a class, and `\` escapes the next byte. Only the empty pattern matches
/// empty text.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    match_pattern::<false>(pattern, text)
}

/// Like [`matches`], but ignores ASCII case.
pub fn matches_nocase(pattern: &[u8], text: &[u8]) -> bool {
    match_pattern::<true>(pattern, text)
}

/// Whether the pattern has no special byte, so that it matches only itself.
pub fn is_literal(pattern: &[u8]) -> bool {
    !pattern
        .iter()
        .any(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\'))
}

/// As in Redis, a pattern with more runs of stars than this matches nothing.
const STARS_MAX: usize = 1000;

fn count_star_runs(pattern: &[u8]) -> usize {
    let starts_run = |w: &[u8]| w[1] == b'*' && w[0] != b'*';
    usize::from(pattern.first() == Some(&b'*'))
        + pattern.windows(2).filter(|w| starts_run(w)).count()
}

fn match_pattern<const NOCASE: bool>(pattern: &[u8], text: &[u8]) -> bool {
    if text.is_empty() {
        return pattern.is_empty();
    }
    if pattern.len() > STARS_MAX && count_star_runs(pattern) > STARS_MAX {
        return false;
    }

    let mut p = 0;
    let mut t = 0;
    // Where to backtrack to: the pattern position after the last star, and the text position.
    let mut star: Option<(usize, usize)> = None;
    loop {
        if p < pattern.len() && pattern[p] == b'*' {
            while p < pattern.len() && pattern[p] == b'*' {
                p += 1;
            }
            if p == pattern.len() {
                return true;
            }
            star = Some((p, t));
        }

        if t == text.len() {
            return p == pattern.len();
        }
        if p < pattern.len()
            && let Some(next) = match_element::<NOCASE>(pattern, p, text[t])
        {
            p = next;
            t += 1;
            continue;
        }

        match &mut star {
            Some((after, from)) => {
                *from += 1;
                (p, t) = (*after, *from);
            }
            None => return false,
        }
    }
}

/// Matches `byte` against the pattern element at `p`, which is not a star. Returns the position of
/// the next element.
#[inline]
fn match_element<const NOCASE: bool>(pattern: &[u8], p: usize, byte: u8) -> Option<usize> {
    let same = |a: u8| {
        if NOCASE {
            a.eq_ignore_ascii_case(&byte)
        } else {
            a == byte
        }
    };
    match pattern[p] {
        b'?' => Some(p + 1),
        b'[' => match_class::<NOCASE>(pattern, p + 1, byte),
        b'\\' if p + 1 < pattern.len() => same(pattern[p + 1]).then_some(p + 2),
        literal => same(literal).then_some(p + 1),
    }
}

/// Matches `byte` against the character class (`[...]`) whose contents start at `p`, and returns
/// the position after the class on a match. An unclosed class extends to the end of the pattern.
fn match_class<const NOCASE: bool>(pattern: &[u8], mut p: usize, byte: u8) -> Option<usize> {
    let fold = |b: u8| if NOCASE { b.to_ascii_lowercase() } else { b };
    let negated = pattern.get(p) == Some(&b'^');
    p += usize::from(negated);

    let mut found = false;
    loop {
        match &pattern[p.min(pattern.len())..] {
            [] => break,
            // In Redis, an escaped byte in a class is always case-sensitive.
            [b'\\', escaped, ..] => {
                found |= *escaped == byte;
                p += 2;
            }
            [b']', ..] => {
                p += 1;
                break;
            }
            [first, b'-', last, ..] => {
                // Redis compares the bounds as signed bytes, and orders them before folding their
                // case.
                let first = *first as i8;
                let last = *last as i8;
                let low = first.min(last);
                let high = first.max(last);
                let folded = fold(byte) as i8;
                found |= (fold(low as u8) as i8..=fold(high as u8) as i8).contains(&folded);
                p += 3;
            }
            [single, ..] => {
                found |= fold(*single) == fold(byte);
                p += 1;
            }
        }
    }

    (found != negated).then_some(p)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(pattern: &str, yes: &[&str], no: &[&str]) {
        for text in yes {
            assert!(
                matches(pattern.as_bytes(), text.as_bytes()),
                "{pattern} should match {text}"
            );
        }
        for text in no {
            assert!(
                !matches(pattern.as_bytes(), text.as_bytes()),
                "{pattern} should not match {text}"
            );
        }
    }

    #[test]
    fn stars_and_question_marks() {
        check("*", &["a", "abc", "\u{e9}"], &[""]);
        check("**", &["a"], &[""]);
        check("", &[""], &["a"]);
        check("h?llo", &["hello", "hallo"], &["hllo", "heello"]);
        check("h*llo", &["hllo", "heeello"], &["hlo"]);
        check("*a*b*", &["ab", "xaxbx", "aab"], &["ba", "a"]);
        check("a*", &["a", "ab"], &["ba", ""]);
        check("*.log", &["x.log", ".log", ".log.log"], &["x.logs"]);
        check("a?", &["ab"], &["a", "abc"]);
        check("*?", &["a", "ab"], &[]);
        check(
            "user:*:name",
            &["user:1:name", "user::name", "user:1:name:name"],
            &["user:name"],
        );
    }

    #[test]
    fn classes() {
        check("h[ae]llo", &["hello", "hallo"], &["hillo", "hllo"]);
        check("h[^e]llo", &["hallo", "h^llo"], &["hello"]);
        check("h[a-b]llo", &["hallo", "hbllo"], &["hcllo", "h-llo"]);
        check("h[b-a]llo", &["hallo", "hbllo"], &["hcllo"]);
        check("[a", &["a"], &["b", "[a"]);
        check("[^", &["x"], &["xx"]);
        check("[]a", &[], &["a", "]a"]);
        check("[^]a", &["xa", "]a"], &["a"]);
        check(r"[\]]", &["]"], &[r"\"]);
        check(r"[a\-c]", &["a", "-", "c"], &["b"]);
        check("[a-c-]", &["b", "-"], &["d"]);
    }

    #[test]
    fn range_that_swallows_the_bracket_runs_to_the_end() {
        // `[a-]` is a range from 'a' down to ']', and then the class is unclosed.
        check("[a-]", &["a", "]", "^", "_", "`"], &["b", "-"]);
        check("[a-]x", &["a", "x", "]"], &["ax"]);
    }

    #[test]
    fn escapes() {
        check(r"\*", &["*"], &["a", r"\*"]);
        check(r"a\", &[r"a\"], &["a"]);
        check(r"\\", &[r"\"], &[r"\\"]);
        check(r"\[a]", &["[a]"], &["a"]);
        check(r"*\?", &["a?", "?"], &["ab"]);
    }

    #[test]
    fn nocase_matching_ignores_ascii_case() {
        assert!(matches_nocase(b"HeL*", b"hElLo"));
        assert!(matches_nocase(b"[A-C]", b"b"));
        assert!(matches_nocase(b"[abc]", b"B"));
        assert!(matches_nocase(br"\A", b"a"));
        assert!(!matches_nocase(br"[\A]", b"a"));
        assert!(!matches(b"A", b"a"));
    }

    #[test]
    fn bytes_above_ascii_are_signed_in_ranges() {
        assert!(matches(b"[\x80-\xff]", b"\x90"));
        assert!(matches(b"[\xf0-a]", b"0"));
        assert!(!matches(b"[a-\xf0]", b"\xef"));
        assert!(matches(b"?", b"\xff"));
    }

    #[test]
    fn literal() {
        assert!(is_literal(b"user:1"));
        assert!(
            ["*", "a?", "[", "\\"]
                .iter()
                .all(|p| !is_literal(p.as_bytes()))
        );
    }

    /// A naive backtracking matcher takes exponential time on these patterns.
    #[test]
    fn pathological_patterns_finish_quickly() {
        let text = vec![b'a'; 20_000];
        let pattern = [b"*a".repeat(500), b"*b".to_vec()].concat();
        assert!(!matches(&pattern, &text));
        assert!(matches(&b"*a".repeat(500), &text));
    }

    /// A reference implementation of Redis's recursive algorithm.
    fn reference(p: &[u8], t: &[u8]) -> bool {
        if p.is_empty() || t.is_empty() {
            return p.is_empty() && t.is_empty();
        }
        if p[0] == b'*' {
            let rest = &p[p.iter().position(|&b| b != b'*').unwrap_or(p.len())..];
            return rest.is_empty() || (0..t.len()).any(|i| reference(rest, &t[i..]));
        }

        let Some(next) = match_element::<false>(p, 0, t[0]) else {
            return false;
        };
        let rest = &p[next..];
        if t.len() == 1 {
            return rest.iter().all(|&b| b == b'*');
        }
        reference(rest, &t[1..])
    }

    proptest::proptest! {
        #[test]
        fn agrees_with_the_recursion(p in "[ab*?\\[\\]^\\\\-]{0,8}", t in "[ab\\]^-]{0,8}") {
            proptest::prop_assert_eq!(
                matches(p.as_bytes(), t.as_bytes()),
                reference(p.as_bytes(), t.as_bytes()),
                "{} on {}", p, t
            );
        }
    }
}
