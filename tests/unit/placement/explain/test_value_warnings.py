"""Every call warns about terms that cannot be meant or that misjudge a known node, and about nothing else."""

from unittest import mock

import pytest
from shoal.capabilities import PlacementRequirement, parse_requirement
from shoal.capabilities.language.selector import parse_selector
from shoal.placement import AntiAffinity, Options, Preference, Spread, View
from shoal.placement.explain import value_warnings as module
from shoal.placement.explain.value_warnings import value_warnings
from shoal.placement.explain.warnings import likely_mistake_warnings
from shoal.placement.find import nodes_that_satisfy

ANY = PlacementRequirement()


@pytest.fixture
def view(node):
    first = {"nvidia_driver": "550.54.15", "rack": 7, "row": 1, "app": "1.10", "scratch_mb": 100}
    return View.of([node("a", first), node("b", {"nvidia_driver": "535.183.01", "rack": "7", "row": "2"})])


@pytest.mark.parametrize(
    ("wanted", "said"),
    [
        (parse_requirement("ram_mb>=128"), "means 128 MiB; write ram_mb>=128GB"),
        (parse_requirement("zone=a | gpu[vram_mb>=80]"), "means 80 MiB"),
        (ANY.min_int("cuda", 13), "the Int 13 means version 0.13 of cuda"),
        (parse_selector("cuda>12"), "the Int 13 means version 0.13 of cuda"),
        (parse_requirement("cuda>=120"), "did you mean cuda>=12.0?"),
        (parse_requirement("cuda>=12040"), "means version 120.40"),
        (parse_requirement("gpu_compute_capability>=90"), "no compute capability 90; did you mean 9.0?"),
        (parse_requirement("gpu[compute<90]"), "no compute capability 90"),
        (parse_requirement("nvidia_driver<=550.54"), "leaves out 550.54.15; write nvidia_driver<550.55"),
        (parse_requirement("nvidia_driver 535..550"), "leaves out 550.54.15; write nvidia_driver<551"),
    ],
)
def test_a_mistaken_value_gets_the_same_warning_in_a_requirement_fallback_or_preference(view, wanted, said):
    (warning,) = value_warnings(view, wanted, Options())
    assert said in warning
    assert warning in likely_mistake_warnings(view, wanted)
    assert value_warnings(view, wanted, Options(fallbacks=(wanted,))) == (warning,)
    assert value_warnings(view, None, Options(prefer=(Preference(requirement=wanted),))) == (warning,)


@pytest.mark.parametrize(
    "text",
    [
        "ram_mb>=128MiB, gpu[vram_mb 100MiB..1GiB]",
        "ram_mb>=512, gpu_vram_mb>=1, swap_mb>=128, scratch_mb>=32",
        "cuda>=12.4, cuda<99, gpu_compute_capability>0, gpu_compute_capability<=12.0",
        "nvidia_driver<=550.54.15 | nvidia_driver<550.54 | nvidia_driver<=570",
        "nvidia_driver<=550.54 | nvidia_driver=550.54",
        "app>=v1.9, zoone=a, row=1",
    ],
)
def test_a_correct_requirement_gets_no_warning_even_after_being_formatted_and_reparsed(view, text):
    for wanted in (parse_requirement(text), parse_requirement(str(parse_requirement(text)))):
        assert value_warnings(view, wanted, Options(spread=Spread(label="row"))) == ()


@pytest.mark.parametrize(
    "options",
    [Options(same=("rack",)), Options(spread=Spread(label="rack")), Options(anti_affinity=AntiAffinity(label="rack"))],
)
def test_a_topology_option_warns_while_its_label_has_one_value_in_two_types(view, options):
    (warning,) = value_warnings(view, None, options)
    assert 'rack=7 and rack="7"' in warning
    assert likely_mistake_warnings(view, None, options) == (warning,)
    assert value_warnings(view.remove(view.named("b").node_id), None, options) == ()


@pytest.mark.parametrize(
    ("key", "label"),
    [
        ("cuda.driver.major", "nvidia_driver"),
        ("cuda.runtime-version.minor", "cuda"),
        ("gpu.compute.major", "gpu_compute_capability"),
    ],
)
def test_an_nvidia_com_version_label_gets_a_hint_to_the_equivalent_builtin_label(view, key, label):
    (warning,) = likely_mistake_warnings(view, parse_selector(f"nvidia.com/{key}>5"))
    assert warning.endswith(f"did you mean {label}?")


@pytest.fixture
def priced(node):
    first = {"price": "1.5", "latency_ms": "0.8", "latency": "12ms", "nvidia_driver": "550.54.15", "cuda": 1202}
    return View.of([node("a", first), node("b", {"price": 2, "latency_ms": 5, "usd_per_hour": 1, "cuda": 1300})])


@pytest.mark.parametrize("text", ["price<50c", "latency<1s", "not usd_per_hour<9/day", "usd_per_hour<9eur"])
def test_a_unit_that_cannot_be_converted_gets_a_warning(priced, text):
    wanted = parse_requirement(text)
    (warning,) = value_warnings(priced, wanted, Options())
    assert "cannot be converted" in warning
    assert likely_mistake_warnings(priced, wanted) == (warning,)


@pytest.mark.parametrize(
    ("wanted", "said"),
    [
        (ANY.min_int("price", 1), "misses 1.5, because it compares only Ints; write price>=1"),
        (ANY.max_int("latency_ms", 50), "misses 0.8"),
        (ANY.equals("nvidia_driver", "550"), "write the requirement nvidia_driver=550 for the series"),
        (ANY.not_one_of("nvidia_driver", ["550"]), "matches 550.54.15"),
        (parse_requirement("nvidia_driver>550"), "matches 550.54.15; write nvidia_driver>=v551"),
    ],
)
def test_a_comparison_that_unexpectedly_misses_a_nodes_value_gets_a_warning(priced, wanted, said):
    (warning,) = value_warnings(priced, wanted, Options())
    assert said in warning
    assert warning in likely_mistake_warnings(priced, wanted)


def test_correct_values_and_units_get_no_warning(priced):
    sound = "price<0.5/h, price<2usd, latency_ms<1s, latency<20ms, usd_per_hour<2/h, nvidia_driver>535, price>=int(2)"
    assert value_warnings(priced, parse_requirement(sound).equals("nvidia_driver", "550.54.15"), Options()) == ()


def test_a_bare_major_version_gets_a_warning_where_it_seems_to_mean_all_minor_versions(priced):
    for text in ("cuda!=12", "not cuda = 12", "cuda in (11, 12)", "cuda>12", "cuda<=12, a", "cuda 11..12"):
        (warning,) = value_warnings(priced, parse_requirement(text), Options())
        assert "12 means only cuda 12.0, not 12.2" in warning
    for text in ("cuda!=12.0", "cuda>=12", "cuda<12", "cuda=13", "cuda=12,4", "cuda 12..13", 'a="cuda=12"'):
        assert value_warnings(priced, parse_requirement(text), Options()) == ()


def warnings_of(view, text):
    return value_warnings(view, parse_requirement(text), Options())


def view_with(node, key, *values):
    return View.of([node(f"n{at}", {key: value}) for at, value in enumerate(values)])


@pytest.mark.parametrize(
    ("text", "key", "values", "said"),
    [
        ("score>=0.3", "score", ["0.25"], "matches 0.25; write score>=number(0.3)"),
        ("app>=0.9", "app", ["0.10"], "app>=v0.9 for a version"),
        ("!battery", "zone", ["a"], "battery is a changing measurement"),
        ("roles=web", "roles", ["web,db"], "roles is compared as a whole, also where it is 'web,db'"),
        ("roles not in (db)", "roles", ["web, db"], "roles is compared as a whole"),
        ("type=batch|web", "type", ["web"], "after |, web is read as a label"),
        ("gpu_name!=T4", "gpu_name", ["Tesla T4"], "compares the whole name"),
        ("arch not in (aarch64)", "arch", ["arm64"], "arch is never 'aarch64'"),
        ("rack=5", "rack", ["5"], "rack is Str on every node"),
        ("spot=yes", "spot", [True], "spot is Bool on every node"),
        ("spot", "spot", ["no"], "counts as true"),
        ("price<=2", "price", ["$0.45"], "cannot compare"),
        ("node.state=up", "zone", ["a"], "there is no state 'up'"),
    ],
)
def test_a_condition_that_mismatches_a_node_or_is_implausible_gets_a_warning(node, text, key, values, said):
    view = view_with(node, key, *values)
    (warning,) = warnings_of(view, text)
    assert said in warning
    assert warning in likely_mistake_warnings(view, parse_requirement(text))


@pytest.mark.parametrize(
    ("text", "key", "values"),
    [
        ("!maintenance", "zone", ["a"]),
        ("has(spot)", "spot", [False]),
        ("rack not in (5)", "rack", ["r1"]),
        ("price<=2", "price", ["free"]),
        ("l3_cache_mb>=32", "l3_cache_mb", [256]),
        ("tier=gold | spare", "tier", ["gold"]),
        ("tpu[]", "zone", ["a"]),
    ],
)
def test_only_the_thorough_requirement_check_reports_minor_hints(node, text, key, values):
    view = view_with(node, key, *values)
    assert warnings_of(view, text) == ()
    assert likely_mistake_warnings(view, parse_requirement(text))


@pytest.mark.parametrize("label", ["web,db", "db,web", "db, web, cache"])
@pytest.mark.parametrize(("text", "matches"), [("roles=web", 1), ("roles!=web", 0)])
def test_the_suggested_fix_for_a_comma_separated_label_matches_by_item_without_a_warning(node, label, text, matches):
    view = view_with(node, "roles", label)
    advice = warnings_of(view, text)[0].partition("did you mean ")[2].removesuffix("?")
    assert warnings_of(view, advice) == ()
    assert len(list(nodes_that_satisfy(view, parse_requirement(advice), now=0))) == matches


@pytest.mark.parametrize(
    ("ambiguous", "sound"),
    [
        ("app>=1.9", "app>=v1.9"),
        ("not app<1.9", "not app<v1.9"),
        ("ram_mb>=128", "ram_mb>=128MiB"),
        ("gpu[vram_mb>=80]", "gpu[vram_mb>=80MiB]"),
        ("cuda!=12", "cuda!=12.0"),
    ],
)
def test_the_warning_cache_distinguishes_equal_requirements_that_are_spelled_differently(node, ambiguous, sound):
    view = View.of([node("a", {"app": "1.10", "cuda": 1202})])
    assert parse_requirement(ambiguous) == parse_requirement(sound)
    assert [len(warnings_of(view, text)) for text in (ambiguous, sound, ambiguous, sound)] == [1, 0, 1, 0]


def test_cached_warnings_are_recomputed_only_after_the_queried_label_changes(node):
    wanted = parse_requirement("changing=1")
    view = View.of([node("a", {"changing": 1})])
    with mock.patch.object(module, "review_without_hints", wraps=module.review_without_hints) as review:
        assert value_warnings(view, wanted, Options()) == ()
        view = view.replace(node("a", {"changing": 1, "other": 2}))
        assert value_warnings(view, wanted, Options()) == warnings_of(view, "changing=1") == ()
        assert review.call_count == 1
    assert value_warnings(view.replace(node("a", {"changing": True})), wanted, Options())


def test_requirement_check_finds_one_wrongly_matched_node_among_200(node):
    view = view_with(node, "score", *(f"{at}.5" for at in range(1, 200)), "0.25")
    (warning,) = warnings_of(view, "score>=0.3")
    assert warning in likely_mistake_warnings(view, parse_requirement("score>=0.3"), max_records=0)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("cores", "does not rank nodes"),
        ("b", "did you mean node.name=b?"),
        ("node.name in (b, gone)", "names 'gone', but no known node"),
        *((sound, None) for sound in ("cores>=16", "ssd", "disks", "cuda", "cached", "node.name=b", "node.name=c*")),
    ],
)
def test_a_preference_for_a_bare_numeric_label_or_an_unknown_node_gets_a_warning(node, text, said):
    small = node("a", {"cores": 8, "ssd": True, "disks": 0, "cuda": 1202})
    view = View.of([small, node("b", {"cores": 64, "disks": 2, "cuda": 1300})])
    options = Options(prefer=(Preference(requirement=parse_requirement(text)),))
    warnings = value_warnings(view, None, options)
    if said is None:
        assert warnings == ()
    else:
        assert likely_mistake_warnings(view, None, options) == warnings
        assert said in warnings[0]


def test_the_label_index_converts_units_when_a_label_has_many_distinct_values(node):
    view = View.of([node(f"n{at}", {"latency_ms": at * 10 if at else "2s"}) for at in range(200)])
    assert len(list(nodes_that_satisfy(view, parse_requirement("latency_ms>1.98s"), now=0))) == 2


@pytest.mark.parametrize(
    ("text", "label"),
    [
        ("disk_mbps>=1000", "disk_mbps=500MB/s"),
        ("disk_mbps>=1000Mb/s", "disk_mbps=500MB/s"),
        ("not price>number(2)", "price=1.2k/month"),
        ("usd_per_hour in (1, 5)", "usd_per_hour=5/day"),
    ],
)
def test_a_comparison_that_ignores_a_labels_unit_gets_a_warning_naming_the_label(node, text, label):
    key, value = label.split("=")
    view = View.of([node("a", {key: value}), node("b", {key: 2})])
    (warning,) = value_warnings(view, parse_requirement(text), Options())
    assert f"only the number of the label {label}," in warning


@pytest.mark.parametrize(
    ("text", "label"),
    [
        ("uplink_gbps>=10", "uplink_gbps=1000Mb/s"),
        ("disk_mbps>=400MB/s", "disk_mbps=500MB/s"),
        ("price<=2", "price=0.45/h"),
        ("usd_per_hour=5/h", "usd_per_hour=5/day"),
        ("latency<=20", "latency=12ms"),
    ],
)
def test_a_comparison_that_respects_a_labels_unit_gets_no_warning(node, text, label):
    key, value = label.split("=")
    assert value_warnings(View.of([node("a", {key: value})]), parse_requirement(text), Options()) == ()
