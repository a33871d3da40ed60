//! Parses an expression by precedence climbing.

use std::cmp::Ordering;

use pontoon_module::Error;
use pontoon_resp::number::parse_f64;

use super::{Expression, Node, Operator, Resolver, functions};
use crate::budget::Budget;
use crate::language::unescape;
use crate::limits::{self, DEPTH_MAX, EXPRESSION_LEN_MAX};
use crate::query::Parameters;
use crate::scanner::Scanner;
use crate::value::Value;

const MULTIPLY: Operator = Operator::Arithmetic(|left, right| left * right);
/// The precedence of `^`, the only operator that groups from the right.
const POWER: u8 = 6;
const UNARY: u8 = 7;

/// Each symbol with its precedence. A symbol comes before those that are its prefixes.
const OPERATORS: [(&str, u8, Operator); 14] = [
    ("||", 1, Operator::Or),
    ("&&", 2, Operator::And),
    ("==", 3, Operator::Equal),
    ("!=", 3, Operator::NotEqual),
    ("<=", 3, Operator::Order(Ordering::is_le)),
    (">=", 3, Operator::Order(Ordering::is_ge)),
    ("<", 3, Operator::Order(Ordering::is_lt)),
    (">", 3, Operator::Order(Ordering::is_gt)),
    ("+", 4, Operator::Arithmetic(|left, right| left + right)),
    ("-", 4, Operator::Arithmetic(|left, right| left - right)),
    ("*", 5, MULTIPLY),
    ("/", 5, Operator::Arithmetic(divide)),
    ("%", 5, Operator::Arithmetic(|left, right| left % right)),
    ("^", POWER, Operator::Arithmetic(f64::powf)),
];

/// As in Redis, a division by zero gives NaN instead of infinity.
fn divide(dividend: f64, divisor: f64) -> f64 {
    if divisor == 0.0 {
        f64::NAN
    } else {
        dividend / divisor
    }
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    parameters: &'a Parameters<'a>,
    budget: &'a Budget,
    resolve: Resolver<'a>,
    depth: usize,
}

impl Expression {
    pub(crate) fn parse(
        text: &[u8],
        parameters: &Parameters<'_>,
        budget: &Budget,
        resolve: Resolver<'_>,
    ) -> Result<Expression, Error> {
        limits::check(text.len(), EXPRESSION_LEN_MAX, "bytes in an expression")?;
        let mut parser = Parser {
            scanner: Scanner::new(text),
            parameters,
            budget,
            resolve,
            depth: 0,
        };

        let root = parser.expression(0)?;
        if parser.scanner.peek().is_some() {
            return Err(parser.scanner.error("an operator"));
        }
        Ok(Expression(root))
    }
}

impl Parser<'_> {
    /// Parses operands that are joined by operators with at least the precedence `least`.
    fn expression(&mut self, least: u8) -> Result<Node, Error> {
        self.depth += 1;
        limits::check(self.depth, DEPTH_MAX, "levels of nesting in an expression")?;
        self.budget.reserve(2 * size_of::<(Operator, Node)>())?;

        let first = self.operand()?;
        let mut rest = Vec::new();
        while let Some((precedence, operator)) = self.operator(least) {
            rest.push((operator, self.expression(POWER.min(precedence + 1))?));
        }

        self.depth -= 1;
        Ok(if rest.is_empty() {
            first
        } else {
            Node::Chain(Box::new(first), rest)
        })
    }

    fn operator(&mut self, least: u8) -> Option<(u8, Operator)> {
        let found = OPERATORS
            .iter()
            .find(|(symbol, precedence, _)| *precedence >= least && self.scanner.accept(symbol));
        found.map(|&(_, precedence, operator)| (precedence, operator))
    }

    fn operand(&mut self) -> Result<Node, Error> {
        if self.scanner.accept("(") {
            let inner = self.expression(0)?;
            return self.scanner.expect(")").map(|()| inner);
        }
        if self.scanner.accept("!") {
            return Ok(Node::Not(Box::new(self.expression(UNARY)?)));
        }
        for (sign, factor) in [("-", -1.0), ("+", 1.0)] {
            if self.scanner.accept(sign) {
                let factor = Box::new(Node::Constant(Value::Number(factor)));
                return Ok(Node::Chain(
                    factor,
                    vec![(MULTIPLY, self.expression(UNARY)?)],
                ));
            }
        }

        if self.scanner.accept("@") {
            let name = unescape(self.scanner.word()?);
            return Ok(Node::Property {
                column: (self.resolve)(&name)?,
                name: name.into(),
            });
        }
        if self.scanner.accept("$") {
            let value = self.parameters.get(self.scanner.word()?)?;
            self.budget.reserve(value.len())?;
            return Ok(Node::Constant(Value::text(value)));
        }
        if let Some(text) = self.scanner.quoted() {
            return Ok(Node::Constant(Value::text(&unescape(text))));
        }
        if matches!(self.scanner.peek(), Some(b'0'..=b'9' | b'.')) {
            return self.number();
        }

        let name = Error::excerpt(self.scanner.word()?).to_ascii_lowercase();
        match name.as_str() {
            "null" => Ok(Node::Constant(Value::Null)),
            "inf" => Ok(Node::Constant(Value::Number(f64::INFINITY))),
            _ => self.call(name),
        }
    }

    fn number(&mut self) -> Result<Node, Error> {
        let start = self.scanner;
        self.scanner
            .take_while(|byte| byte.is_ascii_digit() || byte == b'.');
        if ["e-", "e+", "e"]
            .iter()
            .any(|exponent| self.scanner.accept_adjacent(exponent))
        {
            self.scanner.take_while(|byte| byte.is_ascii_digit());
        }

        let number = parse_f64(&start.rest[..self.scanner.offset() - start.offset()]);
        Ok(Node::Constant(Value::Number(
            number.ok_or_else(|| start.error("a number"))?,
        )))
    }

    fn call(&mut self, name: String) -> Result<Node, Error> {
        if !self.scanner.accept("(") {
            return Err(Error::text(format!(
                "Unknown symbol '{name}'; a property starts with @"
            )));
        }
        let (arity, body) = functions::find(&name)?;

        let mut arguments = vec![self.expression(0)?];
        while self.scanner.accept(",") {
            arguments.push(self.expression(0)?);
        }
        self.scanner.expect(")")?;

        if !arity.contains(&arguments.len()) {
            return Err(Error::text(format!(
                "Function '{name}' expects between {} and {} arguments, but got {}",
                arity.start(),
                arity.end(),
                arguments.len()
            )));
        }
        Ok(Node::Call {
            name,
            body,
            arguments,
        })
    }
}
