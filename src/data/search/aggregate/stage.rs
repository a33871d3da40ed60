//! Runs the stages of an aggregation.

use std::mem;
use std::ops::Range;

use pontoon_module::Error;
use smallvec::SmallVec;

use super::group::Groups;
use super::records::Record;
use crate::budget::Budget;
use crate::expression::Expression;
use crate::language::lowercase;
use crate::property::Property;
use crate::query::{Context, Query, Scoring};
use crate::ranking::{Ranking, SortKey};
use crate::value::{Value, total_bytes};

/// A row has a value for every column that the earlier stages have written.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Row {
    /// The row's document, unless the row stands for a group.
    pub(super) document: Option<u32>,
    pub(super) values: Vec<Value>,
}

impl Row {
    pub(super) fn bytes(&self) -> usize {
        size_of::<Row>() + total_bytes(&self.values)
    }
}

/// The stages that compute a value start with the column that receives it.
pub(super) enum Stage {
    Load(usize, Property),
    Score(usize),
    /// Takes the value at this position in a shard's record, in place of `Load` or `Score`.
    Receive(usize, usize),
    Apply(usize, Expression),
    Filter {
        condition: Expression,
        passed: usize,
    },
    Group(Groups),
    Sort(Sorter),
    Limit {
        rows: Range<usize>,
        seen: usize,
    },
}

impl Stage {
    /// Whether only the shard that has a row's document can run this stage.
    pub(super) fn reads_document(&self) -> bool {
        match self {
            Stage::Load(_, property) => !matches!(property, Property::Score(_)),
            stage => matches!(stage, Stage::Score(_)),
        }
    }
}

struct SortColumn {
    column: usize,
    descending: bool,
    ignores_case: bool,
}

pub(super) struct Sorter {
    keys: Vec<SortColumn>,
    /// Each row comes after its keys and its arrival number, which breaks ties.
    ranking: Ranking<(SmallVec<SortKey, 2>, usize, Row)>,
    arrivals: usize,
}

impl Sorter {
    pub(super) fn new(capacity: usize) -> Sorter {
        Sorter {
            keys: Vec::new(),
            ranking: Ranking::new(capacity),
            arrivals: 0,
        }
    }

    pub(super) fn add_key(&mut self, column: usize, descending: bool, ignores_case: bool) {
        self.keys.push(SortColumn {
            column,
            descending,
            ignores_case,
        });
    }

    fn add(&mut self, row: Row, budget: &Budget) -> Result<(), Error> {
        let mut bytes = total_bytes(&row.values);
        let mut keys = SmallVec::new();
        for key in &self.keys {
            let value = match &row.values[key.column] {
                Value::Text(text) if key.ignores_case => Value::text(&lowercase(text)),
                value => value.clone(),
            };
            bytes += value.bytes();
            keys.push(SortKey::new(value, key.descending));
        }

        self.arrivals += 1;
        self.ranking
            .offer((keys, self.arrivals, row), bytes, budget)
    }
}

pub(super) struct Pipeline<'a> {
    query: &'a Query,
    scoring: Scoring<'a>,
    context: &'a Context<'a>,
    /// If there are any, the document of a row is a position among these.
    pub(super) records: &'a [Record<'a>],
    output: Vec<Row>,
    /// The number of matches, or of the rows that left the last GROUPBY or FILTER.
    total: usize,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(
        query: &'a Query,
        scoring: Scoring<'a>,
        context: &'a Context<'a>,
        matches: usize,
    ) -> Self {
        Pipeline {
            query,
            scoring,
            context,
            records: &[],
            output: Vec::new(),
            total: matches,
        }
    }

    /// Returns the total and the rows of the reply.
    pub(super) fn run(
        &mut self,
        mut stages: &mut [Stage],
        ids: &[u32],
    ) -> Result<(usize, Vec<Row>), Error> {
        let context = self.context;
        for id in context.read_ahead(ids.iter().copied(), |&id| Some(id)) {
            self.push(
                stages,
                Row {
                    document: Some(id),
                    values: Vec::new(),
                },
            )?;
        }

        // A stage has seen all its rows once the stages before it have released theirs.
        while let Some(stage) = stages.split_off_first_mut() {
            match stage {
                Stage::Filter { passed, .. } => self.total = *passed,
                Stage::Group(groups) => {
                    let rows = groups.drain();
                    self.total = rows.len();
                    for values in rows {
                        self.push(
                            stages,
                            Row {
                                document: None,
                                values,
                            },
                        )?;
                    }
                }
                Stage::Sort(sorter) => {
                    let ranking = mem::replace(&mut sorter.ranking, Ranking::new(0));
                    for (_, _, row) in ranking.finish(self.context.budget)? {
                        self.context.budget.release(total_bytes(&row.values));
                        self.push(stages, row)?;
                    }
                }
                _ => {}
            }
        }
        Ok((self.total, mem::take(&mut self.output)))
    }

    /// Passes a row on until a stage drops or keeps it, or it reaches the output.
    fn push(&mut self, stages: &mut [Stage], mut row: Row) -> Result<(), Error> {
        let budget = self.context.budget;
        budget.spend(stages.len())?;
        let stop = budget.scoped(|| {
            for stage in stages {
                if !self.passes(stage, &mut row)? {
                    return Ok(Some(stage));
                }
            }
            Ok(None)
        })?;

        match stop {
            Some(Stage::Group(groups)) => groups.add(&row.values, budget),
            Some(Stage::Sort(sorter)) => sorter.add(row, budget),
            Some(_) => Ok(()),
            None => {
                row.values.shrink_to_fit();
                budget.reserve(row.bytes())?;
                self.output.push(row);
                Ok(())
            }
        }
    }

    /// Applies a stage to a row, and returns whether the row continues at once.
    fn passes(&self, stage: &mut Stage, row: &mut Row) -> Result<bool, Error> {
        let budget = self.context.budget;
        let id = || {
            row.document
                .expect("the plan reads no document after GROUPBY")
        };
        let (column, value) = match stage {
            &mut (Stage::Load(column, _) | Stage::Score(column) | Stage::Receive(column, _)) => {
                (column, self.read(stage, id())?)
            }
            Stage::Apply(column, expression) => {
                (*column, expression.evaluate(&row.values, budget)?)
            }
            Stage::Filter { condition, passed } => {
                let passes = condition.evaluate(&row.values, budget)?.is_true();
                *passed += usize::from(passes);
                return Ok(passes);
            }
            Stage::Limit { rows, seen } => {
                *seen += 1;
                return Ok(rows.contains(&(*seen - 1)));
            }
            Stage::Group(_) | Stage::Sort(_) => return Ok(false),
        };

        budget.reserve(value.bytes())?;
        match row.values.get_mut(column) {
            Some(previous) => *previous = value,
            None => row.values.push(value),
        }
        Ok(true)
    }

    /// The value that a stage takes from a document, or from its record.
    pub(super) fn read(&self, stage: &Stage, id: u32) -> Result<Value, Error> {
        match stage {
            Stage::Load(_, property @ Property::Other(_)) if self.context.returns_arrays => {
                self.context.read(id, |reader| reader.text(property))
            }
            Stage::Load(_, property) => self.query.value(property, id, self.context),
            Stage::Score(_) => self.scoring.score(id).map(Value::Number),
            Stage::Receive(_, position) => {
                self.records[id as usize].value(*position, self.context.budget)
            }
            _ => unreachable!("the stage takes no value from a document"),
        }
    }
}
