//! The regular expressions of the `=~` operator, which are charged for their worst case.

use pontoon_module::Error;
use regex::bytes::{Regex, RegexBuilder};

use crate::budget::Budget;
use crate::limits::{PATTERN_LEN_MAX, PATTERN_MEMORY_MAX};

/// The steps charged for a compilation, and for each byte that it reads.
const COMPILE_STEPS: usize = 100_000;
const COMPILE_STEPS_PER_BYTE: usize = 10_000;

/// About the most states that fit in the memory limit.
const STATES_MAX: usize = PATTERN_MEMORY_MAX / 32;

/// The number of states that advance by one byte in about one step.
const STATES_PER_STEP: usize = 8;

#[derive(Debug, Clone)]
pub(super) struct Pattern {
    regex: Regex,
    steps_per_byte: usize,
}

impl Pattern {
    pub(super) fn compile(source: &[u8], budget: &mut Budget) -> Result<Pattern, Error> {
        let refusal = |reason: &str| {
            Error::text(format!(
                "ERR the regular expression '{}' {reason}",
                Error::excerpt(source)
            ))
        };
        if source.len() > PATTERN_LEN_MAX {
            return Err(refusal(&format!("is longer than {PATTERN_LEN_MAX} bytes")));
        }
        budget.spend(COMPILE_STEPS + COMPILE_STEPS_PER_BYTE * source.len())?;
        (budget.check)(PATTERN_MEMORY_MAX)?;

        let source = String::from_utf8_lossy(source);
        let regex = RegexBuilder::new(&source)
            .size_limit(PATTERN_MEMORY_MAX)
            .dfa_size_limit(PATTERN_MEMORY_MAX)
            .nest_limit(32)
            .build()
            .map_err(|error| match error {
                regex::Error::CompiledTooBig(_) => refusal("is too complex; use fewer repetitions"),
                _ => refusal("is invalid"),
            })?;
        Ok(Pattern {
            regex,
            steps_per_byte: active_states(&source).div_ceil(STATES_PER_STEP),
        })
    }

    pub(super) fn source(&self) -> &[u8] {
        self.regex.as_str().as_bytes()
    }

    pub(super) fn matches(&self, string: &[u8], budget: &mut Budget) -> Result<bool, Error> {
        budget.spend((string.len() + 1).saturating_mul(self.steps_per_byte))?;
        Ok(self.regex.is_match(string))
    }
}

/// Estimates how many states can be active at once: the length with repetitions written out.
fn active_states(source: &str) -> usize {
    let mut states = source.len();
    for brace in memchr::memchr_iter(b'{', source.as_bytes()) {
        let bounds = source[brace + 1..].split('}').next().unwrap_or_default();
        let numbers = bounds.split(|character: char| !character.is_ascii_digit());
        let count = numbers
            .filter_map(|number| number.parse().ok())
            .fold(1, usize::max);

        // A repeated group or repetition may span the whole expression. Anything else is one state.
        states = if source[..brace]
            .trim_end()
            .ends_with([')', '}', '*', '+', '?'])
        {
            states.saturating_mul(count)
        } else {
            states.saturating_add(count)
        };
    }
    states.min(STATES_MAX)
}
