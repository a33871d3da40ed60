//! The FPHA option of JSON.SET, which rounds arrays of floats to a narrower type.

use pontoon_module::Error;

/// A binary floating-point type.
#[derive(Clone, Copy)]
pub(crate) struct Precision {
    name: &'static str,
    fraction_bits: i32,
    exponent_max: i32,
}

impl Precision {
    /// Returns `None` for FP64, which needs no rounding.
    pub(crate) fn parse(name: &[u8]) -> Result<Option<Precision>, Error> {
        if name.eq_ignore_ascii_case(b"FP64") {
            return Ok(None);
        }

        [("FP32", 23, 127), ("FP16", 10, 15), ("BF16", 7, 127)]
            .into_iter()
            .find(|(known, ..)| name.eq_ignore_ascii_case(known.as_bytes()))
            .map(|(name, fraction_bits, exponent_max)| {
                Some(Precision {
                    name,
                    fraction_bits,
                    exponent_max,
                })
            })
            .ok_or(Error::new(
                "ERR invalid FPHA type; use FP16, BF16, FP32 or FP64",
            ))
    }

    /// Returns the nearest value that the type can represent.
    pub(crate) fn round(self, value: f64) -> Result<f64, Error> {
        let exponent = (value.abs().to_bits() >> 52) as i32 - 1023;
        let spacing = 2f64.powi(exponent.max(1 - self.exponent_max) - self.fraction_bits);
        let rounded = (value / spacing).round_ties_even() * spacing;

        if rounded.abs() >= 2f64.powi(self.exponent_max + 1) {
            let name = self.name;
            return Err(Error::text(format!(
                "ERR value out of range for {name}; use a wider type"
            )));
        }
        Ok(rounded)
    }
}
