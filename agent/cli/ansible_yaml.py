"""Writes YAML in which Ansible evaluates no text as a template."""

import yaml

# A line width that no value reaches, so that each value stays on one line.
_LINE_WIDTH = 1 << 30
# libyaml is faster, but pip builds PyYAML without it where there is no wheel.
_SafeDumper: type[yaml.SafeDumper] = getattr(yaml, "CSafeDumper", yaml.SafeDumper)


class Text(str):
    """A string from another machine. It is always quoted, so that no version of YAML reads it as a number."""

    __slots__ = ()


class _Dumper(_SafeDumper):
    """Holds the representer of `Text`, which would otherwise be registered for the whole process."""


def _represent_text(_dumper: _Dumper, text: Text) -> yaml.ScalarNode:
    # Tag a possible template as `!unsafe`, because Ansible would otherwise evaluate it and run its lookups on the
    # control machine. Every template contains either a brace or a `#jinja2` header that sets other delimiters.
    tag = "!unsafe" if "{" in text or "#jinja2" in text else "tag:yaml.org,2002:str"
    return yaml.ScalarNode(tag, str(text), style='"')


_Dumper.add_representer(Text, _represent_text)


def format_yaml(document: object) -> str:
    return yaml.dump(document, Dumper=_Dumper, sort_keys=False, width=_LINE_WIDTH)
