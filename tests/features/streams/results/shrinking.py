"""Makes a program that fails smaller, as long as it still fails."""

from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.features.streams.results.model import evaluate
from tests.features.streams.results.program import Program, Step
from tests.features.streams.results.relations import Undefined

RUNS_MAX = 200


def shrink(program: Program, does_fail: Callable[[Program], bool]) -> Program:
    """Return a program that fails, and from which no step and no record can be removed.

    After `RUNS_MAX` calls of `does_fail`, return the smallest one so far.
    """
    run_count = 0
    tried = {repr(program)}
    while True:
        before = program
        for simplify in (remove_steps, remove_records, simplify_settings):
            candidates = simplify(program)
            while run_count < RUNS_MAX and (candidate := next(candidates, None)) is not None:
                if repr(candidate) in tried or not is_defined(candidate):
                    continue
                tried.add(repr(candidate))
                run_count += 1
                if does_fail(candidate):
                    program = candidate
                    candidates = simplify(program)
        if program is before:
            return program


def is_defined(program: Program) -> bool:
    try:
        evaluate(program)
    except Undefined:
        return False
    return bool(program.outputs)


def remove_steps(program: Program) -> Iterator[Program]:
    """Yield the program with only what one step needs, then without one step, then with one step bypassed."""
    for last in program.steps:
        yield program.replace_steps(step for step in program.steps if last.name in program.find_dependents([step.name]))
    for removed in reversed(program.steps):
        dependents = program.find_dependents([removed.name])
        yield program.replace_steps(step for step in program.steps if step.name not in dependents)
    for removed in reversed(program.steps):
        for substitute in removed.inputs:
            others = [step for step in program.steps if step is not removed]
            yield program.replace_steps(replace_input(step, removed.name, substitute) for step in others)


def replace_input(step: Step, old_name: str, new_name: str) -> Step:
    return step._replace(inputs=tuple(new_name if name == old_name else name for name in step.inputs))


def remove_records(program: Program) -> Iterator[Program]:
    """Yield the program without one half of its records, without one quarter, and so on down to one record."""
    records = program.records
    size = len(records)
    while size > 1:
        size = (size + 1) // 2
        for start in reversed(range(0, len(records), size)):
            yield replace(program, records=records[:start] + records[start + size :])


def simplify_settings(program: Program) -> Iterator[Program]:
    """Yield the program with fewer partitions, stops, settings or outputs, and without `ttl` and the other options."""
    for partitions in range(1, program.partitions):
        yield replace(program, partitions=partitions)
    yield replace(program, records=tuple(record._replace(part=0) for record in program.records))
    yield replace(program, has_idle=False)
    yield replace(program, detours=())
    yield replace(program, has_value_times=False)
    for removed in sorted(program.settings.keys() - {"strict_order"}):  # that one changes what is promised
        yield replace(program, settings={name: value for name, value in program.settings.items() if name != removed})
    for changed in program.steps:
        variants = [changed._replace(is_shown=False)]
        if changed.options.get("ttl_ms"):
            variants.append(changed._replace(options={**changed.options, "ttl_ms": None}))
        for variant in variants:
            yield program.replace_steps(variant if step is changed else step for step in program.steps)
