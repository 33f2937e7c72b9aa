"""What the outbox and the inbox need from a synchronous connection. Django and SQLAlchemy each implement it."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any

Rows = list[Any]
type Execute[T] = Callable[[SqlConnection, str, Sequence[Any]], T]
"""A function that runs a statement with its arguments, such as `dialects.execute`."""


class SqlConnection(ABC):
    """Wraps a synchronous connection of a library, Django or SQLAlchemy. Below that is a driver, such as psycopg.

    The methods take SQL in the form of the driver. The functions of `dialects` translate our statements to that.
    """

    dialect: str
    """The kind of database, as in `dialects.DIALECTS`."""
    parameter_style: str
    """How a statement marks its arguments: a `paramstyle` of PEP 249."""
    is_async: bool
    """Whether the driver is async. The connection then works only in the event loop of this thread."""

    @property
    @abstractmethod
    def unwrapped(self) -> object:
        """The connection of the library."""

    @property
    @abstractmethod
    def driver(self) -> Any:
        """The connection of the driver."""

    @property
    @abstractmethod
    def translated_schema(self) -> str | None:
        """The default schema in SQLAlchemy's `schema_translate_map`, if there is one."""

    @abstractmethod
    def fetch_rows(self, sql: str, arguments: Sequence[Any]) -> Rows:
        """Run a statement through the library, and return its rows."""

    @abstractmethod
    def change_rows(self, sql: str, arguments: Sequence[Any]) -> int:
        """Run a statement through the library, and return how many rows it has changed."""

    @abstractmethod
    def open_driver_cursor(self) -> Any:
        """Return a new cursor of the driver. The library does not see its statements."""

    @abstractmethod
    def run_and_commit(self, execute_in_schema: Execute[Rows], sql: str, arguments: Sequence[Any]) -> Rows:
        """Run one of our untranslated statements in a transaction of its own, and return its rows.

        `execute_in_schema` runs it where a database has schemas. `own_transactions` has the rules.
        """

    @abstractmethod
    def discard(self) -> None:
        """Close the connection after an error, so that no pool uses it again."""

    @abstractmethod
    def can_count_rows(self) -> bool:
        """Return whether `count_rows` works with this connection."""

    @abstractmethod
    def count_rows(self, query: str) -> int:
        """Run a query in the driver, outside of a transaction. Return the number of its rows."""

    @abstractmethod
    def has_foreign_pool(self) -> bool:
        """Return whether the driver's connection is from a pool that the library does not know."""

    @abstractmethod
    def may_be_bypassed(self) -> bool:
        """Return whether the library would accept a statement now, and `convert_errors` works.

        If it would refuse the statement, it must get it and raise, because it cannot commit either.
        """

    @abstractmethod
    def has_statement_hooks(self) -> bool:
        """Return whether the application looks at each statement of the library."""

    @abstractmethod
    def convert_errors(self, sql: str) -> AbstractContextManager[object]:
        """Treat an error of the driver in the block as if the library had run `sql`, and raise the library's error."""

    @abstractmethod
    def call_before_statements(self, check: Callable[[], None]) -> AbstractContextManager[object]:
        """Call `check` before each statement of the library: in the block, and possibly also after it."""

    @abstractmethod
    def show_statements(self, look: Callable[[str], None]) -> AbstractContextManager[object]:
        """Within the block, pass each statement of the library to `look` before it runs. That may run others first."""

    @abstractmethod
    def call_at_commit(self, callback: Callable[[], None]) -> None:
        """Call `callback` if the open transaction commits. It may replace an earlier one."""

    @abstractmethod
    def list_commit_callbacks(self) -> Iterable[object]:
        """Return the callbacks for the commit, the latest first, without those that a savepoint has undone."""

    @abstractmethod
    def is_transaction_intact(self) -> bool:
        """Return whether the library still counts on the transaction that it has begun. This sends nothing."""
