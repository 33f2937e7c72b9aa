"""The warnings at the first start of a changed app that continues with its stored state."""

from redbroker.base.advice import Advice

LACKS = "The store {store!r} goes on with the next record, and lacks those that were processed without it."
HAS_OTHER_FUNCTION = "The store {store!r} has another function for its keys, times or values. What it has stored stays."
IS_UNUSED = "is not used any more. Results that wait in it do not come out."

NEW_STORE = Advice(__name__, LACKS)
RETURNED_STORE = Advice(__name__, LACKS + " It still has what it stored before it was removed, which may be outdated.")
RENAMED_STORE = Advice(__name__, "The store {store!r} continues with the state of {old_name!r}.")
UNUSED_STORE = Advice(__name__, "The store {store!r} " + IS_UNUSED)
UNUSED_NAMESAKE = Advice(__name__, "{first_warning} The store that had the name {store!r} before " + IS_UNUSED)
OTHER_FUNCTION = Advice(__name__, HAS_OTHER_FUNCTION)
OTHER_GROUPS = Advice(
    __name__,
    HAS_OTHER_FUNCTION + " If it puts rows into other groups than before, totals are wrong.",
    fix="reset the app.",
    needs_reset=True,
)
OTHER_INPUT = Advice(
    __name__,
    "The store {store!r} has another input, and keeps what it has stored for {inputs}.",
    fix="to remove that, reset the app.",
    needs_reset=True,
)
PARTIAL_COPY = Advice(
    __name__,
    "The copy {copy!r} lacks the older rows of {tables}, and fetches each at its first use. If a process of the"
    " previous version changes a row, the copy can miss that until the next change of the row.",
    fix="`redbroker streams reset {application}`.",
    needs_reset=True,
)
MISSING_JOIN_RESULTS = Advice(
    __name__,
    "The join {join!r} has no store=, and has not stored its earlier results. Each of these rows is missing or outdated"
    " in {readers} until it changes.",
    fix="`redbroker streams reset {application}`. To avoid this, give a join with on= a store= from the start.",
    needs_reset=True,
)
