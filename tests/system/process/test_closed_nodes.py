"""What the commands say about a node with `node.only_for`, or with less free space than `reserve.disk`."""


def test_commands_show_only_for_and_say_what_to_require(agents, shoal):
    nas = agents("nas", node={"only_for": "backup"}, labels={"cpu_count": 4}).start().ready()
    for command in (["members"], ["show"]):
        assert "only for backup" in shoal(*command, agent=nas).stdout, command
    waited = shoal("wait", "--cpus=1", "--timeout=1s", agent=nas)
    assert waited.returncode
    assert "requires backup" in waited.stderr


def test_a_node_starts_cordoned_on_a_full_disk_and_commands_say_to_free_space(agents, shoal):
    box = agents("box", reserve={"disk": "900TiB"}).start().ready()
    for command in (["uncordon"], ["explain", "has(os)"], ["doctor"]):
        said = shoal(*command, agent=box).stdout
        assert f"{box.state} is too full; free up space" in " ".join(said.split()), command
        assert "shoal uncordon" not in said
