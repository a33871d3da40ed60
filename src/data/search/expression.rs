//! The expressions of APPLY and FILTER, and their evaluation on a row.
//!
//! Invariant: every intermediate value counts against the budget until the evaluation ends, which
//! bounds its time even without a deadline.

mod functions;
mod parser;
mod strings;
mod time;

use std::cmp::Ordering;

use pontoon_module::Error;
use smallvec::SmallVec;

use crate::budget::Budget;
use crate::value::Value;
use functions::{Body, Call};

/// Maps the name of a property to its position in a row.
pub(crate) type Resolver<'a> = &'a mut dyn FnMut(&[u8]) -> Result<usize, Error>;

#[derive(Clone, Copy)]
enum Operator {
    Or,
    And,
    Equal,
    NotEqual,
    Order(fn(Ordering) -> bool),
    Arithmetic(fn(f64, f64) -> f64),
}

enum Node {
    Constant(Value),
    Property {
        column: usize,
        name: Box<[u8]>,
    },
    Not(Box<Node>),
    /// Operators that apply from left to right. A list keeps a long sum from being a deep tree.
    Chain(Box<Node>, Vec<(Operator, Node)>),
    Call {
        name: String,
        body: Body,
        arguments: Vec<Node>,
    },
}

pub(crate) struct Expression(Node);

impl Expression {
    pub(crate) fn evaluate(&self, row: &[Value], budget: &Budget) -> Result<Value, Error> {
        budget.scoped(|| self.0.evaluate(row, budget))
    }
}

impl Node {
    fn evaluate(&self, row: &[Value], budget: &Budget) -> Result<Value, Error> {
        let value = match self {
            Node::Constant(value) => value.clone(),
            Node::Property { column, name } if row[*column].is_missing() => {
                return Err(Error::text(format!(
                    "Could not find the value for a parameter name, consider using EXISTS if \
                     applicable for {}",
                    Error::excerpt(name)
                )));
            }
            Node::Property { column, .. } => row[*column].clone(),
            Node::Not(operand) => Value::boolean(!operand.evaluate(row, budget)?.is_true()),
            Node::Chain(first, rest) => {
                let mut value = first.evaluate(row, budget)?;
                for (operator, operand) in rest {
                    value = operator.apply(&value, || operand.evaluate(row, budget))?;
                }
                value
            }
            Node::Call {
                name,
                body,
                arguments,
            } => call(name, *body, arguments, row, budget)?,
        };

        budget.reserve(value.bytes())?;
        Ok(value)
    }
}

fn call(
    name: &str,
    body: Body,
    arguments: &[Node],
    row: &[Value],
    budget: &Budget,
) -> Result<Value, Error> {
    let evaluate = |node: &Node| node.evaluate(row, budget);
    match (body, &arguments[0]) {
        (Body::Exists, Node::Property { column, .. }) => {
            Ok(Value::boolean(!row[*column].is_null()))
        }
        (Body::Exists, argument) => Ok(Value::boolean(!evaluate(argument)?.is_null())),
        (Body::Case, condition) => {
            evaluate(&arguments[if evaluate(condition)?.is_true() { 1 } else { 2 }])
        }
        (Body::Math(function), argument) => Ok(Value::Number(
            evaluate(argument)?.to_number().map_or(f64::NAN, function),
        )),
        (Body::Calendar(function), argument) => Ok(time::calendar(&evaluate(argument)?, function)),
        (Body::General(function), _) => {
            let values: SmallVec<Value, 4> =
                arguments.iter().map(evaluate).collect::<Result<_, _>>()?;
            function(&Call {
                name,
                values: &values,
            })
        }
    }
}

impl Operator {
    fn apply(
        self,
        left: &Value,
        right: impl FnOnce() -> Result<Value, Error>,
    ) -> Result<Value, Error> {
        Ok(Value::boolean(match self {
            Operator::Or => left.is_true() || right()?.is_true(),
            Operator::And => left.is_true() && right()?.is_true(),
            Operator::Equal => compare(left, &right()?) == Ok(Some(Ordering::Equal)),
            Operator::NotEqual => compare(left, &right()?) != Ok(Some(Ordering::Equal)),
            Operator::Order(accepts) => compare(left, &right()?)?.is_some_and(accepts),
            Operator::Arithmetic(function) => {
                return Ok(Value::Number(function(number(left)?, number(&right()?)?)));
            }
        }))
    }
}

fn number(value: &Value) -> Result<f64, Error> {
    value.to_number().ok_or_else(|| match value {
        Value::Text(text) => crate::arguments::about("Could not convert", text, "to a number"),
        _ => Error::new("Could not convert a null or a list to a number"),
    })
}

/// Compares two values, as numbers if one of them is a number. NaN has no order.
fn compare(left: &Value, right: &Value) -> Result<Option<Ordering>, Error> {
    match (left, right) {
        (Value::Number(_), other) | (other, Value::Number(_)) if !other.is_null() => {
            Ok(number(left)?.partial_cmp(&number(right)?))
        }
        _ => Ok(Some(left.cmp(right))),
    }
}
