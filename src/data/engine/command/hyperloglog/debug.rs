//! PFDEBUG and PFSELFTEST: inspection of a HyperLogLog, and a test of the estimator.

use rand::RngExt;

use pontoon_resp::ReplyBuffer;

use super::super::args::is;
use super::super::string::bytes_of;
use super::super::{Args, CommandError, Ctx, quoted};
use super::sketch::{self, REGISTERS, Sketch};
use super::{dense, hash, write};
use crate::command::table::{Command, command};

/// Number of elements that PFSELFTEST adds. It is lower than in Redis, because the test blocks
/// other clients.
const TEST_ELEMENTS: u64 = 1_000_000;
/// Number of times that PFSELFTEST fills all registers with random values.
const TEST_CYCLES: usize = 10;

pub(super) const PFDEBUG: Command = command! {
    name: "pfdebug",
    summary: "Shows the internals of a HyperLogLog, for tests.",
    arguments: "subcommand key",
    arity: 3,
    group: Hyperloglog,
    since: "2.8.9",
    flags: WRITE | DENYOOM | ADMIN | SYSCMD,
    categories: HYPERLOGLOG,
    keys: [one(2, RW | ACCESS)],
    run: pfdebug,
};

pub(super) fn pfdebug(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let subcommand = args[1];
    let key = args[2];
    let string = bytes_of(ctx.find_write(key))?;
    let old = Sketch::load(&string.ok_or(CommandError::HLL_NO_KEY)?)?;

    if is(subcommand, "GETREG") {
        let dense = to_dense(ctx, key, &old)?;
        out.array(REGISTERS);
        sketch::for_each_run(dense.bytes(), |value, _| out.int(i64::from(value)))?;
    } else if is(subcommand, "DECODE") {
        if old.is_dense() {
            return Err(CommandError::HLL_NOT_SPARSE);
        }
        let ops: Vec<String> = sketch::ops(old.bytes())
            .map(|op| match (op.value, op.width) {
                (0, 1) => format!("z:{}", op.len),
                (0, _) => format!("Z:{}", op.len),
                (value, _) => format!("v:{value},{}", op.len),
            })
            .collect();
        out.bulk(ops.join(" ").as_bytes());
    } else if is(subcommand, "ENCODING") {
        out.simple(if old.is_dense() { "dense" } else { "sparse" });
    } else if is(subcommand, "TODENSE") {
        to_dense(ctx, key, &old)?;
        out.int(i64::from(!old.is_dense()));
    } else {
        let subcommand = quoted(subcommand);
        return Err(CommandError::text(format!(
            "ERR Unknown PFDEBUG subcommand '{subcommand}'"
        )));
    }
    Ok(())
}

/// Converts the key to the dense encoding if it is sparse, and returns the result.
fn to_dense(ctx: &mut Ctx<'_>, key: &[u8], old: &Sketch) -> Result<Sketch, CommandError> {
    let mut dense = old.clone();
    dense.make_dense()?;
    if !old.is_dense() {
        write(ctx, key, &dense)?;
    }
    Ok(dense)
}

pub(super) const PFSELFTEST: Command = command! {
    name: "pfselftest",
    summary: "Checks the accuracy of the HyperLogLog implementation, for tests.",
    arity: 1,
    group: Hyperloglog,
    since: "2.8.9",
    flags: ADMIN | SYSCMD,
    categories: HYPERLOGLOG,
    run: pfselftest,
};

/// PFSELFTEST: checks that registers round-trip, that both encodings agree, and that the estimate's
/// error is within its theoretical bound.
pub(super) fn pfselftest(
    ctx: &mut Ctx<'_>,
    _: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut packed = vec![0; REGISTERS * 6 / 8];
    for _ in 0..TEST_CYCLES {
        let values: Vec<u8> = (0..REGISTERS)
            .map(|_| ctx.rng.random_range(0..=dense::VALUE_MAX))
            .collect();
        for (i, &value) in values.iter().enumerate() {
            dense::set(&mut packed, i, value);
        }
        for (i, &value) in values.iter().enumerate() {
            let actual = dense::get(&packed, i);
            if actual != value {
                return Err(CommandError::text(format!(
                    "ERR TESTFAILED Register {i} should be {value} but is {actual}"
                )));
            }
        }
    }

    let bytes_max = ctx.settings.hll_sparse_bytes_max;
    let seed: u64 = ctx.rng.random();
    let mut sparse = Sketch::empty();
    let mut dense = Sketch::empty();
    dense.make_dense()?;
    let mut checkpoint = 1;
    for n in 1..=TEST_ELEMENTS {
        let (register, run) = hash::register_and_run(&(n ^ seed).to_le_bytes());
        dense.raise(register, run, bytes_max)?;
        sparse.raise(register, run, bytes_max)?;
        if n != checkpoint {
            continue;
        }

        if n < bytes_max as u64 / 2 && sparse.is_dense() {
            return Err(CommandError::new("ERR TESTFAILED sparse encoding not used"));
        }
        let count = sketch::count(dense.bytes())?;
        if count != sketch::count(sparse.bytes())? {
            return Err(CommandError::new("ERR TESTFAILED dense/sparse disagree"));
        }

        let standard_error = 1.04 / (REGISTERS as f64).sqrt();
        // As in Redis, allow one collision among ten elements.
        let error_max = match n {
            10 => 1,
            _ => (standard_error * 6.0 * n as f64).ceil() as u64,
        };
        let error = count.abs_diff(n);
        if error > error_max {
            return Err(CommandError::text(format!(
                "ERR TESTFAILED Too big error. card:{n} abserr:{error}"
            )));
        }
        checkpoint *= 10;
    }

    out.ok();
    Ok(())
}
