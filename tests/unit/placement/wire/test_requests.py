import pytest
from shoal.capabilities.requirement.requirement import PlacementRequirement
from shoal.capabilities.values.errors import ValueRefused
from shoal.placement import (
    AntiAffinity,
    OptionRefused,
    Pick,
    Policy,
    RankPolicy,
    ScorePolicy,
    Spread,
    Task,
)
from shoal.placement.wire.requests import (
    check_memory_mb,
    options_from_map,
    policy_from_map,
    task_from_map,
)

GPU = PlacementRequirement().is_true("gpu_nvidia")


def test_a_task_parsed_from_a_map_gets_the_workload_class_inferred_from_its_description():
    task = task_from_map(
        {
            "description": "run a 7b model",
            "required_tools": ["git"],
            "min_free_ram_mb": "4.5GiB",
            "preferred_backends": ["mlx"],
            "requirement": "gpu_nvidia",
        }
    )
    assert task == Task(
        description="run a 7b model",
        workload_class="local-llm-inference",
        required_tools=("git",),
        min_free_ram_mb=4608,
        preferred_backends=("mlx",),
        requirement=GPU,
    )


def test_an_explicit_workload_class_or_infer_false_overrides_inference():
    assert task_from_map({"description": "go test", "workload_class": "batch-script"}).workload_class == "batch-script"
    literal = task_from_map({"description": "go test", "infer": False})
    assert literal == Task(description="go test")


@pytest.mark.parametrize(
    ("given", "field", "message"),
    [
        ([], "", "a map"),
        ({"required_tool": ["git"]}, "required_tool", "did you mean required_tools?"),
        ({"required_tools": "git"}, "required_tools", "a list"),
        ({"required_tools": ["git", 3]}, "required_tools[1]", "a non-empty name"),
        ({"required_tools": ["git", " "]}, "required_tools[1]", "a non-empty name of at most"),
        ({"preferred_backends": [""]}, "preferred_backends[0]", "a non-empty name of at most"),
        ({"required_tools": ["x" * 1025]}, "required_tools[0]", "a non-empty name of at most 1024"),
        ({"min_free_ram_mb": -1}, "min_free_ram_mb", "a whole number"),
        ({"min_free_ram_mb": True}, "min_free_ram_mb", "a whole number"),
        ({"min_free_ram_mb": "4 apples"}, "min_free_ram_mb", "an amount such as"),
        ({"min_free_ram_mb": "4K"}, "min_free_ram_mb", "did you mean 4MiB or 4GiB?"),
        ({"min_free_ram_mb": "4"}, "min_free_ram_mb", "an amount with its unit, such as 4GiB"),
        ({"context_tokens": 1.5}, "context_tokens", "a whole number"),
        ({"prefers_turboquant": 1}, "prefers_turboquant", "true or false"),
        ({"requirement": "gpu_nvidia,,"}, "requirement", "a valid requirement"),
        ({"requirement": [["nonsense"]]}, "requirement", "a valid requirement"),
        ({7: "x"}, "", "keys that are text"),
        ({"x": 7}, "x", "one of description"),
    ],
)
def test_an_invalid_task_is_refused_with_the_field_name(given, field, message):
    with pytest.raises(ValueRefused, match="expected") as refused:
        task_from_map(given)
    assert refused.value.path == field
    assert message in str(refused.value)


@pytest.mark.parametrize("option", [Spread, AntiAffinity])
def test_spread_and_anti_affinity_refuse_an_empty_label(option):
    with pytest.raises(OptionRefused, match="expected a key of at most"):
        option(label="")


def test_count_strict_avoid_topology_preference_and_pick_options_are_parsed_from_a_map():
    options = options_from_map(
        {
            "count": 3,
            "strict": True,
            "avoid": ["a"],
            "anti_affinity": {"label": "rack", "apart_from": ["b"]},
            "spread": {"label": "zone", "max_skew": 2, "placed": ["c"]},
            "prefer": [{"requirement": "gpu_nvidia", "weight": -3}, {"requirement": "zone=a"}],
            "prefer_local": 10,
            "fallbacks": ["gpu_nvidia", GPU.to_wire()],
            "seed": 1 << 63,
            "pick": "two_choices",
        }
    )
    assert (options.count, options.strict, options.avoid, options.prefer_local) == (3, True, ("a",), 10)
    assert (options.spread.max_skew, options.spread.placed, options.anti_affinity.apart_from) == (2, ("c",), ("b",))
    assert [wish.weight for wish in options.prefer] == [-3, 1]
    assert options.fallbacks == (GPU, GPU)
    assert (options.seed, options.pick) == (1 << 63, Pick.TWO_CHOICES)
    assert options_from_map({"count": None, "key": "job-1"}).key == "job-1"


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"count": 0}, "count"),
        ({"spread": {}}, "spread.label"),
        ({"spread": {"label": ""}}, "spread.label"),
        ({"anti_affinity": {"label": "a b"}}, "anti_affinity.label"),
        ({"anti_affinity": {"label": "zone", "apart_from": [""]}}, "anti_affinity.apart_from[0]"),
        ({"avoid": ["a", ""]}, "avoid[1]"),
        ({"spread": {"label": "zone", "skew": 1}}, "spread.skew"),
        ({"prefer": [{"weight": 1}]}, "prefer[0].requirement"),
        ({"prefer": [{"requirement": "a", "weight": 0}]}, "prefer"),
        ({"pick": "worst"}, "pick"),
        ({"key": ""}, "key"),
        ({"key": "a", "pick": "spread"}, "key"),
        ({"key": "a", "prefer_local": 1}, "key"),
        ({"fallbacks": ["a"] * 9}, "fallbacks"),
    ],
)
def test_invalid_options_are_refused_with_the_field_name(given, field):
    with pytest.raises(ValueRefused) as refused:
        options_from_map(given)
    assert refused.value.path == field


def test_a_policy_map_selects_presets_by_name_and_disables_individual_rules():
    assert policy_from_map({}) == Policy.agent
    policy = policy_from_map({"rank": "exact", "score": "documented", "without": ["thermal_guard", "warmth"]})
    assert policy.score == ScorePolicy.documented
    assert policy.rank == RankPolicy(warmth=False)
    assert not policy.filter.thermal_guard
    with pytest.raises(ValueRefused, match="did you mean skew"):
        policy_from_map({"without": ["skews"]})
    with pytest.raises(ValueRefused, match="one of exact, banded"):
        policy_from_map({"rank": "other"})


def test_a_superscript_digit_is_refused_as_a_memory_amount():
    with pytest.raises(ValueRefused):
        check_memory_mb("²", "memory")


def test_a_contradictory_requirement_is_refused_in_both_text_and_wire_form():
    asked = PlacementRequirement().min_int("ram_mb", 8).max_int("ram_mb", 4)
    for form in (str(asked), asked.to_wire()):
        with pytest.raises(ValueRefused, match="ram_mb"):
            task_from_map({"requirement": form}, "task")
