"""Input for Kafka Streams: which topologies run with which records.

A topology is a kind and its arguments. Recorder.java builds it. A record is (topic, key, value, timestamp).
The first character of a value is its group, and the key that it refers to. "-" means none.
"""

import random
from itertools import product

Record = tuple[str, str | None, str | None, int]

SEEDS = {"one": (1893, 67, 3901, 1192, 110, 0), "two": (967, 3720, 1475, 99, 0, 1)}
"""Random sequences with one topic, and with two. In these, records meet each limit exactly, and are 1 ms late."""
STEPS = 40
SIZE = 10
GRACES = (0, 4, 30)
"""Windows in ms. The random timestamps meet their ends."""

JOINS = ("inner", "left", "outer")
EMISSIONS = ("update", "close")


def sequence(text: str) -> list[Record]:
    """Read `L:A@3`: value A to topic `left` at 3 ms. `R:k=.@4`: key k with None to `right`. The default key is 0."""
    records = []
    for word in text.split():
        topic, _, rest = word.partition(":")
        pair, _, time = rest.partition("@")
        key, _, value = pair.rpartition("=")
        name = {"L": "left", "R": "right", "I": "input"}[topic]
        records.append((name, None if key == "." else key or "0", None if value == "." else value, int(time)))
    return records


SEVENTEEN = (
    "L:.@1 R:.@2 L:A@3 R:a@4 L:B@5 R:b@6 L:.@7 R:.@8 L:C@9 R:c@10 R:.@11 L:.@12 R:.@13 R:d@14 L:D@15 L:.=E@16 R:.=e@17"
)
PUBLISHED: dict[str, list[Record]] = {
    # AbstractJoinIntegrationTest: `input`, `inputWithoutOutOfOrderData` and `leftInput`
    "disorder": sequence(
        "L:.@1 R:.@2 L:A@3 R:a@4 L:B@5 R:b@6 L:.@7 R:.@8 L:C@9 R:c@10 R:.@11 L:.@12 R:.@13 R:d@7 L:D@6 L:.@2 R:.@3 "
        "R:e@14 L:E@15 L:.@10 R:.@9 L:F@4 R:f@3"
    ),
    "order": sequence(SEVENTEEN),
    "self": sequence("I:.@1 I:A@2 I:B@3 I:.@4 I:C@5 I:.@6 I:D@7"),
    # Kafka's documentation of the DSL, "Semantics of stream-stream joins"
    "documentation": sequence(SEVENTEEN.rsplit(" ", 2)[0] + " L:E@40 L:F@60 R:f@80 L:G@100"),
    # KStreamKStreamJoinTest.testWindowing
    "join-ends": [
        (topic, str(key), f"{letter}{key}", time + key * step)
        for topic, letters, time, step in (
            ("left", "A", 0, 0),
            ("right", "a", 0, 0),
            ("left", "B", 1000, 1),
            ("right", "bcdef", 1100, 0),
            ("right", "ghijk", 899, 0),
            ("right", "l", 2000, 1),
            ("left", "CDEFG", 2100, 0),
            ("left", "HIJKL", 1899, 0),
        )
        for time, letter in enumerate(letters, time)
        for key in range(4 if time else 2)
    ],
    # KStreamKStreamOuterJoinTest: testEmitAllNonJoinedResultsForAsymmetricWindow, testOuterJoinDuplicates and
    # testGracePeriod
    "join-asymmetric": sequence("L:0=A0@29 L:1=A1@30 R:2=12@31 R:3=13@36 R:4=14@37 R:5=15@50"),
    "join-duplicates": sequence(
        "L:0=A0@0 L:0=A0-0@0 R:1=11@0 R:1=12@0 R:1=10@111 R:3=100@211 L:2=A2@200 L:2=A2-0@200 R:2=13@201 R:2=14@201 "
        "R:3=100@1500"
    ),
    "join-grace": sequence("L:0=A0@0 R:1=11@0 L:1=A1@101 R:0=10@101 R:0=100@112"),
    # KStreamWindowAggregateTest: testAggBasic, shouldLogAndMeterWhenSkippingExpiredWindow
    "window-basic": sequence(
        "I:A=1@0 I:B=2@1 I:C=3@2 I:D=4@3 I:A=1@4 I:A=1@5 I:B=2@6 I:D=4@7 I:B=2@8 I:C=3@9 "
        "I:A=1@10 I:B=2@11 I:D=4@12 I:B=2@13 I:C=3@14 I:B=1@3 I:B=2@2 I:B=3@9"
    ),
    "window-expired": sequence(
        "I:k=100@100 I:k=0@0 I:k=1@1 I:k=2@2 I:k=3@3 I:k=4@4 I:k=5@5 I:k=6@6 I:k=105@105 I:k=106@106"
    ),
    # KStreamSlidingWindowAggregateTest: testAggregateLargeInput, testEarlyRecordsSmallInput and
    # testEarlyRecordsRepeatedInput
    "sliding-large": sequence(
        "I:A=1@10 I:A=2@20 I:A=3@22 I:A=4@15 I:B=1@12 I:B=2@13 I:B=3@18 I:B=4@19 I:B=5@25 I:B=6@14 "
        "I:C=1@11 I:C=2@15 I:C=3@16 I:C=4@21 I:C=5@23 I:D=4@11 I:D=2@12 I:D=3@29 I:D=5@16"
    ),
    "sliding-early": sequence("I:A=1@0 I:A=2@5 I:A=3@6 I:A=4@3 I:A=5@13 I:A=6@10 I:A=7@70"),
    "sliding-repeated": sequence("I:A=1@0 I:A=2@2 I:A=3@4 I:A=4@0 I:A=5@2 I:A=6@2 I:A=7@0 I:A=8@7"),
    # KStreamSessionWindowAggregateProcessorTest: shouldHandleMultipleSessionsAndMerging, shouldMergeSessions
    "sessions": sequence(
        "I:a=1@0 I:b=1@0 I:c=1@0 I:d=1@0 I:d=2@150000 I:a=2@300001 I:b=2@300001 I:a=3@450001 I:c=3@450001"
    ),
    "sessions-merged": sequence("I:mel=first@0 I:mel=second@300001 I:mel=third@150000"),
}


def random_records(seed: int, *topics: str) -> list[Record]:
    """Return records in and out of order, late, and around the ends of windows."""
    rng = random.Random(f"{seed} {topics}")
    now = 0
    records = []
    for step in range(STEPS):
        kind = rng.random()
        if kind < 0.15:
            time = now - rng.choice(GRACES) - rng.choice((0, 1, 4, 5, 6, SIZE - 1, SIZE, SIZE + 1))
        elif kind < 0.6:
            time = now + rng.choice((0, 0, 1, 1, 2, 3, 5))
        elif kind < 0.8:
            time = now - rng.choice((1, 2, 4, 5, 6, SIZE, SIZE + 5, 40))
        elif kind < 0.95:
            time = (now // SIZE + 1) * SIZE + rng.choice(GRACES[:2]) + rng.choice((-1, 0, 1))
        else:
            time = now + rng.choice((SIZE + 1, 25, 45))
        now = max(now, time)
        key = None if rng.random() < 0.04 else rng.choice("aabc")
        value = None if rng.random() < 0.15 else rng.choice("aabbc-") + str(step)
        records.append((rng.choice(topics), key, value, max(time, 0)))
    return records


ONE = {f"one-{number}": random_records(seed, "input") for number, seed in enumerate(SEEDS["one"])}
TWO = {f"two-{number}": random_records(seed, "left", "right") for number, seed in enumerate(SEEDS["two"])}
KEYED = {
    name.replace("two", "keyed"): [each for each in records if each[1] is not None] for name, records in TWO.items()
}
"""The same without None keys, with which a stream-table join with grace fails in Kafka Streams."""
INPUTS: dict[str, list[Record]] = PUBLISHED | ONE | TWO | KEYED


def chains(kind: str, joins: tuple[str, ...], arguments: str = "") -> list[str]:
    return [f"{kind}-chain first={first} second={second}{arguments}" for first, second in product(joins, joins)]


def windows(kind: str) -> list[str]:
    emissions = [f"grace={grace} emit={emit}" for grace, emit in product(GRACES, (*EMISSIONS, "suppress"))]
    texts = [f"{kind} {emission} result=text" for emission in emissions]
    return [*texts, f"{kind} grace=4 emit=update result=count", f"{kind} grace=4 emit=close result=count"]


FAMILIES: dict[str, dict[str, list[str]]] = {
    "stream-joins": {
        **{
            f"stream-stream join={join} before={before} after={after} grace={grace}": ["documentation", *TWO]
            for join in JOINS
            for before, after, grace in ((5, 5, 0), (5, 5, 4), (5, 5, 30), (0, 5, 4), (5, 0, 4), (0, 0, 0))
        },
        **{
            f"stream-stream join={join} before=10000 after=10000 grace=86400000": ["order", "disorder"]
            for join in JOINS
        },
        **{f"stream-stream join={join} before=15 after=15 grace=5": ["documentation"] for join in JOINS},
        **{f"stream-stream join={join} before=100 after=100 grace=0": ["join-ends"] for join in JOINS},
        **{
            f"stream-stream join={join} before=100 after=100 grace=10": ["join-duplicates", "join-grace"]
            for join in JOINS[1:]
        },
        **{f"stream-stream join={join} before=5 after=20 grace=0": ["join-asymmetric"] for join in JOINS[1:]},
        "self before=10000 after=10000 grace=86400000": ["self"],
        "self before=5 after=5 grace=4": [*ONE],
        "self before=0 after=5 grace=4": [*ONE],
        **{name: ["order", "two-0", "two-1"] for name in chains("stream-stream", JOINS, " before=2 after=2 grace=3")},
        "stream-stream-chain first=inner second=inner before=10000 after=10000 grace=86400000": ["order"],
        "merge": ["two-0"],
    },
    "table-joins": {
        **{
            f"stream-table join={join}{arguments}": ["disorder", *TWO]
            for join in JOINS[:2]
            for arguments in ("", " right_history=300000", " right_history=10")
        },
        **{
            f"stream-table join={join} right_history=300000 grace={grace}": ["disorder", *KEYED]
            for join in JOINS[:2]
            for grace in (2, 10)
        },
        **{name: ["order", "two-0", "two-1"] for name in chains("stream-table", JOINS[:2])},
        **{f"stream-global join={join}": [*TWO] for join in JOINS[:2]},
        **{
            f"table-table join={join}{arguments}": ["disorder", *TWO]
            for join in JOINS
            for arguments in (
                "",
                " left_history=300000 right_history=300000",
                " left_history=300000",
                " right_history=300000",
            )
        },
        **{name: ["order", "two-0", "two-1"] for name in chains("table-table", JOINS)},
        **{
            f"foreign-key join={join}{arguments}": [*TWO]
            for join in JOINS[:2]
            for arguments in ("", " left_history=300000 right_history=300000")
        },
    },
    "aggregations": {
        **{
            f"stream-aggregate by={by} result={result}": [*ONE]
            for by, result in product(("key", "value"), ("count", "reduce", "text"))
        },
        **{f"table-aggregate result={result}": [*ONE] for result in ("count", "reduce", "text")},
        **{f"table-aggregate result={result} input_history=300000": [*ONE] for result in ("count", "text")},
        **{
            name: [*ONE]
            for name in ("table", "table input_history=300000", "to-table", "table-filter", "table-map-values")
        },
    },
    "windows": {
        "hopping size=10 advance=5 grace=100 emit=update result=text": ["window-basic"],
        **{f"hopping size=10 advance=5 grace=90 emit={emit} result=text": ["window-expired"] for emit in EMISSIONS},
        "sliding difference=10 grace=50 emit=update result=text": ["sliding-large"],
        "sliding difference=10 grace=10 emit=close result=text": ["sliding-large"],
        **{f"sliding difference=50 grace=0 emit={emit} result=text": ["sliding-early"] for emit in EMISSIONS},
        **{f"sliding difference=5 grace=0 emit={emit} result=text": ["sliding-repeated"] for emit in EMISSIONS},
        **{f"session gap=300000 grace=0 emit={emit} result=count": ["sessions"] for emit in EMISSIONS},
        "session gap=300000 grace=300000 emit=update result=count": ["sessions-merged"],
    },
}
WINDOWS = ("tumbling size=10", "hopping size=10 advance=5", "hopping size=10 advance=4", "sliding difference=5")
for kind in (*WINDOWS, "session gap=5"):
    for name in windows(kind):
        FAMILIES["windows"].setdefault(name, []).extend(ONE)
