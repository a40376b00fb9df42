"""Parse and format numbers, money and durations as people write them: "70B", "$2.50", "3.5 h"."""

from __future__ import annotations

import re

from msgspec import Struct

from unbroken.planner.formulas import DAY_S, HOUR_S

MAX_NUMBER = 1e18
_SUFFIXES = {"k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12, "%": 0.01}
_CURRENCY = r"[A-Za-z]{3}|[A-Z]{0,2}[$€£¥₹₩元]"


class Money(Struct, frozen=True):
    """An amount, and its currency as the user wrote it ("" if not given)."""

    amount: float
    currency: str = ""

    def __str__(self) -> str:
        number = f"{self.amount:,.0f}" if self.amount >= 1000 else f"{self.amount:.2f}"
        return (
            f"{number} {self.currency}" if self.currency.isalpha() else f"{self.currency}{number}"
        )


def to_number(text: str, *, decimal_comma: bool = False) -> float:
    """Parse a number of zero or more, such as "70B", "1e9", "131,072", "2,5" or "4%".

    Args:
        text: The number.
        decimal_comma: The source may use a decimal comma. "1,234" and "1.234" are then ambiguous.

    Raises:
        ValueError: If the text is not such a number, or is ambiguous.
    """
    digits = re.sub(r"[\s_'’]", "", text).lower().removeprefix("+") if len(text) < 64 else ""
    scale = _SUFFIXES.get(digits[-1:], 1.0)
    digits = digits[:-1] if scale != 1 else digits
    if decimal_comma and re.fullmatch(r"[1-9]\d{0,2}[.,]\d{3}", digits):
        raise ValueError(
            f"the separator is ambiguous; write {re.sub('[.,]', '', digits)} or {digits}0"
        )
    if re.fullmatch(r"[1-9]\d{0,2}(,\d{3})+(\.\d+)?", digits):
        digits = digits.replace(",", "")
    elif re.fullmatch(r"[1-9]\d{0,2}((\.\d{3})+,\d+|(\.\d{3}){2,})", digits):
        digits = digits.replace(".", "")
    digits = digits.replace(",", ".")
    if (
        not re.fullmatch(r"(\d+\.?\d*|\.\d+)(e[+-]?\d{1,2})?", digits)
        or float(digits) * scale > MAX_NUMBER
    ):
        raise ValueError(f"give a number from 0 to {MAX_NUMBER:g}, such as 2.5, 1024 or 70B")
    return float(digits) * scale


def to_money(text: str, *, decimal_comma: bool = False) -> Money:
    """Parse an amount such as "2.50", "$1.2M" or "2,50 EUR".

    Raises ValueError as `to_number` does.
    """
    currency = re.search(rf"^(?:{_CURRENCY})|(?:{_CURRENCY})$", text.strip())
    name = currency[0] if currency else ""
    return Money(to_number(text.replace(name, "", 1), decimal_comma=decimal_comma), name.upper())


def count(number: float) -> str:
    """Format a number as `to_number` reads it, such as "70B"."""
    for suffix in "tbm":
        if number >= _SUFFIXES[suffix]:
            return f"{number / _SUFFIXES[suffix]:,.4g}{suffix.upper()}"
    return f"{number:,g}"


def duration(seconds: float) -> str:
    """Format a duration in the unit that suits its size."""
    for unit, unit_s in (("d", DAY_S), ("h", HOUR_S), ("min", 60.0)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:,.1f} {unit}"
    return f"{seconds * 1000:.0f} ms" if 0 < seconds < 1 else f"{seconds:.1f} s"
