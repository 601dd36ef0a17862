"""An agent that cannot start ends at once, with the documented exit code and one clear line."""

import pytest


def refused(done, code):
    """Returns the error line, after checking that there is no other output except hints."""
    assert (done.returncode, done.stdout) == (code, "")
    line, *more = done.stderr.splitlines()
    assert line.startswith("shoal: ")
    assert all(rest.startswith("  hint: ") for rest in more), done.stderr
    return line


@pytest.fixture
def one(agents):
    return agents("one").start().ready()


def undisturbed(one):
    return one.process.poll() is None and one.status()["members"]["alive"] == 1


def test_second_agent_on_the_same_api_socket_exits_with_75(one, shoal, directory):
    line = refused(shoal("run", "--socket", one.socket, "--bind", "127.0.0.1:0"), 75)
    assert f"another agent (pid {one.process.pid})" in line
    assert str(one.socket) in line
    assert undisturbed(one)


def test_second_agent_on_the_same_gossip_port_exits_with_75(one, shoal, directory):
    done = shoal("run", "--socket", directory / "two.sock", "--bind", one.address)
    assert f"the gossip address {one.address} is in use" in refused(done, 75)
    assert not (directory / "two.sock").exists()
    assert undisturbed(one)


def test_second_agent_on_the_same_state_directory_exits_with_75(one, shoal, directory):
    generation = one.status()["generation"]
    done = shoal("run", "--socket", directory / "two.sock", "--bind", "127.0.0.1:0", "--state-dir", one.state)
    assert f"another agent uses the state directory {one.state}" in refused(done, 75)
    assert undisturbed(one)
    assert one.status()["generation"] == generation


def test_agent_serves_local_clients_while_its_bind_address_is_unavailable(agents, shoal, throughout):
    """DHCP may assign the address later. If the agent ended with 78, systemd would not start it again."""
    one = agents("one", gossip={"bind": "198.51.100.77:7931", "allow_plaintext": True}).start().ready()
    says = "the gossip address 198.51.100.77:7931 cannot be used: Cannot assign requested address"
    assert one.status()["unreachable"] == f"no gossip yet: {says}"
    one.call("labels_set", {"labels": {"rack": 7}})
    assert [row["name"] for row in one.call("find", {"requirement": "rack=7"})["nodes"]] == ["one"]
    assert says in shoal("join", "127.0.0.1:1", "--socket", one.socket).stderr
    assert says in shoal("doctor", "--socket", one.socket).stdout
    throughout(
        5, lambda: one.output().count("agent.waiting") == 1, "one log line, although the address is tried repeatedly"
    )
    assert one.stop() == 0


def test_agent_exits_with_78_when_the_state_directory_is_a_file(shoal, directory):
    (directory / "file").write_text("precious")
    done = shoal("run", "--socket", directory / "two.sock", "--bind", "127.0.0.1:0", "--state-dir", directory / "file")
    assert f"the state directory {directory / 'file'} cannot be used" in refused(done, 78)


def test_unknown_config_key_is_reported_with_file_line_and_a_suggestion(shoal, directory):
    config = directory / "shoal.toml"
    config.write_text('# ours\n[gossip]\nbind = "127.0.0.1:0"\nsedes = ["10.0.0.7"]\n')
    line = refused(shoal("run", "--config", config), 78)
    assert line == f"shoal: {config}:4: gossip.sedes: unknown key; did you mean seeds?"


def test_all_errors_in_a_config_file_are_reported_together(shoal, directory):
    config = directory / "shoal.toml"
    config.write_text('[gossip]\nprofile = "metro"\n[nodes]\nname = "x"\n[log]\nlevel = 7\n')
    done = shoal("run", "--config", config)
    assert (done.returncode, done.stdout) == (78, "")
    profile, section, level = done.stderr.splitlines()
    assert f"{config}:2: gossip.profile: expected one of lan, wan, local" in profile
    assert f"{config}:" in section
    assert "unknown section [nodes]; did you mean node?" in section
    assert f"{config}:6: log.level: " in level


def test_invalid_toml_in_the_config_is_reported_with_its_line_number(shoal, directory):
    config = directory / "shoal.toml"
    config.write_text("[gossip]\nbind = \n")
    assert f"{config}:2: the file is not valid TOML" in refused(shoal("run", "--config", config), 78)


def test_agent_exits_with_78_when_its_labels_are_too_large_to_gossip(shoal, directory):
    config = directory / "shoal.toml"
    labels = "".join(f'label-{number} = "{"x" * 200}"\n' for number in range(100))
    config.write_text(f'[gossip]\nbind = "127.0.0.1:0"\n[api]\nsocket = "{directory}/x.sock"\n[labels]\n{labels}')
    done = shoal("run", "--config", config)
    assert done.returncode == 78
    assert "this node's record: " in done.stderr
    assert "Traceback" not in done.stderr
    assert not (directory / "x.sock").exists()
