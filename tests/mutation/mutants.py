"""Generates mutants (source files with one small deliberate bug) with cosmic-ray, and samples them at random."""

import difflib
import tomllib
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from random import Random

from cosmic_ray.ast import Visitor, ast_nodes, get_ast
from cosmic_ray.operators.provider import OperatorProvider

# The cosmic-ray mutation operators that resemble real programming mistakes. Most other operators are useless: they
# either change nothing (`==` to `is`), or raise TypeError whenever the line runs (`+` to `>>`).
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
    """A source file with one deliberate bug on `line`. `original` and `mutated` each hold the whole file's text."""

    path: str
    line: int
    original: str
    mutated: str

    def changes(self):
        """Returns the removed and added lines of the mutation's unified diff, without the header and context lines."""
        lines = difflib.unified_diff(self.original.splitlines(), self.mutated.splitlines(), lineterm="", n=0)
        return list(lines)[3:]

    def diff(self):
        lines = difflib.unified_diff(self.original.splitlines(), self.mutated.splitlines(), lineterm="", n=2)
        return "\n".join(list(lines)[3:])

    def is_listed_as_equivalent(self):
        """Returns True if `equivalent.toml` lists this mutation as one that cannot change the program's behaviour."""

        def strip_whitespace(lines):
            return ["".join(line.split()) for line in lines]

        entries = tomllib.loads(EQUIVALENT.read_text()).get(self.path, ())
        return any(
            strip_whitespace(entry["diff"].strip().splitlines()) == strip_whitespace(self.changes())
            for entry in entries
        )


class _DropCondition:
    """A mutation operator that drops one operand of `and` or `or`, so that `a and b` becomes `a` or becomes `b`.

    cosmic-ray has no such operator.
    """

    def mutation_positions(self, node):
        if node.type in ("and_test", "or_test"):
            # Take every second child, because the operands alternate with the keywords `and` or `or`.
            for condition in node.children[::2]:
                yield condition.start_pos, condition.end_pos

    def mutate(self, node, index):
        if index == 0:
            node.children[2].get_first_leaf().prefix = node.get_first_leaf().prefix
            del node.children[:2]
        else:
            del node.children[2 * index - 1 : 2 * index + 1]
        return node


class _SingleNodeMutator(Visitor):
    """Walks a syntax tree, and applies a mutation operator to the node `target` only."""

    def __init__(self, operator, target, index):
        self._operator, self._target, self._index = operator, target, index

    def visit(self, node):
        return self._operator.mutate(node, self._index) if node is self._target else node


def _is_only_for_type_checking(node):
    """Returns True if the syntax node is inside a type annotation or an `if TYPE_CHECKING` block.

    Docstrings need no such check, because no mutation operator changes a string.
    """
    while node is not None:
        before = node.get_previous_sibling() if node.parent else None
        if before == "->" or (before == ":" and node.parent.type in ("tfpdef", "annassign")):
            return True
        if node.type == "if_stmt" and node.children[1].get_code().endswith("TYPE_CHECKING"):
            return True
        node = node.parent
    return False


def _is_keyword_only_marker(node):
    """Returns True for the bare `*` in a function's signature, which cosmic-ray mistakes for a multiplication."""
    return node == "*" and node.parent.type == "parameters"


def _find_possible_mutations(source):
    """Returns all possible mutations of the source code, as a dict from a span of text to the mutations of that span.

    Each mutation is a tuple of three values:

    - the mutation operator, such as "replace `<` by `<=`";
    - the index of the syntax tree node to change;
    - which variant to use, if the operator can change that node in several ways.
    """
    operators = [_DropCondition(), *(OperatorProvider()[name]() for name in OPERATORS)]
    places = defaultdict(list)
    for number, node in enumerate(ast_nodes(get_ast(source))):
        for operator in operators:
            for index, span in enumerate(operator.mutation_positions(node)):
                if not _is_only_for_type_checking(node) and not _is_keyword_only_marker(node):
                    places[span].append((operator, number, index))
    return places


def _apply_mutation(source, operator, number, index):
    tree = get_ast(source)
    code = _SingleNodeMutator(operator, list(ast_nodes(tree))[number], index).walk(tree).get_code()
    # To disable an `except` clause, cosmic-ray makes it catch `CosmicRayTestingException`. That name is undefined in
    # the mutated module, and would cause a NameError. Use a built-in exception that hardly ever occurs instead.
    return code.replace("CosmicRayTestingException", "FloatingPointError")


def sample_mutants(tree, targets, seed):
    """Yields mutants of files under the folder `tree`, in a random order that `seed` determines.

    `targets` are pairs of a file's path and a line number or None. For a whole file, each mutable expression gives one
    mutant, chosen at random. For a single line, all possible mutants are yielded.
    """
    random = Random(seed)
    selected = []
    for path, only_line in targets:
        source = (tree / path).read_text()
        for (start_position, _), mutations in _find_possible_mutations(source).items():
            line, _ = start_position
            if only_line is None:
                selected.append((path, line, source, random.choice(mutations)))
            elif only_line == line:
                selected += [(path, line, source, mutation) for mutation in mutations]
    random.shuffle(selected)
    for path, line, source, mutation in selected:
        yield Mutant(path, line, source, _apply_mutation(source, *mutation))
