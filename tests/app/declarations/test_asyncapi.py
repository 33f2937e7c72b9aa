"""AsyncAPI's parser accepts the document of a service, and the values that the service sends match it."""

import json
import os
import re
import runpy
import subprocess
import sys
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft7Validator

from redbroker.app.commands.asyncapi import command
from redbroker.app.declarations.asyncapi import Document
from redbroker.features.jobs.app.answers import encode_answer
from redbroker.features.jobs.app.job_results import encode_result
from tests.support.npm import installed
from tests.support.programs import build_warm_command
from tests.support.tools import fetched

ROOT = Path(__file__).parents[3]
PACKAGES = {"parser": "3.6.6", "avro-schema-parser": "3.0.24"}
PARSE = """
const {Parser} = require("@asyncapi/parser"), {AvroSchemaParser} = require("@asyncapi/avro-schema-parser");
new Parser({schemaParsers: [AvroSchemaParser()]}).parse(require("fs").readFileSync(0, "utf8")).then(found =>
    console.log(JSON.stringify([
        found.diagnostics.filter(each => each.severity < 2).map(each => `${each.path}: ${each.message}`),
        found.document?.operations().length,
    ])));
"""
SERVICE = '''
"""Sells things."""
import functools, json
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Literal
import msgspec
from google.protobuf.wrappers_pb2 import Int32Value
from pydantic import BaseModel, Field, computed_field
from redbroker import Avro, Job, JsonSchema, Protobuf, RedBroker

__version__ = "1.2"
print("imported")

@dataclass
class Paid:
    """The money is here."""
    id: int
    type: Literal["paid"] = "paid"
@dataclass
class Refunded:
    id: int
    type: Literal["refunded"] = "refunded"
    default: str = "hunter2"
class Tree(BaseModel, extra="forbid"):
    at: datetime = Field(alias="When")
    pair: tuple[int, Decimal]
    event: Annotated[Paid | Refunded, Field(discriminator="type")]
    children: list["Tree"] = []
    @computed_field
    def size(self) -> int: return 1
class Renamed(BaseModel):
    id: int = Field(serialization_alias="ID")
class Point(msgspec.Struct, array_like=True):
    x: int
Twin = make_dataclass("Paid", [("name", str)])

app = RedBroker("redis://ann:hunter2@127.0.0.1:1", application_id="shop", schema_registry_url="http://a:hunter2@127.0.0.1:1")
orders = app.topic("orders", key=str, value=Paid | Refunded, partitions=3)
leaf = Tree(When=datetime.now(UTC), pair=(1, Decimal("1.5")), event=Paid(1))
VALUES = {"trees": leaf.model_copy(update={"children": [leaf]}), "renamed": Renamed(id=1), "points": Point(1),
          "twins": Twin("a"), "numbers": 1}
for name, value in VALUES.items():
    app.topic(name, key=int, value=type(value))
TYPES = [{"type": "record", "name": name, "fields": [{"name": "id", "type": "long"}]} for name in ("Paid", "Refunded")]
app.topic("avro", value=Paid | Refunded, value_schema=Avro(TYPES))
app.topic("proto", value=Int32Value, value_schema=Protobuf(Int32Value))
app.topic("checked", value=Tree, value_schema=JsonSchema(Tree.model_json_schema()))
app.topic("own", value_deserializer=json.loads)

@orders.group("the billing", dlq="dead", to="invoices").on(Paid)
def bill(event, password=""):
    """Writes the invoice."""
orders.subscribe(group="audit")(functools.partial(bill, password="hunter2"))
@app.queue("images", priorities=True).function(name="resize")
def resize(tree: Tree, job: Job, *sizes: int, token: str = "hunter2"):
    """Makes it small."""
app.queue("mails", value=Paid).worker(bill)
@dataclass
class TooDear(Exception):
    """The price is above the limit."""
    limit: Decimal
    tree: Tree
prices = app.queue("prices", priorities=True, answers=(TooDear,))
@prices.function(name="quote", answers=(KeyError,))
def quote(product: str) -> Tree: ...
@prices.function(name="reserve")
def reserve(product: str) -> None: ...
@app.queue("locks").worker
def lock(name: bytes) -> functools.partial: ...
app.queue("stock", value=str, answers=(KeyError,))
app.stream("clicks").repartition(name="inner").to("views")
'''


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Path:
    (path := tmp_path_factory.mktemp("service") / "shop.py").write_text(SERVICE)
    return path


@pytest.fixture(scope="module")
def printed(service: Path) -> str:
    words = build_warm_command(service.parent, "redbroker", "asyncapi", "shop:app")
    return subprocess.check_output(words, text=True, timeout=60)


@pytest.mark.slow
def test_it_has_what_the_service_declares_and_no_password(printed: str) -> None:
    assert "hunter2" not in printed
    assert "inner" not in printed
    found = json.loads(printed)
    assert found["info"] == {"title": "shop", "version": "1.2", "description": "Sells things."}
    assert found["channels"]["orders"]["messages"]["Paid"]["description"] == "The money is here."
    assert "default" in found["components"]["schemas"]["orders.Refunded"]["properties"]
    operations = found["operations"]
    assert operations["receive.orders.the_billing.Paid"] == {
        "action": "receive",
        "channel": {"$ref": "#/channels/orders"},
        "description": "Writes the invoice.",
        "messages": [{"$ref": "#/channels/orders/messages/Paid"}],
        "bindings": {"kafka": {"groupId": {"type": "string", "enum": ["the billing"]}}},
    }
    assert operations["receive.orders.audit"]["description"] == "Writes the invoice."
    assert operations["receive.images.images.resize"]["description"] == "Makes it small."
    assert operations.keys() >= {"receive.clicks.shop", "receive.mails.mails", "send.views", "send.dead", "send.trees"}
    assert not operations.keys() & {"send.orders", "send.clicks"}


def test_encoded_values_match_their_message_and_no_other(service: Path, printed: str) -> None:
    found = json.loads(printed)
    names = runpy.run_path(str(service))

    def matches(topic: str, data: bytes) -> list[str]:
        return [
            name
            for name, each in found["channels"][topic]["messages"].items()
            if Draft7Validator(found | each["payload"]).is_valid(json.loads(data))
        ]

    for topic, value in (*names["VALUES"].items(), ("orders", names["Paid"](1)), ("orders", names["Refunded"](1))):
        assert matches(topic, names["app"].topics[topic].encode(None, value)[1]) == [type(value).__name__]
        assert matches(topic, b'["a"]') == matches(topic, b"{}") == []
    assert matches("orders", b'{"id":1}') == []
    job = names["resize"].signature.encode((names["leaf"], 1, 2), {})
    assert matches("images", job) == ["resize"]
    assert matches("images", job.replace(b"resize", b"other")) == matches("images", job.replace(b'"1.5"', b"[]")) == []


def test_replies_and_answers_match_their_message_and_no_other(service: Path, printed: str) -> None:
    found = json.loads(printed)
    names = runpy.run_path(str(service))
    channel = found["channels"]["prices:replies"]
    assert channel["address"] is None

    def matches(function: str, stored: bytes | None) -> list[str]:
        assert stored is not None
        references = found["operations"][f"receive.prices.prices.{function}"]["reply"]["messages"]
        messages = [channel["messages"][reference["$ref"].rpartition("/")[2]] for reference in references]
        value = json.loads(stored[1:] or b"null")
        return [message["name"] for message in messages if Draft7Validator(found | message["payload"]).is_valid(value)]

    too_dear = names["TooDear"]
    answers = (too_dear, KeyError)
    assert matches("quote", encode_result(names["leaf"], names["Tree"])) == ["quote.reply"]
    assert matches("quote", encode_answer(too_dear(Decimal("1.5"), names["leaf"]), answers)) == ["TooDear"]
    assert matches("quote", encode_answer(too_dear([], names["leaf"]), answers)) == []
    assert matches("quote", encode_answer(KeyError("plum"), answers)) == ["KeyError"]
    assert matches("reserve", encode_answer(KeyError("plum"), answers)) == []
    assert matches("reserve", encode_result(None, Any)) == ["reserve.reply"]
    with_reply = {name.split(".")[1] for name, operation in found["operations"].items() if "reply" in operation}
    assert with_reply == {"prices", "stock"}


def test_each_reference_has_a_target_and_each_schema_is_valid(printed: str) -> None:
    document = json.loads(printed)
    references = re.findall(r'"\$ref": "([^"]*)"', printed)
    assert references
    for reference in references:
        start, *names = reference.split("/")
        assert start == "#"
        target = document
        for name in names:
            target = target[name]
    for schema in document["components"]["schemas"].values():
        Draft7Validator.check_schema(schema)
    for operation in document["operations"].values():
        channel = operation["channel"]["$ref"]
        for message in operation.get("messages", ()):
            assert message["$ref"].startswith(f"{channel}/messages/")


@pytest.mark.long
@pytest.mark.timeout(600)  # the first run installs the parser
def test_the_parser_of_asyncapi_accepts_it(printed: str) -> None:
    folders = [
        str(fetched(installed(f"@asyncapi/{name}", version, Path(sys.prefix) / f"asyncapi-{name}-{version}"), "npm"))
        for name, version in PACKAGES.items()
    ]
    env = os.environ | {"NODE_PATH": os.pathsep.join(folders)}
    assert not re.search(r'"\$ref": "[^#]', printed)  # the parser would download it

    def parsed(text: str) -> Any:
        return json.loads(subprocess.check_output(["node", "-e", PARSE], input=text, env=env, text=True, timeout=60))

    assert parsed(printed) == [[], len(json.loads(printed)["operations"])]
    assert parsed(printed.replace('"integer"', '"whole"'))[0]


async def test_the_example_of_the_guide(capsys: pytest.CaptureFixture[str]) -> None:
    block, *_ = re.findall(r"^```python\n(.*?)^```", (ROOT / "docs/guides/events.md").read_text(), re.M | re.S)
    names: dict[str, Any] = {"__name__": __name__}
    exec(block, names)
    async with names["app"].test() as t:
        await t.send("orders", names["Paid"](7))
        await t.send("orders", names["Refunded"](7))
    assert capsys.readouterr().out == "ship 7\nrecall 7\n"
    assert len(Document(names["app"]._declared).as_json("shop", "1", None)["operations"]) == 2


def test_a_number_that_json_lacks_is_null(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    (tmp_path / "sensors.py").write_text(
        "import pydantic, redbroker, typing\napp = redbroker.RedBroker()\n"
        "app.topic('heat', value=typing.Annotated[float, pydantic.Field(examples=[float('nan')])])"
    )
    monkeypatch.syspath_prepend(tmp_path)
    command("sensors:app")
    [schema] = json.loads(capsys.readouterr().out)["components"]["schemas"].values()
    assert schema["examples"] == [None]
