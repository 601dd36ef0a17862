"""Warns about a label whose value is valid, but probably not what the user meant."""

from .forms import Form, infer_form_from_key
from .label_text import is_false_like_text
from .units import unit_contradicts_key
from .values import BARE_MB


def label_warning(key: str, value: object) -> str:
    """Returns a warning if a label is valid but probably a mistake, such as `scratch_mb=16`.

    That example means 16 MiB, where the user probably meant 16 GiB. Returns "" if the label looks fine.
    """
    if key.endswith("_mb") and type(value) is int and 1 < value < BARE_MB:
        return f"{key}={value} means {value} MiB; write {key}={value}GiB for GiB"
    if isinstance(value, str) and infer_form_from_key(key) is Form.DECIMAL and unit_contradicts_key(key, value):
        return f"the unit in {key}={value} cannot be converted, so bounds such as {key}<1 compare only its number"
    if is_false_like_text(value):
        return f"{key} is the text {value!r}, which counts as true; write {key}=false, without quotes"
    return ""
