"""Grants, refusals and streams of real agents are as the served OpenAPI document says."""

import contextlib
import http.client
import json
import socket

import jsonschema

from tests.system.conftest import PATIENCE, wait_for_cluster

LABELS = {"gpu_nvidia": True, "gpu_count": 1, "gpu_vram_mb": 24576, "ram_mb": 65536, "cpu_count": 8}
ON_BOX = {"gpus": 1, "node": "box"}
# The arguments of each route that claims, and the field that tells a grant from a refusal.
CLAIMING = {
    "claim": (ON_BOX, "granted"),
    "claim-held": (ON_BOX, "granted"),
    "reserve": ({"gpus": 1}, "ok"),
    "reserve-held": ({"gpus": 1}, "ok"),
    "place-claim": ({"task": "train on 1 gpu"}, "claim"),
}


class Caller(contextlib.ExitStack):
    """Calls an agent, and keeps each stream open until `close`."""

    def __init__(self, agent):
        super().__init__()
        self.socket = str(agent.socket.with_suffix(".http.sock"))
        self.document = json.load(self.request("GET", "/v1/openapi.json"))
        self.called = set()

    def request(self, method, path, body=None):
        connection = http.client.HTTPConnection("localhost")
        self.callback(connection.close)
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(PATIENCE)
        connection.sock.connect(self.socket)
        connection.request(method, path, body)
        return self.enter_context(connection.getresponse())

    def valid_line(self, route, **arguments):
        """Returns the first line of the response."""
        ((method, operation),) = self.document["paths"][path := f"/v1/{route}"].items()
        response = self.request(method.upper(), path, json.dumps(arguments) if arguments else None)
        answer = json.loads(response.readline())
        assert response.status == 200, answer
        schema = operation["responses"]["200"]["content"][response.headers.get_content_type()]["schema"]
        jsonschema.Draft202012Validator({**schema, "components": self.document["components"]}).validate(answer)
        self.called.add(path)
        return answer


def test_grants_refusals_and_first_stream_messages_match_the_openapi_schema(agents, eventually):
    box = agents("box", labels=LABELS).start().ready()
    desk = agents("desk", gossip={"seeds": [box.address]}).start().ready()
    wait_for_cluster([box, desk])
    for agent in (desk, box):
        with Caller(agent) as caller:
            for route, (arguments, outcome) in CLAIMING.items():
                eventually(lambda agent=agent: agent.call("find", {"gpus": 1})["nodes"], "a free GPU")
                assert caller.valid_line(route, claim_id=route, **arguments)[outcome], route
                assert not caller.valid_line(route, claim_id="refused", **arguments)[outcome], route
                agent.call("release", {"claim_id": route, "node": "box"})
                caller.close()

    with caller:
        fence = caller.valid_line("claim", claim_id="kept", gpus=1)["fence"]
        assert "waiting" in caller.valid_line("reserve-held", claim_id="waiter", gpus=1, wait_s=True)
        for claim_id, field in (("kept", "renewed_s"), ("unknown", "lost")):
            assert field in caller.valid_line("keep", claims=[{"claim_id": claim_id, "node": "box", "fence": fence}])
        caller.valid_line("publish-runtime", runtime="embed", instance="one", handle="here", claim_id="kept")
        caller.valid_line("watch")
        caller.valid_line("replicate")
    streams = {path for path, item in caller.document["paths"].items() if "x-shoal-each-line" in str(item)}
    assert streams <= caller.called
