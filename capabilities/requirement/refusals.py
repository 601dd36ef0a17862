"""Words the refusals that depend on the nodes' labels. Each names its cause, and spellings that have one meaning.

`placement.index.unclear` decides when a request is refused.
"""

import functools
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from ..values.amounts import bytes_per_unit
from ..values.comparison import holds_versions, label_as_text
from ..values.devices import model_matches_name
from ..values.errors import UnclearRequirement, closest_match
from ..values.forms import Form
from ..values.label_text import TRUTH_WORDS
from ..values.labels import ENGINES, LABELS, NODE_STATES, VITALS, form_of_key, is_node_key, lookup_label, tool_label
from ..values.quoting import quote
from ..values.synonyms import native_value, translate_foreign_label_key
from ..values.units import PRICE_WORDS, read_amount, unit_and_period_of_key
from ..values.values import CapValue, Kind, kind_of
from .failing import FailingTerm
from .faults import BOUND_SIGNS, LIST_SIGNS
from .form_terms import ADDRESS, PRODUCT_KEYS, FormTerm, Unquoted, is_part_of_product_name, lacks_port
from .format import format_term, format_value, lookup_label_or_device_field, needs_size_unit
from .requirement import all_terms
from .terms import (
    Constraint,
    Devices,
    Equals,
    IsFalse,
    IsTrue,
    MaxInt,
    MinInt,
    NotEquals,
    NotOneOf,
    exact_values,
    unwrap_negation,
)

ValuesOf = Callable[[str], Collection[CapValue]]
"""Returns the values that the known nodes have for a key."""
KeyOf = Callable[[str], str | None]
"""Returns a key for which some node has this text as its value, or None. A node's name counts as `node.name`."""

_ID_DIGITS = 32
_NAME = "node.name"
# The keys for which people write `gpu` or `gpu_model`, also before the name of a model.
_GPU_KEYS = frozenset(("gpu_count", "gpu_models"))
# The Kubernetes label for the model of a node's GPUs. Its values are spelled differently from those of any shoal label.
_GPU_PRODUCT = "nvidia.com/gpu.product"
# Captures what a key measures and its unit of size: `ram_gb`.
_SIZE_KEY = re.compile(r"(.+)_([mgt]i?b)", re.IGNORECASE)
# The forms of shoal's keys, of which people write only the middle: `ram`, `ssd`, `avx512`, `compute_capability`.
_KEY_FORMS = ("{}_mb", "{}_count", "gpu_{}", "cpu_feature_{}", "disk_{}_count")
# The least similarity at which a key is taken for a typing error. It allows one wrong letter in ten.
_TYPO_SIMILARITY = 0.9
# Maps the names of 32-bit architectures that also name a family to the family's 64-bit architecture.
_FAMILIES = {"arm": "arm64", "x86": "amd64"}
# The Ints that stand for versions which nobody means, such as 0.13 or 1.24. The parser makes 99 and 199 of `<1` and
# `<2`, and 1, 100 and 101 of lower bounds that ask for any version. CUDA's headers write 12.4 as 12040.
_IMPOSSIBLE_VERSION_INTS = (range(2, 99), range(102, 199), range(10_000, 30_000))


def undecided_error(failing: FailingTerm, node_name: str) -> UnclearRequirement:
    """Returns the error for a term that is undecided for this node."""
    cause, hint = explain_undecided(failing)
    label = f"{failing.key}={label_as_text(failing.key, failing.actual or 0)}"
    return UnclearRequirement(f"{failing.text} is unclear for {node_name}, which has {label}: {cause}", hint)


def explain_undecided(failing: FailingTerm) -> tuple[str, str]:
    """Returns why a term is undecided for a node's label, and a hint with spellings that decide it."""
    term, actual = unwrap_negation(failing.constraint), failing.actual
    assert isinstance(term, FormTerm) and actual is not None  # noqa: S101, PT018 - no other term can be undecided
    key, label = term.key, label_as_text(term.key, actual)
    text = next(text for text in term.texts if term.compare_item(Unquoted(text), actual) is None)

    def written(value: str) -> str:
        return _with_value_replaced(failing.constraint, text, value)

    if key in PRODUCT_KEYS:
        return "a name must be whole", _product_hint(written, text, label)
    items = [item.strip() for item in label.split(",")]
    if term.sign not in BOUND_SIGNS and len(items) > 1:
        label = next((item for item in items if term.compare_item(Unquoted(text), item) is None), label)
    wanted, amount = read_amount(text), read_amount(label)
    leave_out = f"add {key} not in ({format_value(key, actual)}) to leave such nodes out"
    if wanted is None or amount is None or holds_versions(key):
        return "the label is not one number or version", f"write {key}={quote(label)}, or {leave_out}"
    is_bound = term.sign in BOUND_SIGNS
    other = f"{written('v' + text)} for a version" if is_bound else f"{written(quote(text))} for this text"
    if wanted.is_bare and amount.is_bare:
        return "a number and a version compare differently", f"write {written(f'number({text})')}, or {other}"
    # The label's unit as it can be typed: `$0.45 per hour` gives `usd/hour`.
    unit = label.replace(" per ", "/").partition(amount.digits)[2].replace(" ", "")
    if label[0] in "$\N{EURO SIGN}":
        unit = amount.currency + unit
    if wanted.has_known_unit and amount.has_known_unit and len(wanted.unit) == len(amount.unit) == 1:
        spellings = written(f"{wanted.digits}{wanted.unit}bit"), written(f"{wanted.digits}{wanted.unit}iB")
        return "the units can be bits or bytes", "write {}, or {}".format(*spellings)
    if amount.has_known_unit or wanted.has_known_unit or amount.period or form_of_key(key) is Form.DECIMAL:
        other = leave_out
    example = (wanted if wanted.is_bare else amount).digits + unit
    if term.compare_item(Unquoted(example), actual) is None:
        return "the label's unit is not that of its key", f"correct the label, or {leave_out}"
    return "the units do not convert", f"use the label's unit, as in {written(example)}, or {other}"


def _product_hint(written: Callable[[str], str], part: str, name: str) -> str:
    match = re.search(re.escape(part), name, re.IGNORECASE)
    pattern = f"*{match[0]}*" if match and part.isalnum() else f"glob({quote(f'*{match[0] if match else name}*')})"
    return f"write {written(quote(name))}, or {written(pattern)} for every name with that part"


def _with_value_replaced(term: Constraint, wrong: str, right: str, *, in_device: bool = False) -> str:
    """Formats a comparison or a list, with the text `right` in place of the value `wrong`."""
    text = format_term(term, in_device=in_device)
    typed = re.compile(rf"(?<=[=<>( ])(?:{re.escape(quote(wrong))}|{re.escape(wrong)})(?=[,)]|\Z)")
    return typed.sub(lambda _: right, text, count=1)


def preference_error(
    constraints: Sequence[Constraint], values_of: ValuesOf, is_node_name: Callable[[str], bool]
) -> UnclearRequirement | None:
    """Returns an error if a preference is a bare key that seems meant to rank nodes by a number, or to name a node."""
    if len(constraints) != 1 or not isinstance(constraints[0], IsTrue) or is_node_key(key := constraints[0].key):
        return None
    values = values_of(key)
    if not values and is_node_name(key):
        return UnclearRequirement(f"{key} is a node and not a label", f"write node.name={key}, or has({key})")
    texts = (label_as_text(key, value) for value in values)
    numbers = {amount.number: text for text in texts if (amount := read_amount(text)) and amount.number}
    # To prefer `cuda` means to prefer a node that has CUDA, in any version.
    if len(numbers) < 2 or holds_versions(key):
        return None
    least, most = (numbers[pick(numbers)].replace(" ", "") for pick in (min, max))
    return UnclearRequirement(
        f"the preference {key} holds for every value but 0, so it does not rank nodes",
        f"add a bound, as in {key}>={most} or {key}<={least}, or write has({key})",
    )


def impossible_term_errors(
    constraints: Sequence[Constraint], values_of: ValuesOf, models_of: ValuesOf, key_of: KeyOf
) -> Iterator[UnclearRequirement]:
    """Yields an error for each term that cannot be meant as written. `models_of` takes a kind of device."""
    listing: Constraint | None = None  # the last term that names values, such as `zone=eu`
    for term in all_terms(constraints):
        yield from _version_int_errors(term, in_device=False)
        if term.key in LABELS and isinstance(term, (MinInt, MaxInt)):  # the most common term, and otherwise sound
            continue
        key, has_exact_values = term.key, bool(exact_values(term))
        if isinstance(term, Devices):
            for inside in all_terms(term.where):
                yield from _version_int_errors(inside, in_device=True)
                if inside.key == "model":
                    yield from _exact_value_errors(inside, lambda _, kind=key: models_of(kind), in_device=True)
        elif (key in VITALS or key in ENGINES) and not values_of(key):
            yield UnclearRequirement(
                f"{key} is a changing measurement and not a label, so a requirement cannot test it",
                "ask for free resources, as with --memory or --gpu-memory, or set a label of your own",
            )
        elif key == _GPU_PRODUCT and not values_of(key):
            yield UnclearRequirement(
                f"no node has {key}", "write a requirement such as gpu[model=Tesla-T4] or gpu[model=*A100*]"
            )
        elif _similar_keys(key) and not values_of(key) and (meant := _with_similar_key(term, values_of, models_of)):
            yield UnclearRequirement(f"no known node has {key}", f"write {meant}, or first set the label {key}")
        elif isinstance(term, IsTrue) and listing and not values_of(key) and key in values_of(listing.key):
            inside = unwrap_negation(listing)
            excludes = isinstance(inside, (NotEquals, NotOneOf)) or (isinstance(inside, FormTerm) and inside.excludes)
            first = inside.texts[0] if isinstance(inside, FormTerm) else exact_values(inside)[0]
            yield UnclearRequirement(
                f"{key} is read as a label, and not as a value of {listing.key}",
                f"write {listing.key} {LIST_SIGNS[excludes]} ({first}, {key}), or repeat the key: {listing.key}={key}",
            )
        elif key not in LABELS and isinstance(term, (IsTrue, IsFalse)) and not values_of(key):
            if meant := _term_for_value(key, key_of, models_of):
                hint = f"{meant}, or has" if isinstance(term, IsTrue) else f"{meant.replace('=', '!=', 1)}, or lacks"
                yield UnclearRequirement(f"{key} is a value and not a label", f"write {hint}({key})")
            elif isinstance(term, IsFalse) and (meant := _mistyped_key(key)) and any(values_of(meant)):
                yield UnclearRequirement(f"no known node has {key}", f"write !{meant}, or lacks({key})")
        elif error := (
            _platform_error(term, constraints, values_of)
            or _wrong_case_error(term, values_of)
            or _wrong_type_error(term, values_of)
        ):
            yield error
        elif has_exact_values:
            yield from _exact_value_errors(term, values_of, in_device=False)
        if has_exact_values or (isinstance(term, FormTerm) and term.sign not in BOUND_SIGNS):
            listing = term


def _version_int_errors(term: Constraint, *, in_device: bool) -> Iterator[UnclearRequirement]:
    """Yields an error for a version that a program gave as a plain Int: `min_int("cuda", 13)` holds for CUDA 12.4."""
    key, inside = term.key, unwrap_negation(term)
    label = lookup_label_or_device_field(key, in_device=in_device)
    if label is None or label.form is not Form.HUNDREDS:
        return
    for number in (inside.bound,) if isinstance(inside, (MinInt, MaxInt)) else exact_values(inside):
        if type(number) is int and any(number in ints for ints in _IMPOSSIBLE_VERSION_INTS):
            yield UnclearRequirement(
                f"the Int {number} means version {label.form.format_value(number)} of {key}",
                "give 100 * major + minor, such as 1204 for 12.4 or 809 for 8.9",
            )


def _platform_error(term: Constraint, others: Sequence[Constraint], values_of: ValuesOf) -> UnclearRequirement | None:
    """Returns an error for a platform that no node has, if its name also means one that some have: `arch!=x86`."""
    if term.key not in ("arch", "os"):
        return None
    inside, key = unwrap_negation(term), term.key
    text, *more = inside.texts if isinstance(inside, FormTerm) else map(str, exact_values(inside) or [""])
    meant_key, value = (key, _FAMILIES.get(text.lower())) if key == "arch" else ("distro", text.lower())
    if more or value in (None, "linux") or native_value(key, text) in values_of(key):
        return None
    # `arch=arm | arch=arm64` shows that the user tells them apart.
    if value not in values_of(meant_key) or sum(other.key == meant_key for other in all_terms(others)) > 1:
        return None
    hint = "write " + _with_value_replaced(term, text, value).replace(key, meant_key, 1)
    problem = f"no known node has {key}={text}, but some have {meant_key}={value}"
    return UnclearRequirement(problem, hint + ("; the 32-bit ones are armv7 and i686" if key == "arch" else ""))


def _wrong_case_error(exclusion: Constraint, values_of: ValuesOf) -> UnclearRequirement | None:
    """Returns an error if an exclusion misses the nodes' value only by its letter case, as `zone!=EU` misses `eu`."""
    if not (isinstance(exclusion, FormTerm) and exclusion.excludes):
        return None
    key = exclusion.key
    values = values_of(key)
    typed_by_lower = {each.text.lower(): each.text for each in exclusion.items if isinstance(each, Unquoted)}
    for value in sorted(value for value in values if isinstance(value, str) and value.lower() in typed_by_lower):
        typed = typed_by_lower[value.lower()]
        if typed not in values and exclusion.fault({key: value}) is None:
            meant, exact = (_with_value_replaced(exclusion, typed, text) for text in (quote(value), quote(typed)))
            return UnclearRequirement(
                f"no known node has {key}={typed}, but some have {value}", f"write {meant}, or {exact}"
            )
    return None


def _wrong_type_error(exclusion: Constraint, values_of: ValuesOf) -> UnclearRequirement | None:
    """Returns an error if an exclusion leaves out no node because of a value's type, as `cuda not in ("12.4")` does."""
    key, label = exclusion.key, LABELS.get(exclusion.key)
    if label is None or not isinstance(exclusion, NotOneOf) or label.kind in map(kind_of, exclusion.values):
        return None
    value, known = exclusion.values[0], values_of(key)
    if not known or any(kind_of(each) is not label.kind for each in known):
        return None
    return UnclearRequirement(
        f"{key} has type {label.kind.value}, so it is never the {kind_of(value).value} {format_value(key, value)}",
        f"give a value of that type, as in {key} not in ({format_value(key, min(known, key=str))})",
    )


def _term_for_value(word: str, key_of: KeyOf, models_of: ValuesOf) -> str | None:
    """Returns the term that a bare value stands for, as `arm64` does for `arch=arm64`. Returns None for other words."""
    if lookup_label(word) is not None or _similar_keys(word):
        return None
    for value in dict.fromkeys((word, native_value("arch", word), native_value("os", word))):
        if key := key_of(value):
            return f"{key}={value}"
    model = None if word.isalpha() else _gpu_model_named(word, models_of)
    return model and f"gpu[model={quote(model)}]"


@functools.lru_cache(256)
def _mistyped_key(key: str) -> str | None:
    """Returns the key of shoal's own that has the same first word, and differs only by a slip: `gpu_nvida`."""
    group = [name for name in LABELS if name.startswith(key.partition("_")[0] + "_")]
    return closest_match(key, group, _TYPO_SIMILARITY) if group and lookup_label(key) is None else None


@functools.lru_cache(256)
def _similar_keys(key: str) -> tuple[str, ...]:
    """Returns shoal's own keys for which people write `key`, as they write `gpus`, `ram`, `docker` or `name`."""
    if lookup_label(key) is not None:
        return ()
    word = key.lower()
    if size := _SIZE_KEY.fullmatch(word):
        names = (size[1] + "_mb", translate_foreign_label_key(size[1]) or "")
        return tuple(name for name in names if name in LABELS and name.endswith("_mb"))
    names = [word, translate_foreign_label_key(word), tool_label(word), tool_label(word) + "_version"]
    names += (form.format(word) for form in _KEY_FORMS)
    if "_" in word:  # it may be cut short, as `gpu_mem` is
        longer = [name for name in LABELS if name.startswith(word)]
        names += (*longer, *map(translate_foreign_label_key, longer))
    return tuple(name for name in names if name and (name in LABELS or name == _NAME))


def _with_similar_key(term: Constraint, values_of: ValuesOf, models_of: ValuesOf) -> str | None:
    """Rewrites a term such as `gpus>=2` or `!docker` with shoal's own key. Returns None if no such key suits its value.

    The key may also be a label that a node has yet to get, as in `disk=ssd`, or in `gpu=true` before any GPU joins.
    """
    inside = unwrap_negation(term)
    keys = _similar_keys(term.key)
    if isinstance(term, (IsTrue, IsFalse)) or (isinstance(term, FormTerm) and term.texts[0].lower() in TRUTH_WORDS):
        negation = "" if term.fault({term.key: True}) is None else "!"
        countable = (key for key in keys if key != _NAME and LABELS[key].kind is not Kind.STR)
        return next((negation + key for key in countable if any(values_of(key))), None)
    if isinstance(inside, (Equals, NotEquals)):
        text, sign = str(exact_values(inside)[0]), "=" if isinstance(inside, Equals) else "!="
    elif isinstance(inside, FormTerm):
        text, sign = inside.texts[0], inside.sign
    else:
        return None
    if sign in ("=", "!=") and not _GPU_KEYS.isdisjoint(keys) and (model := _gpu_model_named(text, models_of)):
        return f"gpu[model{sign}{quote(model)}]"
    key = next((key for key in keys if _could_be_value_of(key, text, values_of)), None)
    if key is None:
        return None
    # People leave out the unit of a size in GB, but not that of one in MiB.
    is_in_gb = text.isdecimal() and needs_size_unit(LABELS.get(key), int(text))
    unit = "GB" if is_in_gb else ""
    if (size := _SIZE_KEY.fullmatch(term.key)) and text[-1].isdigit():
        unit = size[2].upper().replace("I", "i").replace("MB", "MiB")
    written = _with_value_replaced(term, text, text + unit) if unit else format_term(term)
    return re.sub(rf"(?<!\S){re.escape(term.key)}\b", key, written, count=1)


def _gpu_model_named(name: str, models_of: ValuesOf) -> str | None:
    return next((model for model in sorted(map(str, models_of("gpu"))) if model_matches_name(model, name)), None)


def _could_be_value_of(key: str, text: str, values_of: ValuesOf) -> bool:
    """Returns True if `text` is a value of the kind that the nodes have for one of shoal's own keys."""
    if key == _NAME:
        return True
    label, amount = LABELS[key], read_amount(text)
    if label.form is Form.MEBIBYTES and amount is not None and amount.unit:
        return bool(bytes_per_unit(amount.unit))
    if label.kind is Kind.INT or holds_versions(key):
        return text[:1].isdigit() and any(values_of(key))
    return text in values_of(key)


def _exact_value_errors(term: Constraint, values_of: ValuesOf, *, in_device: bool) -> Iterator[UnclearRequirement]:
    """Yields an error for each exact value that no node has, and that looks like a pattern or a part of a value."""
    key = term.key
    for value in exact_values(term):
        if not isinstance(value, str):
            continue

        def written(right: str, wrong: str = value) -> str:
            text = _with_value_replaced(term, wrong, right, in_device=in_device)
            return f"gpu[{text}]" if in_device else text

        if "*" in value:
            if value not in values_of(key):
                hint = f"write {written(f'glob({quote(value)})')}"
                yield UnclearRequirement(f"{key}: {quote(value)} is quoted, so * is not a wildcard", hint)
        elif key == "node.id":
            if len(value) < _ID_DIGITS and value not in values_of(key):
                hint = f"write {written(value + '*')}, or use node.name"
                yield UnclearRequirement(f"node.id has {_ID_DIGITS} digits, and all of them are compared", hint)
        elif key == "node.state":
            if value not in NODE_STATES:
                hint = "the states are " + ", ".join(NODE_STATES)
                yield UnclearRequirement(f"node.state is never {quote(value)}", hint)
        elif key == ADDRESS:
            if lacks_port(value):
                hint = "write an IP address or a network without quotes, such as 10.0.0.0/16, or use node.name"
                yield UnclearRequirement(f"node.address is never {quote(value)}", hint)
        elif (in_device or key in PRODUCT_KEYS) and value not in (names := values_of(key)):
            for name in sorted(map(str, names), key=lambda name: (len(name), name)):
                if is_part_of_product_name(value, name):
                    problem = f"{key}: {quote(value)} is only a part of the name {quote(name)}"
                    yield UnclearRequirement(problem, _product_hint(written, value, name))


def is_bare_price_bound(term: FormTerm) -> bool:
    """Returns True for a bound on a price that leaves out the currency or the period, such as `price<=2`."""
    if term.sign not in BOUND_SIGNS or unit_and_period_of_key(term.key)[0] not in PRICE_WORDS:
        return False
    amount = read_amount(term.texts[0])
    return amount is not None and not (amount.currency and amount.period)


def bare_price_bounds(constraints: Iterable[Constraint]) -> Iterator[FormTerm]:
    comparisons = map(unwrap_negation, all_terms(constraints))
    return (term for term in comparisons if isinstance(term, FormTerm) and is_bare_price_bound(term))


def mixed_price_error(bound: FormTerm, labels: Iterable[CapValue]) -> UnclearRequirement | None:
    """Returns an error if the labels name several currencies or periods, and the bound does not say which it means."""
    wanted = read_amount(bound.texts[0])
    amounts = {str(label): amount for label in labels if (amount := read_amount(str(label)))}
    for part in ("currency", "period"):
        examples = {getattr(amount, part): text for text, amount in sorted(amounts.items()) if getattr(amount, part)}
        if len(examples) > 1 and not getattr(wanted, part):
            first, second, *_ = examples.values()
            pattern = quote(first.replace(amounts[first].digits, "*", 1))
            return UnclearRequirement(
                f"{format_term(bound)} names no {part}, and the nodes have both {first} and {second}",
                f"add {bound.key}=glob({pattern}) to keep one {part}, or give all nodes the same",
            )
    return None
