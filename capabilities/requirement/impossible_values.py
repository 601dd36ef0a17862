"""Detects values in a requirement that a key can never have, and suggests corrections.

For example, `arch=aarch64` should be `arch=arm64`. The checks cover `=`, `!=`, `in` and `not in`. They matter most for
`!=` and `not in`, where a misspelled value silently excludes no node.
"""

import ipaddress
import re
from collections.abc import Container, Iterator, Sequence
from typing import NamedTuple

from ..values.labels import closest_key
from ..values.quoting import quote
from ..values.synonyms import native_value
from ..values.values import CapValue
from .form_terms import FormTerm
from .format import format_value
from .terms import Constraint, NotEquals, NotOneOf, listed_values

STATE = "node.state"
# The values of `node.state`. They are repeated here because their enum is in placement, which this package must not
# import.
STATES = ("alive", "suspect", "dead", "left")
_ID_DIGITS = 32
# Maximum number of patterns that a warning suggests for one IP network, so that the suggestion fits on a line.
_MAX_PATTERNS = 8
# Matches an address with a port, such as `10.0.0.7:7946` or `[fd00::7]:7946`.
_WITH_PORT = re.compile(r"(?:[^:]+|\[.*\]):[0-9]+")


class ValueWarning(NamedTuple):
    """The text of a warning about a value, and optionally a correction for "did you mean ...?"."""

    text: str
    meant: str | None = None

    def __str__(self) -> str:
        return self.text + (f"; did you mean {self.meant}?" if self.meant else "")


def warn_of_impossible_label_values(term: Constraint, known: Container[CapValue | None]) -> Iterator[ValueWarning]:
    """Yields a warning for each value in the term that is probably misspelled.

    That is another system's name for a value, such as `aarch64` for `arm64`, or a quoted `*`, which is not a wildcard.
    Values in `known`, which some node really has, never get a warning.
    """
    # Skip terms such as `price in (0.5, free)`. The code below does not see their unquoted numbers and versions, so it
    # would suggest a corrected list without the 0.5.
    if isinstance(term, FormTerm):
        return
    values = listed_values(term)
    for value in values:
        if not isinstance(value, str) or value in known:
            continue
        if (own_value := native_value(term.key, value)) not in values:
            yield ValueWarning(f"{term.key} is never {value!r}", own_value)
        elif "*" in value:
            yield _quoted_pattern_warning(term, value)


def warn_of_impossible_node_values(term: Constraint) -> Iterator[ValueWarning]:
    """Yields a warning for each value that the term's `node.*` key can never have, such as a shortened node id."""
    for value in map(str, listed_values(term)):
        if "*" in value:
            yield _quoted_pattern_warning(term, value)
        elif term.key == "node.id" and len(value) < _ID_DIGITS:
            text = f"node.id has {_ID_DIGITS} digits, and = compares all of them"
            yield ValueWarning(text, _format_with_replaced_value(term, value, f"{value}*"))
        elif term.key == STATE and value not in STATES:
            text = f"there is no state {value!r}: {STATE} is one of {', '.join(STATES)}"
            yield ValueWarning(text, closest_key(value, STATES))
        elif term.key == "node.address" and _lacks_port(value):
            yield _portless_address_warning(term, value)


def comma_separated_label_warning(term: Constraint, label: str) -> ValueWarning:
    """Returns the warning for a term such as `roles=web` when a node's `label` is a list such as `web,db`.

    The warning suggests patterns that match the item at any position of the list.
    """
    comma = ", " if ", " in label else ","
    spellings: list[str] = []
    for item in listed_values(term):
        first, last, between = f"{item},*", f"*{comma}{item}", f"*{comma}{item},*"
        spellings += [format_value(term.key, item), *(f"glob({quote(text)})" for text in (first, last, between))]
    return ValueWarning(
        f"{term.key} is compared as a whole, also where it is {label!r}",
        _format_term_with_other_values(term, spellings),
    )


def _quoted_pattern_warning(term: Constraint, value: str) -> ValueWarning:
    text = f"{term.key}: {format_value(term.key, value)} is quoted, so * is not a wildcard"
    return ValueWarning(text, _format_with_replaced_value(term, value, f"glob({quote(value)})"))


def _lacks_port(address: str) -> bool:
    return bool(address) and not _WITH_PORT.fullmatch(address)


def _portless_address_warning(term: Constraint, value: str) -> ValueWarning:
    text = f"node.address is never {value!r}, because it is compared as text, and has a port"
    spellings = [_ip_or_cidr_to_wildcard_patterns(str(each)) for each in listed_values(term)]
    if all(spellings):
        return ValueWarning(
            text, _format_term_with_other_values(term, [each for of_value in spellings for each in of_value])
        )
    return ValueWarning(f'{text}; write a pattern such as 10.0.0.7:*, 10.0.* or glob("[fd00:*"), or use node.name')


def _ip_or_cidr_to_wildcard_patterns(value: str) -> list[str]:
    """Converts an IP address or network to wildcard patterns that match its `host:port` addresses.

    For example, `10.0.0.7` gives `10.0.0.7:*`, and `10.0.0.0/16` gives `10.0.*`. A value that already has a port, or is
    empty, is only quoted. Returns [] if the value is not an IP address or network, is an IPv6 network, or needs more
    than `_MAX_PATTERNS` patterns.
    """
    if not _lacks_port(value):
        return [quote(value)]
    try:
        network = ipaddress.ip_network(value.strip("[]"), strict=False)
    except ValueError:
        return []
    if isinstance(network, ipaddress.IPv6Network):
        # The text of an IPv6 address omits zeros, so no wildcard pattern can match a whole IPv6 network.
        if network.num_addresses > 1:
            return []
        return [f"glob({quote(f'[{network.network_address}]:*')})"]
    # A pattern can fix only whole octets, so a /23 network, for example, is split into two /24 networks.
    octets = max(1, (network.prefixlen + 7) // 8)
    parts = list(network.subnets(new_prefix=8 * octets))
    if len(parts) > _MAX_PATTERNS:
        return []
    if parts[0].num_addresses == 1:
        return [f"{part.network_address}:*" for part in parts]
    return [".".join(map(str, part.network_address.packed[:octets])) + ".*" for part in parts]


def _format_with_replaced_value(term: Constraint, wrong: str, right: str) -> str:
    """Formats the term with the value `wrong` replaced by the text `right`."""
    others = [format_value(term.key, value) for value in listed_values(term) if str(value) != wrong]
    return _format_term_with_other_values(term, [right, *others])


def _format_term_with_other_values(term: Constraint, values: Sequence[str]) -> str:
    """Formats the term with `values` in place of its own. A `!=` or `not in` term still excludes them."""
    if isinstance(term, NotEquals) and len(values) == 1:
        return f"{term.key}!={values[0]}"
    if isinstance(term, (NotEquals, NotOneOf)):
        return f"{term.key} not in ({', '.join(values)})"
    if len(values) == 1:
        return f"{term.key}={values[0]}"
    return f"{term.key} in ({', '.join(values)})"
