import pytest
from shoal.agent.api.calls.table import api_for
from shoal.agent.api.http.faults import HttpFault
from shoal.agent.api.http.routes import Routes, format_allow_header

ROUTES = Routes(api_for(None).calls)


def find(method, path):
    route, texts = ROUTES.find_route(method, tuple(path.split("/")[1:]))
    return route.call.name, texts


@pytest.mark.parametrize(
    ("method", "path", "found"),
    [
        ("GET", "/v1/members", ("members", {})),
        ("HEAD", "/v1/members", ("members", {})),
        ("GET", "/v1/nodes/n1", ("show", {"node": "n1"})),
        ("GET", "/v1/find", ("find", {})),
        ("POST", "/v1/find", ("find", {})),
        ("POST", "/v1/place", ("place", {})),
        ("GET", "/v1/watch", ("watch", {})),
        ("GET", "/v1/labels", ("labels_list", {})),
        ("POST", "/v1/labels", ("labels_set", {})),
        ("DELETE", "/v1/labels/a,b", ("labels_unset", {"keys": "a,b"})),
        ("POST", "/v1/cordon", ("cordon", {})),
        ("POST", "/v1/drain", ("drain", {})),
        ("GET", "/v1/wait", ("wait", {})),
        ("GET", "/v1/keys", ("keys_list", {})),
    ],
)
def test_method_and_path_resolve_to_the_matching_api_call(method, path, found):
    assert find(method, path) == found


@pytest.mark.parametrize(
    "path",
    ["/", "/v1", "/v1/", "/v2/members", "/v1/members/", "/v1/nodes/", "/v1/nodes/a/b", "/v1//members", "/V1/members"],
)
def test_unknown_paths_are_not_found(path):
    with pytest.raises(HttpFault) as caught:
        find("GET", path)
    assert caught.value.status == 404


@pytest.mark.parametrize("path", ["/v1/member", "/v1/nodes"])
def test_mistyped_path_gets_a_hint_with_the_closest_path(path):
    with pytest.raises(HttpFault) as caught:
        find("GET", path)
    assert caught.value.error.hint == "did you mean /v1/members?"


@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        ("GET", "/v1/cordon", "POST, OPTIONS"),
        ("PUT", "/v1/labels", "GET, POST, HEAD, OPTIONS"),
        ("DELETE", "/v1/find", "GET, POST, HEAD, OPTIONS"),
        ("POST", "/v1/version", "GET, HEAD, OPTIONS"),
    ],
)
def test_unsupported_method_gets_405_with_an_allow_header(method, path, allowed):
    with pytest.raises(HttpFault) as caught:
        find(method, path)
    assert (caught.value.status, caught.value.headers) == (405, {"allow": allowed})


def test_every_api_call_has_a_route_and_no_two_routes_share_method_and_path():
    assert {route.call.name for route in ROUTES.routes} == {call.name for call in api_for(None).calls}
    ways = [(route.method, route.path) for route in ROUTES.routes]
    assert len(set(ways)) == len(ways)


def test_no_get_route_maps_to_a_call_that_writes():
    for route in ROUTES.routes:
        if route.method == "GET":
            assert not getattr(route.call, "writes", False), route.path


def test_allow_header_lists_each_method_once():
    assert format_allow_header(["GET", "GET", "POST"]) == "GET, POST, HEAD, OPTIONS"
