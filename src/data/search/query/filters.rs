//! Parses the clauses about numbers, points and missing fields.

use std::ops::RangeInclusive;

use pontoon_module::Error;
use pontoon_resp::number::parse_f64;

use super::parser::Parser;
use super::{Clause, Kind};
use crate::arguments::about;
use crate::geo::Circle;
use crate::index::number_key;
use crate::schema::FieldType;

/// The key of a number is never 0 or `u64::MAX`, so it has a neighbor on both sides.
#[derive(Clone, Copy)]
struct Bound {
    number: f64,
    is_exclusive: bool,
}

impl Bound {
    fn parse(text: &[u8]) -> Result<Bound, Error> {
        let exclusive = text.strip_prefix(b"(");
        let number = parse_f64(exclusive.unwrap_or(text))
            .ok_or_else(|| about("Syntax error: the bound", text, "is not a number"))?;
        Ok(Bound {
            number,
            is_exclusive: exclusive.is_some(),
        })
    }

    fn up_to(self, upper: Bound) -> RangeInclusive<u64> {
        let first = number_key(self.number) + u64::from(self.is_exclusive);
        first..=number_key(upper.number) - u64::from(upper.is_exclusive)
    }
}

impl Parser<'_> {
    /// Parses what follows `@field:[`.
    pub(super) fn range(&mut self, field: Option<usize>) -> Result<Kind, Error> {
        if self.scanner.accept("VECTOR_RANGE") {
            return self.vector_range(field);
        }

        let lower = self.bound()?;
        if !lower.is_exclusive && self.scanner.accept("]") {
            return self.numeric(field, lower.up_to(lower));
        }
        let upper = self.bound()?;
        if self.scanner.accept("]") {
            return self.numeric(field, lower.up_to(upper));
        }

        let circle = Circle::new(
            lower.number,
            upper.number,
            self.bound()?.number,
            self.argument()?,
        )?;
        self.scanner.expect("]")?;
        self.geo(field, circle)
    }

    fn bound(&mut self) -> Result<Bound, Error> {
        let is_exclusive = self.scanner.accept("(");
        let is_negated = !self.scanner.accept("+") && self.scanner.accept("-");
        let mut bound = Bound::parse(self.argument()?)?;
        self.scanner.accept(",");

        bound.is_exclusive |= is_exclusive;
        if is_negated {
            bound.number = -bound.number;
        }
        Ok(bound)
    }

    /// Parses an operator and a number after `@field`, if an operator comes next.
    pub(super) fn comparison(&mut self, field: Option<usize>) -> Result<Option<Kind>, Error> {
        let operators = ["==", "!=", "<=", ">=", "<", ">"];
        let Some(operator) = operators
            .into_iter()
            .find(|symbol| self.scanner.accept(symbol))
        else {
            return Ok(None);
        };
        self.require_dialect_2("comparisons")?;

        let key = number_key(self.bound()?.number);
        let keys = match operator {
            "<=" => 0..=key,
            "<" => 0..=key - 1,
            ">=" => key..=u64::MAX,
            ">" => key + 1..=u64::MAX,
            _ => key..=key,
        };
        let kind = self.numeric(field, keys)?;
        Ok(Some(if operator == "!=" {
            Kind::Not(Box::new(kind.into()))
        } else {
            kind
        }))
    }

    fn numeric(&self, field: Option<usize>, keys: RangeInclusive<u64>) -> Result<Kind, Error> {
        let field = self.typed(field, FieldType::Numeric)?;
        Ok(field.map_or(Kind::Nothing, |field| Kind::Range {
            field,
            cover: vec![keys],
            circle: None,
        }))
    }

    fn geo(&self, field: Option<usize>, circle: Circle) -> Result<Kind, Error> {
        let field = self.typed(field, FieldType::Geo)?;
        let cover = circle.cover();
        self.context.budget.reserve(size_of_val(&cover[..]))?;
        Ok(field.map_or(Kind::Nothing, |field| Kind::Range {
            field,
            cover,
            circle: Some(circle),
        }))
    }

    /// Parses what follows `ismissing(@`.
    pub(super) fn missing(&mut self) -> Result<Kind, Error> {
        self.require_dialect_2("ismissing")?;
        let Some(number) = self.field_name()? else {
            return Ok(Kind::Nothing);
        };
        self.scanner.expect(")")?;

        let field = &self.context.index.schema.fields[number];
        if !field.flags.index_missing {
            let name = Error::excerpt(&field.name);
            return Err(Error::text(format!(
                "'ismissing' requires field '{name}' to be defined with 'INDEXMISSING'"
            )));
        }
        Ok(Kind::Missing(number))
    }

    /// The clauses for the options FILTER and GEOFILTER.
    pub(super) fn option_filters(&self) -> Result<Vec<Clause>, Error> {
        let mut clauses = Vec::new();
        for args in &self.options.numeric_filters {
            let keys = Bound::parse(args[1])?.up_to(Bound::parse(args[2])?);
            let mut clause = self.numeric(self.field(args[0], 0)?, keys)?.into();
            self.label(&mut clause, &args.join(&b' '));
            clauses.push(clause);
        }

        for args in &self.options.geo_filters {
            let number = |text| Bound::parse(text).map(|bound| bound.number);
            let circle = Circle::new(
                number(args[1])?,
                number(args[2])?,
                number(args[3])?,
                args[4],
            )?;
            let mut clause = self.geo(self.field(args[0], 0)?, circle)?.into();
            self.label(&mut clause, &args.join(&b' '));
            clauses.push(clause);
        }
        Ok(clauses)
    }
}
