//! The Grisu2 algorithm, with which Redis converts a double to decimal digits.
//!
//! Grisu2 excludes the ends of the rounding interval, so about one double in a thousand gets more
//! digits than it needs. Clients compare the text, so a shortest-form algorithm cannot replace it.

use std::sync::LazyLock;

use rustc_apfloat::ieee::X87DoubleExtended;
use rustc_apfloat::{Float, Round};

/// The maximum number of significant digits of a double, plus one spare.
pub(super) const DIGITS_MAX: usize = 18;
/// The decimal exponent of the first entry of [`POWERS`].
const POWERS_FIRST: i32 = -348;

/// Every eighth power of ten, as a 64-bit significand and a binary exponent.
static POWERS: LazyLock<Vec<(u64, i32)>> = LazyLock::new(|| {
    let power = |decimal_exponent: i32| {
        let text = format!("1e{decimal_exponent}");
        let parsed = X87DoubleExtended::from_str_r(&text, Round::NearestTiesToEven);
        let bits = parsed.expect("a number").value.to_bits();
        (bits as u64, (bits >> 64) as i32 - 16383 - 63)
    };
    (POWERS_FIRST..=340).step_by(8).map(power).collect()
});

/// Writes the decimal digits of a finite positive double. Returns their count, and the decimal
/// exponent of the last one.
pub(super) fn generate_digits(value: f64, digits: &mut [u8; DIGITS_MAX]) -> (usize, i32) {
    const HIDDEN_BIT: u64 = 1 << 52;
    let bits = value.to_bits();
    let field = (bits >> 52) as i32;
    let fraction = bits & (HIDDEN_BIT - 1);
    let (significand, exponent) = match field {
        0 => (fraction, -1074),
        _ => (fraction | HIDDEN_BIT, field - 1075),
    };
    let shift = significand.leading_zeros();
    let exponent = exponent - shift as i32;

    // Multiply by a cached power of ten, chosen so that the product is a fixed-point number with 34
    // to 60 fractional bits.
    let at = POWERS.partition_point(|(_, power)| exponent + power + 64 < -60);
    let (scale, power) = POWERS[at];
    let decimal_exponent = POWERS_FIRST + 8 * at as i32;
    let point = (-64 - exponent - power) as u32;
    let apply_scale =
        |part: u64| ((u128::from(part) * u128::from(scale) + (1u128 << 63)) >> 64) as u64;

    // The rounding interval extends halfway to each neighbouring double. For a power of two, the
    // lower neighbour is only half as far away.
    let below: u32 = if significand == HIDDEN_BIT { 2 } else { 1 };
    let middle = apply_scale(significand << shift);
    let upper = apply_scale((2 * significand + 1) << (shift - 1)) - 1;
    let lower = apply_scale(((significand << below) - 1) << (shift - below)) + 1;

    // Generate digits of the upper bound until the remainder is within the interval's width.
    let mut width = upper - lower;
    let mut to_middle = upper - middle;
    let one = 1u64 << point;
    let mut whole = upper >> point;
    let mut rest = upper & (one - 1);
    let mut len = 0;

    for place in (0..10).rev() {
        let unit = 10u64.pow(place);
        let digit = whole / unit;
        whole %= unit;
        if digit > 0 || len > 0 {
            digits[len] = b'0' + digit as u8;
            len += 1;
        }

        let remainder = (whole << point) + rest;
        if remainder <= width {
            round_last_digit(
                &mut digits[..len],
                remainder,
                width,
                unit << point,
                to_middle,
            );
            return (len, place as i32 - decimal_exponent);
        }
    }

    let mut place = 0;
    loop {
        (rest, width, to_middle) = (rest * 10, width * 10, to_middle * 10);
        place -= 1;
        digits[len] = b'0' + (rest >> point) as u8;
        len += 1;
        rest &= one - 1;
        if rest < width {
            round_last_digit(&mut digits[..len], rest, width, one, to_middle);
            return (len, place - decimal_exponent);
        }
    }
}

/// Decrements the last digit, whose weight is `unit`, while that brings the number closer to the
/// exact value. `remainder` and `to_middle` are the distances from the interval's upper bound to
/// the digits and to the exact value. `width` is the size of the interval.
fn round_last_digit(digits: &mut [u8], mut remainder: u64, width: u64, unit: u64, to_middle: u64) {
    while remainder < to_middle
        && width - remainder >= unit
        && (remainder + unit < to_middle || to_middle - remainder > remainder + unit - to_middle)
    {
        digits[digits.len() - 1] -= 1;
        remainder += unit;
    }
}
