"""What the commands say about a node with `node.only_for`, or with less free space than `reserve.disk`."""

import subprocess
import sys

import pytest


def test_commands_show_the_only_for_restriction_of_a_node_and_the_label_to_require(agents, shoal):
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


@pytest.mark.root
@pytest.mark.skipif(sys.platform != "linux", reason="needs a mount namespace")
def test_a_node_is_cordoned_on_a_disk_with_free_space_but_no_inodes(agents, shoal, tmp_path):
    # The only inode is that of the file system's root.
    script = 'mount -t tmpfs -o size=1g,nr_inodes=1 none "$0"; exec "$@"'
    within = ("unshare", "--mount", "sh", "-ec", script, str(tmp_path))
    if subprocess.run([*within, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this container may not mount a tmpfs")
    box = agents("box", reserve={"disk": "1MiB"}, detect={"enabled": False, "disk_paths": [str(tmp_path)]})
    box.within = within
    assert "has run out of inodes; delete files" in shoal("show", agent=box.start().ready()).stdout
