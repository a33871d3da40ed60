//! Describes how a query was understood, for FT.EXPLAIN.

use pontoon_module::Error;

use super::{Clause, Context, Kind, Query};

/// The most terms that are listed for one word or pattern.
const TERMS_SHOWN: usize = 10;

/// Takes this index's first terms for a word or pattern, and returns those to list.
type ChooseTerms<'a> = &'a mut dyn FnMut(Vec<String>) -> Result<Vec<String>, Error>;

struct Lines<'a, 'b> {
    context: &'a Context<'a>,
    choose_terms: ChooseTerms<'b>,
    lines: Vec<String>,
}

impl Query {
    /// Returns a tree of the clauses, with one on each line.
    pub(crate) fn explain(
        &self,
        context: &Context<'_>,
        choose_terms: ChooseTerms<'_>,
    ) -> Result<Vec<String>, Error> {
        let mut lines = Lines {
            context,
            choose_terms,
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

impl Lines<'_, '_> {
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
            _ => {
                let leaf = self.leaf(&clause.kind, label)?;
                return self.add(depth, &(leaf + &weight));
            }
        };

        self.add(depth, &format!("{operator} {{"))?;
        for operand in operands {
            self.clause(depth + 1, operand)?;
        }
        self.add(depth, &format!("}}{weight}"))
    }

    fn leaf(&mut self, kind: &Kind, label: &str) -> Result<String, Error> {
        Ok(match kind {
            Kind::All => "<WILDCARD>".into(),
            Kind::Words(terms) => {
                let first = terms.describe(self.context).take(TERMS_SHOWN + 1);
                let mut listed = (self.choose_terms)(first.collect())?;
                let more = if listed.len() > TERMS_SHOWN {
                    " ..."
                } else {
                    ""
                };
                listed.truncate(TERMS_SHOWN);
                format!("TEXT {label} => {{{}{more}}}", listed.join(" "))
            }
            Kind::Tags(_) => format!("TAG {label}"),
            Kind::Range { circle: None, .. } => format!("NUMERIC {label}"),
            Kind::Range { .. } => format!("GEO {label}"),
            Kind::Missing(_) => format!("MISSING {label}"),
            Kind::Vector(_) => format!("VECTOR {label}"),
            _ => "<empty>".into(),
        })
    }
}
