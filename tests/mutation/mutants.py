"""Makes mutants with the operators of cosmic-ray, and draws a fair sample of them."""

import difflib
import tomllib
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from random import Random

from cosmic_ray.ast import Visitor, ast_nodes, get_ast
from cosmic_ray.operators.provider import OperatorProvider

# The slips that people make. Most other replacements raise TypeError wherever they run (`+` to `>>`), which shows only
# that the line ran, or they change nothing (`==` to `is`).
OPERATORS = [
    *(f"ReplaceBinaryOperator_{pair}" for pair in ("Add_Sub", "Sub_Add", "Mul_Div", "Div_Mul", "FloorDiv_Mul")),
    *(f"ReplaceBinaryOperator_{pair}" for pair in ("Mod_FloorDiv", "Pow_Mul", "BitOr_BitAnd", "BitAnd_BitOr")),
    *(f"ReplaceComparisonOperator_{pair}" for pair in ("Eq_NotEq", "NotEq_Eq", "Is_IsNot", "IsNot_Is")),
    *(f"ReplaceComparisonOperator_{pair}" for pair in ("Lt_LtE", "LtE_Lt", "Gt_GtE", "GtE_Gt")),
    *(f"ReplaceComparisonOperator_{pair}" for pair in ("Lt_GtE", "LtE_Gt", "Gt_LtE", "GtE_Lt")),
    *("ReplaceUnaryOperator_Delete_Not", "ReplaceUnaryOperator_Delete_USub", "AddNot"),
    *("ReplaceTrueWithFalse", "ReplaceFalseWithTrue", "ReplaceAndWithOr", "ReplaceOrWithAnd"),
    *("ReplaceBreakWithContinue", "ReplaceContinueWithBreak", "ZeroIterationForLoop"),
    *("ExceptionReplacer", "NumberReplacer", "RemoveDecorator"),
]
EQUIVALENT = Path(__file__).with_name("equivalent.toml")


@dataclass(frozen=True)
class Mutant:
    path: str
    line: int
    original: str
    mutated: str

    def changes(self):
        """Returns the lines of a diff, without its head and context."""
        lines = difflib.unified_diff(self.original.splitlines(), self.mutated.splitlines(), lineterm="", n=0)
        return list(lines)[3:]

    def diff(self):
        lines = difflib.unified_diff(self.original.splitlines(), self.mutated.splitlines(), lineterm="", n=2)
        return "\n".join(list(lines)[3:])

    def is_listed_as_equivalent(self):
        def bare(lines):
            return ["".join(line.split()) for line in lines]

        listed = tomllib.loads(EQUIVALENT.read_text()).get(self.path, ())
        return any(bare(entry["diff"].strip().splitlines()) == bare(self.changes()) for entry in listed)


class _DropCondition:
    """An operator that the library lacks: `a and b` becomes `a`, or `b`. The same goes for `or`."""

    def mutation_positions(self, node):
        if node.type in ("and_test", "or_test"):
            for condition in node.children[::2]:  # the keywords stand between them
                yield condition.start_pos, condition.end_pos

    def mutate(self, node, index):
        if index == 0:
            node.children[2].get_first_leaf().prefix = node.get_first_leaf().prefix
            del node.children[:2]
        else:
            del node.children[2 * index - 1 : 2 * index + 1]
        return node


class _Replacer(Visitor):
    def __init__(self, operator, target, index):
        self._operator, self._target, self._index = operator, target, index

    def visit(self, node):
        return self._operator.mutate(node, self._index) if node is self._target else node


def _never_runs(node):
    """Returns True in an annotation, and under `if TYPE_CHECKING`. No operator changes a string or a docstring."""
    while node is not None:
        before = node.get_previous_sibling() if node.parent else None
        if before == "->" or (before == ":" and node.parent.type in ("tfpdef", "annassign")):
            return True
        if node.type == "if_stmt" and node.children[1].get_code().endswith("TYPE_CHECKING"):
            return True
        node = node.parent
    return False


def _marks_keywords(node):
    """Returns True for the `*` of a signature, which the library takes for a multiplication."""
    return node == "*" and node.parent.type == "parameters"


def _places(source):
    """Returns the possible changes by their span in the source: (operator, number of the node, index)."""
    operators = [_DropCondition(), *(OperatorProvider()[name]() for name in OPERATORS)]
    places = defaultdict(list)
    for number, node in enumerate(ast_nodes(get_ast(source))):
        for operator in operators:
            for index, span in enumerate(operator.mutation_positions(node)):
                if not _never_runs(node) and not _marks_keywords(node):
                    places[span].append((operator, number, index))
    return places


def _mutated(source, operator, number, index):
    tree = get_ast(source)
    code = _Replacer(operator, list(ast_nodes(tree))[number], index).walk(tree).get_code()
    # The library's name is not defined in the module, so that any exception would become a NameError.
    return code.replace("CosmicRayTestingException", "FloatingPointError")


def drawn(tree, targets, seed):
    """Yields mutants in a seeded order. Each place in the code comes once, however many replacements it has.

    `targets` are pairs of a file and a line or None. A single line gets all its replacements.
    """
    chance, choices = Random(seed), []
    for path, only_line in targets:
        source = (tree / path).read_text()
        for ((line, _), _), changes in _places(source).items():
            if only_line is None:
                choices.append((path, line, source, chance.choice(changes)))
            elif only_line == line:
                choices += [(path, line, source, change) for change in changes]
    chance.shuffle(choices)
    for path, line, source, change in choices:
        yield Mutant(path, line, source, _mutated(source, *change))
