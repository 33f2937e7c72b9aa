"""Describes a Python type as the shape that `make_serializer` writes for it, or reads.

Nothing here raises: what cannot be known is an unknown shape, or an unknown part of one, with its reason.
"""

from collections.abc import Callable, Iterable
from inspect import Parameter
from typing import Any, ClassVar, get_origin, get_type_hints

from pydantic import TypeAdapter

from redbroker.app.shapes.node_table import NodeTable, Undescribable
from redbroker.app.shapes.pydantic_nodes import PydanticNodes
from redbroker.app.shapes.shape import ANY, NULL, TOO_LARGE, Field, Node, Shape, make_unknown_shape
from redbroker.base.type_aliases import resolve_aliases
from redbroker.client.serializers import has_structs
from redbroker.client.values.windowed_key import WindowedKey


def describe_written(annotation: Any) -> Shape:
    """Return what the encoder can write for a type."""
    return _build_shape(lambda table: _describe_value(table, annotation, writes=True))


def describe_read(annotation: Any) -> Shape:
    """Return what the decoder accepts for a type."""
    return _build_shape(lambda table: _describe_value(table, annotation, writes=False))


def describe_reply(annotation: Any, *, writes: bool) -> Shape:
    """Return what a job function can return, or what its caller accepts. That is JSON, also for a `str`."""
    return _build_shape(lambda table: _describe_json(table, annotation, writes=writes))


def describe_attributes(error_class: type[Exception], *, writes: bool) -> Shape:
    """Return the attributes of an exception, as far as the annotations of its class or constructor show them."""

    def describe_root(table: NodeTable) -> Node:
        annotations = get_type_hints(error_class) or get_type_hints(error_class.__init__)
        fields = []
        for name, annotation in annotations.items():
            if name != "return" and ClassVar not in (annotation, get_origin(annotation)):
                fields.append(Field(name, (name,), table.add(_describe_json(table, annotation, writes=writes))))
        return Node("record", error_class.__name__, fields=tuple(fields))

    return _build_shape(describe_root)


def describe_arguments(
    function_name: str, list_parameters: Callable[[], Iterable[Parameter]], *, writes: bool
) -> Shape:
    """Return the arguments that a sender can pass to a job function, or those that a worker accepts.

    A job has only the arguments that were passed, and a worker accepts none that its function lacks. If
    `list_parameters` raises, as for an annotation that JSON cannot store, the shape is unknown.
    """
    return _build_shape(lambda table: _describe_parameters(table, function_name, list_parameters(), writes=writes))


def _build_shape(describe_root: Callable[[NodeTable], Node]) -> Shape:
    """Return the shape whose first node `describe_root` builds. If that fails, an unknown one with the reason."""
    table = NodeTable()
    try:
        return table.make_shape(describe_root(table))
    except Undescribable as error:
        return make_unknown_shape(str(error))
    except RecursionError:
        return TOO_LARGE
    except Exception as error:  # a type can run any code, and a name in it may be undefined
        return make_unknown_shape(f"its type cannot be inspected ({type(error).__name__})")


def _describe_value(table: NodeTable, annotation: Any, *, writes: bool) -> Node:
    if annotation is str:
        return Node("text")
    if annotation in (bytes, Any, dict, list) or WindowedKey in (annotation, get_origin(annotation)):
        return Node("unknown", "it declares no type with fields")
    return _describe_json(table, annotation, writes=writes)


def _describe_json(table: NodeTable, annotation: Any, *, writes: bool, strict_numbers: bool = False) -> Node:
    annotation = resolve_aliases(annotation)
    if has_structs(annotation):
        from redbroker.app.shapes.msgspec_nodes import MsgspecNodes

        return MsgspecNodes(table, annotation, writes=writes).describe()
    adapter: TypeAdapter[Any] = TypeAdapter(annotation)
    adapter.rebuild()
    return PydanticNodes(table, adapter.core_schema, writes=writes, strict_numbers=strict_numbers).describe()


def _describe_parameters(table: NodeTable, name: str, parameters: Iterable[Parameter], *, writes: bool) -> Node:
    """Return the parameters of a job function as a record with a field for each. `**kwargs` allows extra fields."""
    fields = []
    keywords: tuple[int, ...] = ()
    for parameter in parameters:
        if parameter.annotation is Parameter.empty or isinstance(parameter.annotation, str):
            index = table.add(ANY)
        else:
            index = table.add(_describe_json(table, parameter.annotation, writes=writes, strict_numbers=True))
        if parameter.kind is Parameter.VAR_KEYWORD:
            keywords = (index,)
            continue
        is_required = parameter.default is Parameter.empty
        if parameter.kind is Parameter.VAR_POSITIONAL:
            index = table.add(Node("list", children=(index,)))
            is_required = False
        elif parameter.default is None:
            index = table.add(Node("union", children=(index, table.add(NULL))))
        fields.append(Field(parameter.name, (parameter.name,), index, is_required))
    return Node("record", name, keywords, tuple(fields), extra="allow" if keywords else "forbid")
