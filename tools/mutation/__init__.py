"""Mutation testing: makes one small fault at a time, and reports those that no test notices.

mutmut 3.10 is maintained, has a BSD licence and also forks for each mutant, but does not fit. It
derives a module's name from its path, so it cannot match `node/a.py` with `mailraft.node.a`. It
skips properties and other decorated functions, and it has no operator that drops a statement or an
operand. Half of the mutants of cosmic-ray replace binary operators, and each starts a new process.

`tests/support/mutated.py` serves the faults that tests state by hand. It replaces code objects,
which does not reach closures, and it cannot tell whether a test has executed the fault.
"""
