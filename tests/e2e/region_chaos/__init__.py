"""A chaos test of two encrypted regions, whose faults include an operator's mistakes.

`tests/chaos/run regions` starts it, and tests/faults.md describes it.

- `__main__` runs rounds. A round creates a `pair` of `sites`, and applies the `faults` to it.
- `load` writes to both regions all the time, and `ledger` records what became of each write.
- `monitor` checks the pair during the faults. `Pair.settle` and `secrecy` check it after each.
"""
