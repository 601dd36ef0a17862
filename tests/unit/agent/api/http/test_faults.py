import json

import pytest
from shoal.agent.api.http.faults import HttpFault, encode_problem_details, error_to_http_fault, http_status_for_error
from shoal.agent.errors import BadRequirement, Busy, ShoalError, UnknownNode, from_wire


def test_every_error_kind_maps_to_a_4xx_or_5xx_status():
    for kind in ShoalError.by_kind.values():
        assert 400 <= http_status_for_error(kind) < 600, kind


@pytest.mark.parametrize(
    ("kind", "status"),
    [
        ("bad-argument", 400), ("bad-requirement", 400), ("usage", 400), ("unknown-call", 404), ("unknown-node", 404),
        ("no-permission", 403), ("refused", 409), ("busy", 503), ("try-again", 503), ("deadline", 504),
        ("internal", 500), ("state-unusable", 503), ("cancelled", 503),
    ],
)  # fmt: skip
def test_error_kinds_map_to_the_expected_http_statuses(kind, status):
    assert http_status_for_error(ShoalError.by_kind[kind]) == status


def test_a_problem_document_has_the_fields_of_a_socket_error():
    error = BadRequirement("no good", hint="write it so", column=3, path="requirement")
    body = json.loads(encode_problem_details(error_to_http_fault(error)))
    assert body == {
        "type": "urn:shoal:error:bad-requirement",
        "title": "bad requirement",
        "status": 400,
        "detail": "no good",
        "kind": "bad-requirement",
        "hint": "write it so",
        "column": 3,
        "path": "requirement",
    }
    again = from_wire({"kind": body["kind"], "msg": body["detail"], "hint": body["hint"]})
    assert type(again) is BadRequirement


def test_retry_delay_of_an_error_is_sent_as_a_retry_after_header():
    assert error_to_http_fault(Busy("full", retry_ms=1000)).headers == {"retry-after": "1"}
    assert error_to_http_fault(UnknownNode("none")).headers == {}
    assert isinstance(error_to_http_fault(Busy("full")), HttpFault)
