//! Parses the attributes of a clause, as in `(a b)=>{$weight: 2; $slop: 1}`.

use pontoon_module::Error;

use super::parser::Parser;
use super::proximity::Proximity;
use super::{Clause, Kind};
use crate::arguments;
use crate::limits::WEIGHT_MAX;

impl<'a> Parser<'a> {
    /// Reads the next attribute after `=>{`, with its name in upper case, or the closing brace.
    pub(super) fn attribute(&mut self) -> Result<Option<(String, &'a [u8])>, Error> {
        if self.scanner.accept("}") {
            return Ok(None);
        }

        self.scanner.expect("$")?;
        let name = arguments::keyword(self.scanner.word()?);
        self.scanner.expect(":")?;
        let value = self.argument()?;
        self.scanner.accept(";");
        Ok(Some((name, value)))
    }

    pub(super) fn clause_attributes(&mut self, clause: &mut Clause) -> Result<(), Error> {
        while let Some((name, value)) = self.attribute()? {
            if name == "WEIGHT" {
                clause.weight = Some(arguments::number(&name, value, WEIGHT_MAX)?);
                continue;
            }

            match &mut clause.kind {
                Kind::Vector(search) => self.vectors[*search].set_option(&name, value)?,
                Kind::And(_, proximity) => set_text_attribute(proximity, &name, value)?,
                // A single operand meets every condition on proximity.
                _ => set_text_attribute(&mut Proximity::default(), &name, value)?,
            }
        }
        Ok(())
    }
}

fn set_text_attribute(proximity: &mut Proximity, name: &str, value: &[u8]) -> Result<(), Error> {
    let booleans = [("true", true), ("false", false), ("1", true), ("0", false)];
    let boolean = || arguments::choice(name, value, &booleans).map(|(_, value)| value);

    match name {
        "SLOP" => proximity.set_slop(value)?,
        "INORDER" => proximity.in_order = boolean()?,
        "PHONETIC" if !boolean()? => {}
        _ => return Err(arguments::unsupported(&format!("the attribute ${name}"))),
    }
    Ok(())
}
