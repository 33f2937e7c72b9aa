"""A count that may be too high, and says so wherever people read it."""


class AtMost(int):
    """An upper limit of a count. For programs, it is a number like any other.

    Formatted for people, with `:,`, it reads "at most 1,200". A sum with it is an upper limit, too, and so is what
    remains of it. So the code between the count and the page needs no flag.
    """

    __slots__ = ()

    def __add__(self, other: int) -> int:
        return _keep_limit(super().__add__(other))

    __radd__ = __add__

    def __sub__(self, other: int) -> int:
        return _keep_limit(super().__sub__(other))

    def __format__(self, spec: str) -> str:
        number = super().__format__(spec)
        return f"at most {number}" if self > 0 and spec.startswith(",") else number


def _keep_limit(result: int) -> int:
    return result if result is NotImplemented else AtMost(result)  # with a float, Python then asks the float
