//! Turns the steps of an aggregation into stages that refer to columns by position.
//!
//! Before the first GROUPBY, a field of the schema is loaded when a step first names it.

use pontoon_module::{Args, Error};
use pontoon_resp::ReplyBuffer;

use super::group::Groups;
use super::records::Record;
use super::reducer::Reducer;
use super::request::{Reduction, Request, Step};
use super::stage::{Row, Sorter, Stage};
use crate::arguments::about;
use crate::commands::write_properties;
use crate::expression::Expression;
use crate::limits::{self, FIELDS_MAX, NAME_LEN_MAX};
use crate::property::Property;
use crate::query::{Context, Parameters, Query};

/// The number of rows that SORTBY keeps without MAX or LIMIT, as in Redis.
const DEFAULT_SORTED_ROWS: usize = 10;

pub(super) struct Plan<'a> {
    pub(super) stages: Vec<Stage>,
    /// The names of the columns after the last stage.
    columns: Vec<Vec<u8>>,
    loads_all: bool,
    is_grouped: bool,
    /// The columns that hold a SORTABLE field which is compared in lower case.
    caseless: Vec<usize>,
    parameters: &'a Parameters<'a>,
    /// If there are any, the document of a row is a position among these.
    records: &'a [Record<'a>],
    pub(super) query: &'a Query,
    pub(super) context: &'a Context<'a>,
}

fn bare(name: &[u8]) -> &[u8] {
    name.strip_prefix(b"@").unwrap_or(name)
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        request: &'a Request<'a>,
        query: &'a Query,
        context: &'a Context<'a>,
    ) -> Result<Plan<'a>, Error> {
        let mut plan = Plan {
            stages: Vec::new(),
            columns: Vec::new(),
            loads_all: false,
            is_grouped: false,
            caseless: Vec::new(),
            parameters: &request.options.parameters,
            records: &[],
            query,
            context,
        };

        for (name, property) in query.distances() {
            plan.load(name, property)?;
        }
        if request.adds_scores {
            let column = plan.output(b"__score")?;
            plan.stages.push(Stage::Score(column));
        }
        for (number, step) in request.steps.iter().enumerate() {
            let stage = plan.stage(step, &request.steps[number + 1..])?;
            plan.stages.extend(stage);
        }
        Ok(plan)
    }

    /// Writes the names and values of a row that has left the last stage.
    pub(super) fn write_row(&self, out: &mut ReplyBuffer, row: &Row) -> Result<(), Error> {
        let names = self.columns.iter().map(Vec::as_slice);
        let mut values: Vec<_> = names.zip(row.values.iter().cloned()).collect();
        let mut document = row.document.filter(|_| self.loads_all);

        if let Some(position) = document.take_if(|_| !self.records.is_empty()) {
            values.retain(|(_, value)| !value.is_missing());
            let mut fields = self.records[position as usize].fields()?;
            fields.retain(|(name, _)| values.iter().all(|(other, _)| other != name));
            values.extend(fields);
        }
        write_properties(out, &values, document, self.context)
    }

    pub(super) fn returns_all_fields(&self) -> bool {
        self.loads_all && !self.is_grouped
    }

    /// The number of leading stages with which a shard can rule out some of its own rows. After
    /// KNN there are none, because a row that they drop still displaces a more distant one.
    pub(super) fn selecting_stages(&self) -> usize {
        let mut count = 0;
        for (position, stage) in self.stages.iter().enumerate() {
            match stage {
                _ if self.query.nearest.is_some() => break,
                Stage::Group(_) => break,
                Stage::Filter { .. } => count = position + 1,
                Stage::Sort(_) | Stage::Limit { .. } => return position + 1,
                _ => {}
            }
        }
        count
    }

    /// Makes the stages read `records` instead of documents, from their value at `position` on.
    pub(super) fn receive(&mut self, records: &'a [Record<'a>], mut position: usize) {
        self.records = records;
        for stage in self
            .stages
            .iter_mut()
            .filter(|stage| stage.reads_document())
        {
            if let Stage::Load(column, _) | Stage::Score(column) = *stage {
                *stage = Stage::Receive(column, position);
                position += 1;
            }
        }
    }

    /// How many matches can affect the result.
    pub(super) fn rows_needed(&self) -> usize {
        let keeps_rows =
            |stage: &&Stage| matches!(stage, Stage::Load(..) | Stage::Score(_) | Stage::Apply(..));
        match self.stages.iter().find(|stage| !keeps_rows(stage)) {
            Some(Stage::Limit { rows, .. }) => rows.end,
            _ => usize::MAX,
        }
    }

    fn stage(&mut self, step: &Step<'_>, later: &[Step<'_>]) -> Result<Option<Stage>, Error> {
        Ok(match step {
            Step::LoadAll | Step::Load(_) if self.is_grouped => {
                return Err(Error::new("ERR LOAD must come before GROUPBY"));
            }
            Step::LoadAll => {
                self.loads_all = true;
                None
            }
            Step::Load(names) => {
                for (name, alias) in names {
                    let property = self.query.resolve(&self.context.index.schema, bare(name))?;
                    if alias.is_some() || self.find(bare(name))?.is_none() {
                        self.load(alias.unwrap_or(bare(name)), property)?;
                    }
                }
                None
            }

            Step::Apply((text, alias)) => {
                let expression = self.expression(text)?;
                Some(Stage::Apply(
                    self.output(alias.unwrap_or(text))?,
                    expression,
                ))
            }
            Step::Filter(text) => Some(Stage::Filter {
                condition: self.expression(text)?,
                passed: 0,
            }),
            Step::Group(keys, reductions) => Some(self.group(keys, reductions)?),
            Step::Sort { keys, max } => {
                let mut sorter = Sorter::new(sorted_rows(*max, later));
                for &(name, descending) in keys {
                    let column = self.input(name)?;
                    sorter.add_key(column, descending, self.caseless.contains(&column));
                }
                Some(Stage::Sort(sorter))
            }
            &Step::Limit { offset, count } => Some(Stage::Limit {
                rows: offset..offset + count,
                seen: 0,
            }),
        })
    }

    fn expression(&mut self, text: &[u8]) -> Result<Expression, Error> {
        Expression::parse(text, self.parameters, self.context.budget, &mut |name| {
            self.input(name)
        })
    }

    fn group(&mut self, names: Args<'_>, reductions: &[Reduction<'_>]) -> Result<Stage, Error> {
        let keys = names
            .iter()
            .map(|name| self.input(name))
            .collect::<Result<_, _>>()?;
        let reducers = reductions
            .iter()
            .map(|reduction| Reducer::parse(reduction, &mut |name| self.input(name)))
            .collect::<Result<_, _>>()?;

        self.is_grouped = true;
        self.columns.clear();
        for name in names
            .iter()
            .map(|name| bare(name).to_vec())
            .chain(reductions.iter().map(reduction_name))
        {
            if self.find(&name)?.is_some() {
                return Err(about("Property", &name, "specified more than once"));
            }
            self.output(&name)?;
        }
        Ok(Stage::Group(Groups::new(keys, reducers)))
    }

    fn find(&self, name: &[u8]) -> Result<Option<usize>, Error> {
        self.context.budget.spend(1 + self.columns.len())?;
        Ok(self.columns.iter().position(|other| other == name))
    }

    /// The column to which a stage writes, which is added if it is new.
    fn output(&mut self, name: &[u8]) -> Result<usize, Error> {
        let column = self.find(name)?.unwrap_or(self.columns.len());
        if column == self.columns.len() {
            limits::check(name.len(), NAME_LEN_MAX, "bytes in a name")?;
            limits::check(column + 1, FIELDS_MAX, "properties in a result")?;
            self.columns.push(name.to_vec());
        }
        self.caseless.retain(|&other| other != column);
        Ok(column)
    }

    /// The column from which a stage reads, which is loaded if necessary.
    fn input(&mut self, name: &[u8]) -> Result<usize, Error> {
        let name = bare(name);
        if let Some(column) = self.find(name)? {
            return Ok(column);
        }
        if self.is_grouped {
            return Err(about("Property", name, "not loaded nor in pipeline"));
        }

        match self.query.resolve(&self.context.index.schema, name)? {
            Property::Other(_) | Property::Absent if !self.loads_all => {
                Err(about("Property", name, "not loaded nor in schema"))
            }
            property => self.load(name, property),
        }
    }

    fn load(&mut self, name: &[u8], property: Property) -> Result<usize, Error> {
        let column = self.output(name)?;
        if let Property::Field(field) = property
            && self.context.index.schema.fields[field].sorts_in_lowercase()
        {
            self.caseless.push(column);
        }
        self.stages.push(Stage::Load(column, property));
        limits::check(
            self.stages.len(),
            FIELDS_MAX + limits::STEPS_MAX,
            "properties to load",
        )?;
        Ok(column)
    }
}

/// The number of rows that a SORTBY must keep for the steps after it.
fn sorted_rows(max: Option<usize>, later: &[Step<'_>]) -> usize {
    let next = later
        .iter()
        .find(|step| !matches!(step, Step::LoadAll | Step::Load(_) | Step::Apply(_)));
    match next {
        Some(Step::Limit { offset, count }) => offset + count,
        Some(_) => max.unwrap_or(usize::MAX),
        None => max.unwrap_or(DEFAULT_SORTED_ROWS),
    }
}

fn reduction_name(reduction: &Reduction<'_>) -> Vec<u8> {
    if let Some(alias) = reduction.alias {
        return alias.to_vec();
    }

    let arguments: Vec<&[u8]> = reduction.arguments.iter().map(|name| bare(name)).collect();
    [
        b"__generated_alias",
        reduction.function,
        &arguments.join(&b','),
    ]
    .concat()
    .to_ascii_lowercase()
}
