"""Reads the answers of NVML, whose types differ between the versions of `pynvml`. Nothing here raises."""

from collections.abc import Mapping, Sequence
from typing import cast

from .pci import normalise_pci_address


def decode_text(value: object) -> str | None:
    """Returns text from NVML. Old modules return bytes, new ones str; None if it is not UTF-8."""
    if isinstance(value, bytes):
        try:
            return value.rstrip(b"\0").decode("utf-8")
        except UnicodeDecodeError:
            return None
    return value if isinstance(value, str) else None


def struct_field(answer: object, name: str) -> object:
    """Returns a field of an NVML structure or mapping."""
    if isinstance(answer, Mapping):
        return cast("Mapping[str, object]", answer).get(name)
    try:
        return getattr(answer, name, None)
    except UnicodeDecodeError:  # pynvml decodes a text field when it is read
        return None


def as_int_sequence(answer: object) -> Sequence[int]:
    """Returns an answer that is a sequence of whole numbers; empty for anything else."""
    values = cast("Sequence[int]", answer) if isinstance(answer, (list, tuple)) else ()
    return values if all(type(value) is int for value in values) else ()


def pci_address_of(pci_info: object) -> str | None:
    """Returns the PCI address in an `nvmlPciInfo_t`, as the kernel writes it."""
    bus_id = decode_text(struct_field(pci_info, "busId"))
    return normalise_pci_address(bus_id) if bus_id and "/" not in bus_id else None
