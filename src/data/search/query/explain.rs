//! Describes how a query was understood, for FT.EXPLAIN.

use pontoon_module::Error;

use super::{Clause, Context, Kind, Query};

/// The most terms that are listed for one word or pattern.
const TERMS_SHOWN: usize = 10;

struct Lines<'a> {
    context: &'a Context<'a>,
    lines: Vec<String>,
}

impl Query {
    /// Returns a tree of the clauses, with one on each line.
    pub(crate) fn explain(&self, context: &Context<'_>) -> Result<Vec<String>, Error> {
        let mut lines = Lines {
            context,
            lines: Vec::new(),
        };
        match self.nearest {
            Some(search) => {
                lines.add(0, "VECTOR {")?;
                lines.clause(1, &self.root)?;
                lines.add(
                    0,
                    &format!("}} => {{{}}}", self.vectors[search].describe(context)),
                )?;
            }
            None => lines.clause(0, &self.root)?,
        }
        Ok(lines.lines)
    }
}

impl Lines<'_> {
    fn add(&mut self, depth: usize, text: &str) -> Result<(), Error> {
        let line = "  ".repeat(depth) + text;
        self.context
            .budget
            .reserve(size_of::<String>() + line.len())?;
        self.lines.push(line);
        Ok(())
    }

    fn clause(&mut self, depth: usize, clause: &Clause) -> Result<(), Error> {
        let weight = clause
            .weight
            .map(|weight| format!(" => {{$weight: {weight}}}"));
        let weight = weight.unwrap_or_default();
        let label = clause.label.as_deref().unwrap_or_default();

        let (operator, operands) = match &clause.kind {
            Kind::And(children, proximity) => (proximity.describe(), &children[..]),
            Kind::Or(children) => ("UNION".into(), &children[..]),
            Kind::Not(child) => ("NOT".into(), std::slice::from_ref(&**child)),
            Kind::Optional(_) => ("OPTIONAL".into(), clause.children()),
            _ => return self.add(depth, &(self.leaf(&clause.kind, label) + &weight)),
        };

        self.add(depth, &format!("{operator} {{"))?;
        for operand in operands {
            self.clause(depth + 1, operand)?;
        }
        self.add(depth, &format!("}}{weight}"))
    }

    fn leaf(&self, kind: &Kind, label: &str) -> String {
        match kind {
            Kind::All => "<WILDCARD>".into(),
            Kind::Words(terms) => {
                let mut shown = terms.describe(self.context);
                let listed: Vec<_> = shown.by_ref().take(TERMS_SHOWN).collect();
                let more = shown.next().map_or("", |_| " ...");
                format!("TEXT {label} => {{{}{more}}}", listed.join(" "))
            }
            Kind::Tags(_) => format!("TAG {label}"),
            Kind::Range { circle: None, .. } => format!("NUMERIC {label}"),
            Kind::Range { .. } => format!("GEO {label}"),
            Kind::Missing(_) => format!("MISSING {label}"),
            Kind::Vector(_) => format!("VECTOR {label}"),
            _ => "<empty>".into(),
        }
    }
}
