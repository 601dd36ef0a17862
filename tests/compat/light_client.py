"""A program that uses `Client` with no other package than msgpack. Its argument is the socket of `gpu-box`."""

import sys


class OnlyMsgpack:
    """An import hook that hides all other installed packages."""

    @staticmethod
    def find_spec(name, *_):
        if name.partition(".")[0] not in {*sys.stdlib_module_names, "shoal", "msgpack"}:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


def ask(shoal):
    assert [node.name for node in shoal.find("gpu_nvidia", labels=["zone"])] == ["gpu-box"]
    assert [node.name for node in shoal.find(require="zone=east")] == ["plain"]
    assert [node.name for node in shoal.find(options={"avoid": ["plain"]})] == ["gpu-box"]
    assert {node.name for node in shoal.members()} == {"gpu-box", "plain"}
    assert shoal.show("plain").get("zone") == "east"
    assert shoal.status()["name"] == "gpu-box"
    assert shoal.wait(2, 60)
    assert str(shoal.explain("zone=north"))
    assert next(shoal.watch())
    for text in ("compile", "nightly build (debug)", "make CC=gcc", "cd .. && ls", "render frames 1..100"):
        assert shoal.place(text, explain="always").ok
        assert shoal.place({"description": text}, require="zone=east").node.name == "plain"
    assert shoal.place({"requirement": "gpu_nvidia | zone=east"}, require="zone=east").node.name == "plain"
    assert not shoal.place({"requirement": "zone=east"}, require="zone=west | gpu_nvidia").ok


def claim(shoal):
    with shoal.reserve(task="make CC=gcc", cpus=1, require="zone=east", wait=60, time="10m") as granted:
        assert granted.node == "plain"
        assert granted.claim_id in {row["claim_id"] for row in shoal.claims(all=True)}
    with shoal.reserve_group(2, strategy="strict_spread", cpus=1, options={"avoid": []}) as group:
        assert len({each.node for each in group}) == 2


if __name__ == "__main__":
    sys.meta_path.insert(0, OnlyMsgpack)
    from shoal.agent import Client

    with Client(sys.argv[1]) as client:
        ask(client)
        claim(client)
