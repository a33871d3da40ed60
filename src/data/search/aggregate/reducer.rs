//! The functions of REDUCE. All results are exact, even where Redis only estimates them.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

use pontoon_module::Error;

use super::request::Reduction;
use crate::arguments::{self, Arguments};
use crate::budget::Budget;
use crate::collections::fingerprint;
use crate::expression::Resolver;
use crate::limits::SAMPLE_MAX;
use crate::ranking::SortKey;
use crate::value::Value;

/// The size of the first node of a set of values.
const SET_OVERHEAD: usize = 288;

/// The state of one reducer for one group.
#[derive(Clone)]
pub(super) enum Accumulator {
    Count(f64),
    Sum(f64),
    Min(f64),
    Max(f64),
    Average {
        count: f64,
        sum: f64,
    },
    /// The state of Welford's algorithm.
    Deviation {
        count: f64,
        mean: f64,
        squares: f64,
    },
    Quantile {
        share: f64,
        numbers: Vec<f64>,
    },
    CountDistinct(BTreeSet<Value>),
    List(BTreeSet<Value>),
    First {
        best: Option<(SortKey, Value)>,
        bytes: usize,
    },
    Sample {
        capacity: usize,
        seen: usize,
        values: Vec<Value>,
    },
}

pub(super) struct Reducer {
    initial: Accumulator,
    column: Option<usize>,
    /// The column of FIRST_VALUE's BY, and whether its order is descending.
    order: Option<(usize, bool)>,
    /// The state of RANDOM_SAMPLE's generator.
    random: u64,
}

impl Reducer {
    pub(super) fn parse(
        reduction: &Reduction<'_>,
        resolve: Resolver<'_>,
    ) -> Result<Reducer, Error> {
        let name = &*arguments::keyword(reduction.function);
        let mut args = Arguments(reduction.arguments);
        let property = (name != "COUNT").then(|| args.value(name));

        let initial = match name {
            "COUNT" => Accumulator::Count(0.0),
            "SUM" => Accumulator::Sum(0.0),
            "MIN" => Accumulator::Min(f64::INFINITY),
            "MAX" => Accumulator::Max(f64::NEG_INFINITY),
            "AVG" => Accumulator::Average {
                count: 0.0,
                sum: 0.0,
            },
            "STDDEV" => Accumulator::Deviation {
                count: 0.0,
                mean: 0.0,
                squares: 0.0,
            },
            "QUANTILE" => Accumulator::Quantile {
                share: args.number(name, 1.0)?,
                numbers: Vec::new(),
            },
            "COUNT_DISTINCT" | "COUNT_DISTINCTISH" => Accumulator::CountDistinct(BTreeSet::new()),
            "TOLIST" => Accumulator::List(BTreeSet::new()),
            "FIRST_VALUE" => Accumulator::First {
                best: None,
                bytes: 0,
            },
            "RANDOM_SAMPLE" => Accumulator::Sample {
                capacity: args.integer(name, 0..=SAMPLE_MAX)?,
                seen: 0,
                values: Vec::new(),
            },
            _ => return Err(arguments::unsupported(&format!("the reducer {name}"))),
        };

        let column = property.map(|property| resolve(property?)).transpose()?;
        let mut order = None;
        if name == "FIRST_VALUE" && args.accept("BY") {
            order = Some((resolve(args.value("BY")?)?, args.descending()));
        }
        args.finish()?;

        let random = RandomState::new().hash_one(0);
        Ok(Reducer {
            initial,
            column,
            order,
            random,
        })
    }

    pub(super) fn start(&self) -> Accumulator {
        self.initial.clone()
    }

    pub(super) fn add(
        &mut self,
        accumulator: &mut Accumulator,
        row: &[Value],
        budget: &Budget,
    ) -> Result<(), Error> {
        let value = self.column.map_or(&Value::Missing, |column| &row[column]);
        budget.spend_bytes(value.bytes())?;

        match accumulator {
            Accumulator::Count(count) => *count += 1.0,
            Accumulator::First { best, bytes } => {
                let (rank, descending) = self
                    .order
                    .map_or((&Value::Null, false), |(column, descending)| {
                        (&row[column], descending)
                    });
                budget.spend_bytes(rank.bytes())?;
                let key = SortKey::new(rank.clone(), descending);
                if best.as_ref().is_none_or(|(other, _)| key < *other) {
                    budget.release(*bytes);
                    *bytes = rank.bytes() + value.bytes();
                    budget.reserve(*bytes)?;
                    *best = Some((key, value.or_null()));
                }
            }

            _ if value.is_null() => {}
            Accumulator::CountDistinct(values) => insert(values, value, budget)?,
            Accumulator::List(values) => {
                for element in value.elements() {
                    insert(values, element, budget)?;
                }
            }
            Accumulator::Sample {
                capacity,
                seen,
                values,
            } => {
                *seen += 1;
                self.random = fingerprint(&[&self.random.to_le_bytes()]);
                if values.len() < *capacity {
                    budget.reserve(value.bytes())?;
                    values.push(value.clone());
                } else if let Some(replaced) = values.get_mut(self.random as usize % *seen) {
                    budget.release(replaced.bytes());
                    budget.reserve(value.bytes())?;
                    *replaced = value.clone();
                }
            }
            _ => {
                for number in value.elements().iter().filter_map(Value::to_number) {
                    accumulator.add_number(number, budget)?;
                }
            }
        }
        Ok(())
    }
}

fn insert(values: &mut BTreeSet<Value>, value: &Value, budget: &Budget) -> Result<(), Error> {
    let overhead = if values.is_empty() {
        SET_OVERHEAD
    } else {
        size_of::<Value>()
    };
    if values.insert(value.clone()) {
        budget.reserve(overhead + value.bytes())
    } else {
        budget.spend(1)
    }
}

impl Accumulator {
    fn add_number(&mut self, number: f64, budget: &Budget) -> Result<(), Error> {
        match self {
            Accumulator::Sum(sum) => *sum += number,
            Accumulator::Min(least) => *least = least.min(number),
            Accumulator::Max(greatest) => *greatest = greatest.max(number),
            Accumulator::Average { count, sum } => {
                *count += 1.0;
                *sum += number;
            }
            Accumulator::Deviation {
                count,
                mean,
                squares,
            } => {
                let difference = number - *mean;
                *count += 1.0;
                *mean += difference / *count;
                *squares += difference * (number - *mean);
            }
            Accumulator::Quantile { numbers, .. } => {
                budget.reserve(2 * size_of::<f64>())?;
                numbers.push(number);
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Value {
        Value::Number(match self {
            Accumulator::Count(number)
            | Accumulator::Sum(number)
            | Accumulator::Min(number)
            | Accumulator::Max(number) => number,
            Accumulator::Average { count: 0.0, .. } => f64::NAN,
            Accumulator::Average { count, sum } => sum / count,
            Accumulator::Deviation { count: ..2.0, .. } => 0.0,
            Accumulator::Deviation { count, squares, .. } => (squares / (count - 1.0)).sqrt(),
            Accumulator::Quantile { numbers, .. } if numbers.is_empty() => f64::NAN,
            Accumulator::Quantile { share, mut numbers } => {
                let rank = (share * numbers.len() as f64).ceil() as usize;
                *numbers
                    .select_nth_unstable_by(rank.saturating_sub(1), f64::total_cmp)
                    .1
            }
            Accumulator::CountDistinct(values) => values.len() as f64,
            Accumulator::List(values) => return Value::List(values.into_iter().collect()),
            Accumulator::Sample { values, .. } => return Value::List(values.into()),
            Accumulator::First { best, .. } => return best.map_or(Value::Null, |(_, value)| value),
        })
    }
}
