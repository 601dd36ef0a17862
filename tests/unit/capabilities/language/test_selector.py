import pytest
from hypothesis import given
from hypothesis import strategies as st
from shoal.capabilities import NodeCapabilities, RequirementSyntaxError, parse_requirement
from shoal.capabilities.language.selector import parse_selector
from shoal.capabilities.requirement.form_terms import FormTerm, Unquoted
from shoal.capabilities.requirement.requirement import PlacementRequirement
from shoal.capabilities.requirement.review import review
from shoal.capabilities.requirement.terms import Equals, HasLabel, LacksLabel, MaxInt, MinInt, NotOneOf, OneOf


def words(key, sign, *texts):
    return FormTerm(key, sign, map(Unquoted, texts))


@pytest.mark.parametrize(
    ("text", "terms"),
    [
        ("", []),
        (" ", []),
        ("environment=prod,tier!=frontend", [words("environment", "=", "prod"), words("tier", "not in", "frontend")]),
        ("environment in (production, qa)", [words("environment", "in", "production", "qa")]),
        ("tier notin (frontend,backend)", [words("tier", "not in", "frontend", "backend")]),
        ("app!=v1.2", [NotOneOf("app", ["v1.2"])]),
        ("partition,!spot", [HasLabel("partition"), LacksLabel("spot")]),
        ("os==linux", [Equals("os", "linux")]),
        ("x in (),y=,z in (,a)", [OneOf("x", [""]), Equals("y", ""), FormTerm("z", "in", ["", Unquoted("a")])]),
        ("rack=5", [OneOf("rack", ["5", 5])]),
        ("spot=true", [words("spot", "=", "true")]),
        ("gpu_count=2,gpu_nvidia=true,kernel=5", [Equals("gpu_count", 2), Equals("gpu_nvidia", True),
         Equals("kernel", "5")]),
        ("cuda=12.4", [Equals("cuda", 1204)]),
        ("shoal/gpu_count>1,shoal/gpu_count<4", [MinInt("gpu_count", 2), MaxInt("gpu_count", 3)]),
        ("tpm>-5", [MinInt("tpm", -4)]),
        ("kubernetes.io/arch=amd64,kubernetes.io/os in (linux)", [Equals("arch", "amd64"), OneOf("os", ["linux"])]),
        ("topology.kubernetes.io/zone=a", [words("topology.kubernetes.io/zone", "=", "a")]),
        ("in in (a),notin", [words("in", "in", "a"), HasLabel("notin")]),
    ],
)  # fmt: skip
def test_label_selector_is_parsed_with_kubernetes_semantics(text, terms):
    requirement = parse_selector(text)
    assert requirement == PlacementRequirement(terms)
    assert str(parse_requirement(str(requirement))) == str(requirement)


def test_selector_reads_cuda_and_other_names_of_an_architecture_as_a_requirement_does():
    node = NodeCapabilities({"cuda": 1204, "arch": "arm64"})
    texts = ["cuda>11", "cuda>12", "cuda=12", "cuda<13", "kubernetes.io/arch!=aarch64"]
    assert [node.satisfies(parse_selector(text)) for text in texts] == [True, False, True, True, False]


@pytest.mark.parametrize(
    ("text", "values", "matching"),
    [
        ("roles=web", ["web,db", "web", "db"], ["web,db", "web"]),
        ("roles!=web", ["web,db", "web", "db"], ["db"]),
        ("gpu_models notin (tesla-t4)", ["l4,tesla-t4", "l4"], ["l4"]),
        ("spot!=yes", [True, "yes", False], [False]),
        ("nvidia_driver>535", ["535.104.05", "550.54.15"], ["550.54.15"]),
        ("nvidia_driver<550", ["535.104.05", "550.54.15"], ["535.104.05"]),
        ("kernel=6.1", ["6.1", "6.1.2"], ["6.1"]),
    ],
)
def test_selector_reads_words_and_bounds_on_versions_as_a_requirement_does(text, values, matching):
    selector = parse_selector(text)
    (key,) = selector.label_keys
    assert [value for value in values if NodeCapabilities({key: value}).satisfies(selector)] == matching


def test_negated_selector_matches_a_node_without_the_label():
    bare, frontend = NodeCapabilities({}), NodeCapabilities({"tier": "frontend"})
    for text in ("tier!=frontend", "tier notin (frontend)", "!tier"):
        assert bare.satisfies(parse_selector(text))
        assert not frontend.satisfies(parse_selector(text))


@pytest.mark.parametrize(
    ("text", "column", "hint"),
    [
        ("a,", 3, "the terms of a selector are key"),
        (",a", 1, "the terms of a selector are key"),
        ("a b", 3, "the terms of a selector are key"),
        ("a>=5", 2, "write a requirement instead of --selector"),
        ("a=~x", 2, "write a requirement instead of --selector"),
        ("a>x", 3, "example: a>5"),
        ("a>", 3, "example: a>5"),
        ("a in (b", 8, "the terms of a selector are key"),
        ("a in b", 3, "the terms of a selector are key"),
        ('a="b"', 3, "no quotes"),
        ("a in ('b')", 7, "no quotes"),
        ("a=" + "b" * 64, 3, "at most 63"),
        ("1a=b", 1, "the terms of a selector are key"),
        ("!a=b", 3, "the terms of a selector are key"),
        ("a>9999999999999999999999", 3, "largest"),
        (",".join(["a"] * 600), 1, "remove some terms"),
        ("a=b" * 1_000_000, 1, "the terms of a selector are key"),
    ],
)  # fmt: skip
def test_selector_syntax_error_gives_the_column_and_a_hint(text, column, hint):
    with pytest.raises(RequirementSyntaxError) as refused:
        parse_selector(text)
    assert refused.value.column == column
    assert hint in refused.value.hint


TOKENS = st.sampled_from([*"ab=!<>(),-. '\"5", "in", "notin", " in (", "==", "true", "shoal/", "9" * 30, "é"])


@given(st.text(max_size=40) | st.lists(TOKENS, max_size=15).map("".join))
def test_arbitrary_selector_text_parses_or_raises_a_syntax_error_with_a_valid_column(text):
    requirement, error = None, None
    try:
        requirement = parse_selector(text)
    except RequirementSyntaxError as refused:
        error = refused
    if error is not None:
        assert 1 <= error.column <= len(text) + 1
        assert error.hint
    else:
        assert parse_requirement(str(requirement)) == requirement


@pytest.mark.parametrize(
    ("text", "matching"),
    [
        ("nvidia.com/gpu.present", "nvidia"),
        ("!nvidia.com/gpu.present", "amd cpu"),
        ("nvidia.com/gpu.present=true", "nvidia"),
        ("nvidia.com/gpu.count", "nvidia"),
        ("nvidia.com/gpu.count<3", "nvidia"),
        ("nvidia.com/gpu.count=2", "nvidia"),
        ("nvidia.com/gpu.count!=2", "amd cpu"),
    ],
)
def test_nvidia_selector_labels_exist_only_on_nodes_with_nvidia_gpus(text, matching):
    nodes = {"nvidia": (True, 2), "amd": (False, 2), "cpu": (False, 0)}
    records = {name: NodeCapabilities({"gpu_nvidia": has, "gpu_count": count}) for name, (has, count) in nodes.items()}
    assert [name for name, record in records.items() if record.satisfies(parse_selector(text))] == matching.split()


@pytest.mark.parametrize(
    ("text", "matching"), [("rack>5", [7, "7", "07", "10"]), ("rack<7", [5, "5"]), ("rack<1", []), ("rack>9", ["10"])]
)
def test_selector_bound_matches_integers_stored_as_int_or_string(text, matching):
    values = [5, 7, "5", "7", "07", "10", "7.5", "v7", "7-a", "top", "", True]
    selector = parse_selector(text)
    assert [value for value in values if NodeCapabilities({"rack": value}).satisfies(selector)] == matching
    assert (
        review(selector, [NodeCapabilities({"rack": 7})]) == review(selector, [NodeCapabilities({"rack": "7"})]) == ()
    )
