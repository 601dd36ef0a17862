"""Test cases for every syntax in which a request can constrain the choice of nodes.

Most syntaxes appear twice: with a constraint that one node satisfies, and with a constraint that no node satisfies. To
cover a new placement rule, yield a `Condition` for it here. The tests then try it at every entry point that takes its
arguments.
"""

from shoal.capabilities import parse_requirement
from shoal.placement import Demand, Options, Task, infer_requirements

from tests.integration.conditions.judge import LABELS, Condition


def at_least(key, amount):
    return lambda node: node[key] >= amount


def equal(key, value):
    return lambda node: node[key] == value


def nobody(_node):
    return False


def distinct(key):
    return lambda nodes: len({node[key] for node in nodes}) == len(nodes)


def shared(key):
    return lambda nodes: len({node[key] for node in nodes}) == 1


WORDS = {"audited": equal("audited", 1), "hipaa": nobody}
TERMS = {
    "has(audited)": equal("audited", 1),
    "has(hipaa)": nobody,
    "!spot": equal("spot", 0),
    "!lab": nobody,
    "lacks(lab)": nobody,
    "rack=b": equal("rack", "b"),
    "rack=z": nobody,
    "rack in (b, z)": equal("rack", "b"),
    "rack notin (a, b, c)": nobody,
    "bays 5..7": at_least("bays", 5),
    "bays 8..9": nobody,
    "has(hipaa) | rack=b": equal("rack", "b"),
    "runtime(ray)": nobody,
    "gpu[vendor=amd]": nobody,
}
# Requirements on prices and on version prefixes, each with a predicate for the correct node. Comparing these labels as
# plain strings or integers would choose a different node.
VALUES = {
    "price<=0.50": equal("price", "0.45"),
    "price<0.1": nobody,
    "price 1.5..3": equal("price", 2),
    "price in (0.450, 7)": equal("price", "0.45"),
    "kernel=6.1": equal("kernel", "6.1.5"),
    "kernel!=6.12": equal("kernel", "6.1.5"),
    "kernel!=6": nobody,
}
# A requirement that every node of the test cluster satisfies.
ALWAYS = "hipaa | cpu_count>=1"


def requirements():
    """Yields test cases that pass a requirement on node labels in each possible form: as text, object or task."""
    for text, holds in (WORDS | TERMS).items():
        built = parse_requirement(text)
        yield Condition("require", {"require": text}, holds)
        yield Condition("require an object", {"require": built}, holds)
        yield Condition("requirement as the task", {"task": built}, holds)
        yield Condition("requirement of a Task", {"task": Task(requirement=built)}, holds)
        yield Condition("requirement of a map", {"task": {"requirement": text}}, holds)
        for task in (built, Task(requirement=built), {"requirement": text}):
            yield Condition("the task's beside require", {"task": task, "require": ALWAYS}, holds)
        for task in ("compile", infer_requirements("compile"), Task(requirement=ALWAYS), parse_requirement(ALWAYS)):
            yield Condition("require beside a task", {"task": task, "require": text}, holds)
    for text, holds in TERMS.items():
        yield Condition("requirement as text", {"task": text}, holds)
        yield Condition("requirement as description", {"task": {"description": text}}, holds)
        yield Condition("term in a sentence", {"task": f"compile it on {text}"}, holds, warning=text.split()[0])
    for text, holds in VALUES.items():
        way = "price" if text.startswith("price") else "series"
        yield Condition(f"{way} in require", {"require": text}, holds)
        yield Condition(f"{way} in a Task", {"task": Task(requirement=parse_requirement(text))}, holds)
    yield Condition("price in a selector", {"selector": "price<0.5", "require": ALWAYS}, equal("price", "0.45"))
    yield Condition("selector", {"selector": "rack=b", "require": ALWAYS}, equal("rack", "b"))


def amounts():
    """Yields test cases that request CPUs, memory, GPUs or a custom resource, in each possible syntax."""
    # With the factor 1, the large node "box" has enough resources. With the factor 32, no node has enough.
    for factor in (1, 32):
        cpus, gib, gpus = 12 * factor, 20 * factor, 2 * factor
        # Each tuple gives one amount as a keyword argument, as a `Demand` and in English, and then a predicate for the
        # nodes that have this amount.
        stated = (
            ({"cpus": cpus}, Demand(cpus_milli=cpus * 1000), f"compile on {cpus} cores", at_least("cpu_count", cpus)),
            ({"memory": f"{gib}GiB"}, Demand(memory_mb=gib << 10), f"{gib} GiB of RAM", at_least("ram_mb", gib << 10)),
            ({"gpus": gpus}, Demand(gpu_milli=gpus * 1000), f"train on {gpus} GPUs", at_least("gpu_count", gpus)),
            (
                {"gpu_memory": f"{gib}GiB"},
                Demand(gpu_memory_mb=gib << 10),
                f"a GPU with {gib} GiB",
                at_least("gpu_vram_mb", gib << 10),
            ),
            ({"resources": {"seats": factor}}, Demand(counters={"seats": factor}), "", at_least("seats", factor)),
        )
        for keywords, demand, words, holds in stated:
            (name,) = keywords
            other = {"memory": "1GiB"} if name == "cpus" else {"cpus": 1}
            yield Condition(f"amount of {name}", keywords, holds)
            yield Condition("amount of a Task", {"task": Task(demand=demand)}, holds)
            yield Condition("replaced amount", {"task": Task(demand=demand), **other}, holds, warning=name)
            if words:
                for task in (words, {"description": words}, infer_requirements(words)):
                    yield Condition(f"amount in a {type(task).__name__}", {"task": task}, holds)
                yield Condition("amount in words beside a keyword", {"task": words, **other}, holds)
                yield Condition("named order", {"task": words, "policy": {"rank": "banded"}}, holds, warning="banded")
        for field in ("min_free_ram_mb", "memory_request_mb"):
            yield Condition("amount in a field", {"task": Task(**{field: gib << 10})}, at_least("ram_mb", gib << 10))
        command = f"vllm serve Qwen/Qwen2.5-7B -tp {gpus}"
        for task in (command, Task(command=command), {"command": command.split()}):
            yield Condition(
                f"amount in the command of a {type(task).__name__}", {"task": task}, at_least("gpu_count", gpus)
            )
    yield Condition("lowered amount", {"task": "train on 99 GPUs", "gpus": 1}, nobody, warning="99 GPUs")


def model_and_tool_conditions():
    """Yields test cases that ask for a language model, a GPU model or an installed tool."""
    for name, holds in (("llama3:70b", at_least("ram_mb", 30 << 10)), ("giant:4000b", nobody)):
        yield Condition("model", {"model": name}, holds)
        yield Condition("model of a map", {"task": {"model": name}}, holds)
        yield Condition("model in words", {"task": f"ollama run {name}"}, holds)
    for card in ("L40", "H100"):
        yield Condition("GPU name", {"task": f"train on an {card}"}, equal("gpu_name", f"NVIDIA {card}"))
    for tool in ("ffmpeg", "podman"):
        holds = equal(f"tool_{tool}", 1)
        yield Condition("tool", {"task": Task(required_tools=tool)}, holds)
        yield Condition("tool in words", {"task": f"convert it with {tool}"}, holds, warning=tool)


def nodes():
    """Yields test cases that name a node to use, or nodes to avoid."""
    others = [name for name in LABELS if name != "mini"]
    for avoided, holds in ((others, equal("name", "mini")), (list(LABELS), nobody)):
        yield Condition("avoid", {"options": {"avoid": avoided}}, holds)
    yield Condition("avoid one text", {"options": Options(avoid="box"), "require": "audited"}, nobody)
    yield Condition("node", {"node": "mini"}, equal("name", "mini"))
    for more in ({"require": "audited"}, {"gpus": 1}, {"task": parse_requirement("audited")}):
        yield Condition("node beside a condition", {"node": "mini", **more}, nobody)


def groups():
    """Yields test cases for placement options: anti-affinity, equal labels, spreading, preferences and fallbacks."""
    for copies in (3, 4):
        given = {"copies": copies, "options": {"anti_affinity": {"label": "rack"}}}
        yield Condition("anti-affinity", given, together=distinct("rack"))
    for label in ("rack", "bays"):
        given = {"copies": 2, "options": {"same": [label]}}
        yield Condition("same", given, together=shared(label))
        yield Condition("same, on several nodes", given | {"strategy": "strict_spread"}, together=shared(label))
    given = {"copies": 3, "strategy": "strict_spread", "options": {"same": ["rack"]}}
    yield Condition("same, on several nodes", given, together=shared("rack"))
    yield Condition("same", {"copies": 2, "options": {"same": ["shelf"]}}, nobody)
    yield Condition("spread", {"copies": 3, "options": {"spread": {"label": "rack"}}}, together=distinct("rack"))
    yield Condition("prefer", {"copies": 2, "options": {"prefer": [{"requirement": "bays=2"}]}}, equal("bays", 2))
    beside = {"spread": {"label": "rack", "placed": ["desk", "box"]}}
    yield Condition("spread beside placed", {"options": beside}, equal("rack", "b"), only=(" of ", "call "))
    for rack in "bz":
        given = {"require": "rack=y", "options": {"fallbacks": [f"rack={rack}"]}}
        yield Condition("fallback", given, equal("rack", rack))
    for words in ("train on an L40", "compile it on arm64"):
        given = {"task": words, "require": "rack=y", "options": {"fallbacks": ["rack=b", "rack=c"]}}
        yield Condition(f"fallback beside {words}", given, equal("rack", "c"))


def closed_nodes():
    """Yields test cases for the node "nas", whose setting `only_for` admits only work that explicitly asks for it."""
    nas = equal("name", "nas")
    for text in ("backup", "has(backup)", "node.name=nas", "(backup | !backup), bays>=8"):
        yield Condition("only_for", {"require": text}, nas, asks=True)
        yield Condition("only_for and a Task", {"task": Task(requirement=text)}, nas, asks=True)
    for text in ("rack=n", "node.name=na*", "backup!=false", "(backup, hipaa) | bays>=8"):
        yield Condition("only_for", {"require": text}, nas)
        yield Condition("only_for and a Task", {"task": Task(requirement=text)}, nas)
    yield Condition("only_for and a node", {"node": "nas"}, nas, asks=True)
    yield Condition("only_for and a preference", {"options": {"prefer": [{"requirement": "backup"}]}})


CONDITIONS = [*requirements(), *amounts(), *model_and_tool_conditions(), *nodes(), *closed_nodes(), *groups()]
