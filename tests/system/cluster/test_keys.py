"""Encrypted clusters of real agents: which nodes can join, and how keys are replaced while the agents run."""

import base64
import json
import os
import subprocess
import sys
import threading

import pytest
from shoal.agent.errors import Refused, ShoalError
from shoal.agent.node.keys.authority import MAX_EPOCH_STEP
from shoal.gossip import key_id, key_text, parse_key

OLD, NEW, OTHER = (key_text(bytes([number]) * 32) for number in (1, 2, 3))
ID = {text: key_id(parse_key(text)) for text in (OLD, NEW, OTHER)}


@pytest.fixture
def key_file(directory):
    """Writes key files with mode 0600."""

    def key_file(name, *keys):
        path = directory / name
        path.write_text("# ours\n" + "".join(f"{key}\n" for key in keys))
        path.chmod(0o600)
        return path

    return key_file


@pytest.fixture
def sealed(agents, key_file, joined):
    """Starts an encrypted cluster; the first agent is the seed of the others."""

    def sealed(*names, keys=(OLD,), profile="local"):
        path = str(key_file("cluster.key", *keys))
        seed = agents(names[0], gossip={"key_file": path, "profile": profile}).start().ready()
        settings = {"key_file": path, "profile": profile, "seeds": [seed.address]}
        return joined([seed, *(agents(name, gossip=settings).start() for name in names[1:])])

    return sealed


def installed(agent):
    """Returns the ids of all keys that a member has, each with the numbers of nodes that have it and that use it."""
    return {key["id"]: (key["have"], key["using"]) for key in agent.call("keys_list")["keys"]}


def test_encrypted_cluster_converges_and_every_node_shows_the_same_key(sealed, eventually, shoal):
    agents = sealed("one", "two", "three")
    for agent in agents:
        eventually(lambda agent=agent: installed(agent) == {ID[OLD]: (3, 3)}, "reports of all three")
        assert agent.status()["encryption"] == f"key {ID[OLD]}"
    listed = shoal("keys", agent=agents[2])
    assert listed.stdout.splitlines()[1].split() == [ID[OLD], "3/3", "3/3", "in", "use"]
    assert all(OLD not in agent.output() for agent in agents)


def test_nodes_with_another_key_or_none_are_kept_out_counted_and_logged(sealed, agents, key_file, eventually, shoal):
    (one,) = sealed("one")
    other = agents("other", gossip={"key_file": str(key_file("other.key", OTHER)), "seeds": [one.address]})
    plain = agents("plain", gossip={"seeds": [one.address]})
    elsewhere = agents("elsewhere", gossip={"key_file": str(key_file("c.key", OLD)), "cluster": "reef"})
    elsewhere.configure(
        {"gossip": {"key_file": str(key_file("c.key", OLD)), "cluster": "reef", "seeds": [one.address]}}
    )

    def refused():
        return one.status()["gossip"].get("refused: wrong key or cluster", 0)

    for stranger in (other, plain, elsewhere):
        before = refused()
        stranger.start().ready()
        eventually(lambda before=before: refused() > before, "a refusal")
        assert stranger.states() == {stranger.name: "alive"}
    assert one.states() == {"one": "alive"}
    assert one.output().count("packet.refused") == 1, "logged once a minute"
    assert "source=127.0.0.1:" in one.output()

    def told_by_doctor():
        done = shoal("doctor", "-o", "json", agent=one)
        found = [finding for finding in json.loads(done.stdout)["findings"] if finding["check"] == "packets"]
        return found[0] if (done.returncode, found[0]["level"]) == (1, "problem") else None

    eventually(told_by_doctor, "enough refusals for a problem, because both agents try to join repeatedly")
    found = told_by_doctor()
    assert "127.0.0.1:" in found["what"]
    assert "gossip.key_file" in found["todo"]


@pytest.mark.parametrize(
    ("mode", "text", "says"),
    [
        (0o640, OLD, "is accessible to other users: its mode is 0640"),
        (0o604, OLD, "is accessible to other users: its mode is 0604"),
        (0o600, "AAAA" + OLD[4:30], "line 1: expected a key of 32 bytes"),
        (0o600, f"{OLD}\n\n# two\nsesame", "line 4: expected a key of 32 bytes in base64"),
        (0o600, f"{OLD}\n{OLD}", "a key is given twice"),
        (0o600, "# nothing\n", "holds no key"),
        (0o600, OLD + "x" * 5000, "is larger than the limit of 4096 bytes"),
        (None, "", "is not a regular file"),
    ],
)
def test_agent_refuses_to_start_with_an_insecure_or_malformed_key_file(directory, shoal, mode, text, says):
    path = directory / "bad.key"
    if mode is None:
        os.mkfifo(path, 0o600)
    else:
        path.write_text(text)
        path.chmod(mode)
    for command in ("run", "config check"):
        done = shoal(*command.split(), "--socket", directory / "x.sock", "--bind", "127.0.0.1:0", "--key-file", path)
        assert (done.returncode, done.stdout) == (78, ""), done.stderr
        assert done.stderr.startswith(f"shoal: --key-file: gossip.key_file: the key file {path}")
        assert says in done.stderr
        assert OLD[:20] not in done.stderr
        assert "sesame" not in done.stderr
    assert not (directory / "x.sock").exists()


def test_a_key_file_of_another_user_is_refused(directory, shoal, key_file):
    if os.geteuid() != 0:
        pytest.skip("only root can give files away")
    path = key_file("theirs.key", OLD)
    os.chown(path, 12345, 12345)
    done = shoal("run", "--bind", "127.0.0.1:0", "--socket", directory / "x.sock", "--key-file", path)
    assert done.returncode == 78
    assert f"the key file {path} belongs to user 12345" in done.stderr


def test_agent_reads_its_gossip_key_from_the_systemd_credentials_directory(agents, directory, eventually, shoal):
    credentials = directory / "credentials"
    credentials.mkdir()
    (credentials / "gossip.key").write_text(OLD)
    (credentials / "gossip.key").chmod(0o440)  # mode of a file with an ACL: the group bits show the mask
    agent = agents("one").start(CREDENTIALS_DIRECTORY=str(credentials)).ready()
    assert agent.status()["encryption"] == f"key {ID[OLD]}"
    shown = shoal("config", "show", "--origin", CREDENTIALS_DIRECTORY=str(credentials)).stdout
    assert "$CREDENTIALS_DIRECTORY/gossip.key" in shown
    (credentials / "gossip.key").chmod(0o444)
    done = shoal("run", "--bind", "127.0.0.1:0", CREDENTIALS_DIRECTORY=str(credentials))
    assert done.returncode == 78


def test_non_loopback_bind_address_requires_a_key_or_allow_plaintext(shoal, agents, directory, key_file, eventually):
    flags = ("--bind", "192.0.2.1:7931", "--socket", directory / "x.sock")
    done = shoal("run", *flags)
    assert done.returncode == 78
    assert "set gossip.key_file, or gossip.allow_plaintext = true" in done.stderr
    for name, allowed in (("plain", {"allow_plaintext": True}), ("sealed", {"key_file": str(key_file("k", OLD))})):
        agent = agents(name, gossip={"bind": "192.0.2.1:7931", **allowed}).start()
        eventually(
            lambda agent=agent: "192.0.2.1:7931 cannot be used" in agent.output(), "the error about the missing address"
        )
        assert agent.stop() == 0


class Load:
    """Changes labels and runs queries continuously. Records failures, and the last change on each agent."""

    def __init__(self, agents):
        self.failures, self.last, self.rounds = [], {}, 0
        self._agents, self._stop = agents, threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        while not self._stop.wait(0.01):
            agent = self._agents[self.rounds % len(self._agents)]
            self.rounds += 1
            try:
                agent.call("labels_set", {"labels": {"mark": self.rounds}})
                self.last[agent.name] = self.rounds
                agent.call("find", {"requirement": "has(mark)"})
            except ShoalError as error:
                self.failures.append(f"{agent.name}: {error}")

    def end(self):
        self._stop.set()
        self._thread.join()


def marks(agent):
    return {name: (row.get("labels") or {}).get("mark") for name, row in agent.rows().items()}


def test_key_rotation_under_load_causes_no_suspicions_or_rejected_packets(sealed, eventually, shoal, watch, key_file):
    # On a busy machine, an agent misses the quick probes of `local`, above all while its first answers import code.
    agents = sealed("one", "two", "three", "four", "five", profile="lan")
    load = Load(agents)
    eventually(lambda: load.rounds > 20, "some changes and queries")
    watching = [watch(agent) for agent in agents]
    done = shoal("keys", "rotate", key_file("new.key", NEW), agent=agents[1])
    eventually(lambda until=load.rounds + 20: load.rounds > until, "some changes and queries")
    load.end()
    assert (done.returncode, done.stdout) == (0, f"key {ID[NEW]} is the only key in the cluster (5 nodes)\n"), (
        done.stderr
    )
    assert [f"{step} {ID[NEW]}: 5/5" in done.stderr for step in ("install", "use")] == [True, True]
    assert agents[1].output().count("call=keys_remove") == 1, "the log has one line for one change"
    assert load.failures == []
    for agent in agents:
        eventually(lambda agent=agent: installed(agent) == {ID[NEW]: (5, 5)}, "one key")
        eventually(lambda agent=agent: marks(agent) == load.last, "the last labels on all agents")
    kinds = {event["event"] for seen in watching for event in seen.events}
    assert kinds.isdisjoint({"suspected", "failed", "left", "replaced"}), kinds
    for agent in agents:
        assert (agent.state / "keys.json").stat().st_mode & 0o777 == 0o600
        assert agent.status()["gossip"].get("refused: wrong key or cluster", 0) == 0
        assert NEW not in agent.output()
    assert NEW not in done.stderr


@pytest.mark.long
def test_node_that_missed_a_key_rotation_rejoins_while_peers_still_have_the_old_key(
    sealed, eventually, shoal, key_file
):
    agents = one, two, three, _, sleeper = sealed("one", "two", "three", "four", "sleeper")
    peers = sleeper.state / "peers.json"  # at first it has only the seed
    eventually(lambda: peers.exists() and two.address in peers.read_text(), "the addresses of the others on disk")
    sleeper.kill()
    eventually(lambda: one.states()["sleeper"] == "dead", "two to show the stopped node as dead")
    load = Load(agents[:4])
    stopped = shoal("keys", "rotate", key_file("new.key", NEW), agent=one)
    assert stopped.returncode == 4, stopped.stderr
    assert f"remove {ID[OLD]}: waiting for dead or left nodes that lack key {ID[NEW]}: sleeper" in stopped.stderr
    assert "dead or left nodes lack the new key: sleeper" in stopped.stderr
    assert "start these nodes or drop them with shoal forget NODE; then run shoal keys rotate" in stopped.stderr
    assert installed(two)[ID[NEW]] == (4, 4)
    assert ID[OLD] in installed(two)
    with pytest.raises(Refused, match="could not come back"):
        two.call("keys_remove", {"id": ID[OLD]})
    # Its seed is gone too. So it can return only through the addresses in its state directory, with its old key.
    one.kill()
    sleeper.start().ready()
    eventually(
        lambda: two.states()["sleeper"] == "alive" and len(sleeper.states()) > 1, "the return of the stopped node"
    )
    eventually(
        lambda: installed(two)[ID[NEW]][0] == 4 and installed(two)[ID[NEW]][1] == 4, "the new key on the returned node"
    )
    one.configure({"gossip": {"key_file": str(one.config.parent / "cluster.key"), "seeds": [two.address]}})
    one.start().ready()
    load.end()
    resumed = shoal("keys", "rotate", agent=three)
    assert resumed.returncode == 0, resumed.stderr
    for agent in agents:
        eventually(lambda agent=agent: installed(agent) == {ID[NEW]: (5, 5)}, "one key")
    sleeper.kill()
    sleeper.start().ready()  # its key file still has the old key, its state directory the new one
    eventually(lambda: sleeper.states() == dict.fromkeys(("one", "two", "three", "four", "sleeper"), "alive"))
    finding = next(f for f in sleeper.call("doctor", {}, 60)["findings"] if f["check"] == "encryption")
    assert f"the key file does not hold key {ID[NEW]}" in finding["what"]


@pytest.mark.long
def test_a_node_that_left_for_a_reboot_comes_back_after_a_rotation(sealed, eventually, shoal, key_file):
    """An agent that stops leaves the cluster by default. Such a node is still expected to return with its old key."""
    one, two, three = sealed("one", "two", "three")
    eventually((three.state / "peers.json").exists, "the addresses of the others on disk")
    assert three.stop() == 0
    eventually(lambda: two.states()["three"] == "left", "three to be shown as left")
    stopped = shoal("keys", "rotate", key_file("new.key", NEW), agent=one)
    assert stopped.returncode == 4, stopped.stderr
    assert f"key {ID[NEW]} is in use on all 2 living nodes" in stopped.stderr
    assert "three" in stopped.stderr
    listed = shoal("keys", agent=two)
    assert listed.returncode == 4
    assert f"dead or left nodes lack key {ID[NEW]}; if they return, they use an older key: three" in listed.stdout
    three.start().ready()
    eventually(lambda: installed(one)[ID[NEW]] == (3, 3), "three to have the new key")
    done = shoal("keys", "rotate", agent=two)
    assert done.returncode == 0, done.stderr
    assert f"key {ID[NEW]} is the only key in the cluster (3 nodes)" in done.stdout


def test_key_rotation_lists_the_locked_out_nodes_and_explains_how_they_can_rejoin(sealed, eventually, shoal, key_file):
    one, two, off = sealed("one", "two", "off")
    address = off.address
    assert (off.stop(), two.stop()) == (0, 0)
    (two.state / "peers.json").unlink()
    two.start().ready()
    eventually(lambda: two.call("keys_list")["not_awaited"] and one.name in two.states(), "the table of one")
    done = shoal("keys", "rotate", key_file("new.key", NEW), agent=two)
    assert done.returncode == 0, done.stderr
    first, *_, last = done.stderr.splitlines()
    assert first.endswith(f"locks them out: {address}")
    assert "put the new key into its gossip.key_file" in last


def test_doctor_reports_the_key_mismatch_on_a_node_that_missed_a_key_rotation(sealed, eventually, shoal, key_file):
    one, two, three = sealed("one", "two", "three")
    eventually((three.state / "peers.json").exists, "the addresses of the others on disk")
    three.kill()
    eventually(lambda: one.states()["three"] == "dead", "three to be shown as dead")
    assert shoal("keys", "rotate", key_file("new.key", NEW), agent=one).returncode == 4
    removed = shoal("keys", "remove", ID[OLD], "--force", "--now", agent=one)
    assert removed.returncode == 4
    assert "other nodes do so once they learn of the removal" in removed.stdout
    assert "cannot rejoin, because they have only older keys: three" in removed.stderr
    assert "write the key in use into gossip.key_file" in removed.stderr
    eventually(lambda: [*installed(two)] == [ID[NEW]], "two to remove the old key")
    three.start().ready()

    def told():
        findings = three.call("doctor", {}, 60)["findings"]
        return next((f for f in findings if f["check"] == "cluster key" and f["level"] == "problem"), None)

    found = eventually(told, "the warning of the node that missed the rotation")
    assert one.address in found["what"]
    assert "an agent with another key or cluster name is at" in found["what"]
    assert "write the key in use into gossip.key_file and restart" in found["todo"]
    three.stop()
    three.configure({"gossip": {"key_file": str(key_file("again.key", NEW)), "seeds": [one.address]}})
    three.start().ready()
    eventually(lambda: three.states() == dict.fromkeys(("one", "two", "three"), "alive"), "the return of the node")


@pytest.mark.long
def test_doctor_reports_the_key_mismatch_when_two_nodes_missed_a_rotation_together(sealed, eventually):
    """They find each other, so neither is alone. Their doctor once said that the key agrees with the peers'."""
    one, two, three = sealed("one", "two", "three")
    peers = three.state / "peers.json"
    eventually(lambda: peers.exists() and one.address in peers.read_text(), "the address of one on disk")
    assert (three.stop(), two.stop()) == (0, 0)
    one.call("keys_install", {"key": NEW})
    one.call("keys_use", {"id": ID[NEW], "force": True})
    one.call("keys_remove", {"id": ID[OLD], "force": True, "now": True})
    two.start().ready().call("join", {"addresses": [three.start().ready().address]})
    eventually(lambda: three.states() == {"two": "alive", "three": "alive"}, "a cluster of the two")
    (found,) = [f for f in three.call("doctor", {}, 60)["findings"] if f["check"] == "cluster key"]
    assert found["what"] == f"an agent with another key or cluster name is at {one.address}"


def test_interrupted_key_rotation_prints_its_progress_and_how_to_resume(sealed, shoal, key_file, eventually):
    one, two = sealed("one", "two")
    two.kill()
    eventually(lambda: one.states()["two"] == "dead", "two to be shown as dead")
    command = [sys.executable, "-m", "shoal.agent.cli", "--socket", str(one.socket), "keys", "rotate"]
    process = subprocess.Popen(
        [*command, str(key_file("new.key", NEW))], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    eventually(lambda: installed(one).get(ID[NEW]) == (1, 1), "the new key in use")
    process.send_signal(2)
    _, told = process.communicate(timeout=30)
    assert process.returncode == 130
    assert "interrupted at: " in told
    assert "to resume, run shoal keys rotate" in told
    assert "put the new key into its gossip.key_file" in told


def test_keys_rotate_command_leaves_no_socket_unclosed(sealed, shoal, key_file):
    (one,) = sealed("one")
    line = "keys", "rotate", key_file("new.key", NEW), "--timeout", "1s"
    done = shoal(*line, agent=one, PYTHONWARNINGS="always::ResourceWarning")
    assert f"use {ID[NEW]}: 1/1" in done.stderr
    assert "unclosed" not in done.stderr


def test_manual_key_use_or_removal_is_refused_if_it_would_cut_off_nodes(sealed, eventually, shoal, key_file):
    one, two = sealed("one", "two")
    assert shoal("keys", "remove", ID[OLD], agent=one).returncode == 5
    assert shoal("keys", "use", ID[NEW], agent=one).returncode == 5
    here = shoal("keys", "install", "--here", key_file("new.key", NEW), agent=one)
    assert here.returncode == 0, here.stderr
    eventually(lambda: installed(two).get(ID[NEW]) == (1, 0), "the report of one")
    refused = shoal("keys", "use", ID[NEW], agent=one)
    assert (refused.returncode, refused.stdout) == (5, "")
    assert f"1 of the nodes do not have key {ID[NEW]} yet" in refused.stderr
    shoal("keys", "install", "--here", key_file("new.key", NEW), agent=two)
    eventually(lambda: installed(one).get(ID[NEW]) == (2, 0), "the report of two")
    rotated = shoal("keys", "rotate", "--to", ID[NEW], agent=two)
    assert rotated.returncode == 0, rotated.stderr
    for agent in (one, two):
        eventually(lambda agent=agent: installed(agent) == {ID[NEW]: (2, 2)}, "one key")
        stored = json.loads((agent.state / "keys.json").read_text())["value"]
        assert stored["carried"] == [], "a key that was installed by hand is never sent"
    for agent in (one, two):
        assert agent.stop() == 0
    one.start().ready()
    assert one.status()["encryption"] == f"key {ID[NEW]}"


def test_agent_with_stored_keys_refuses_to_start_without_a_key_file(sealed, shoal, agents):
    (one,) = sealed("one")
    assert one.stop() == 0
    one.configure({})
    done = shoal("run", "--config", one.config)
    assert done.returncode == 78
    assert "keys.json holds the keys of this agent, and gossip.key_file is not set" in done.stderr


def test_keys_list_fails_on_an_agent_without_an_encryption_key(agents, shoal, key_file):
    one = agents("one").start().ready()
    done = shoal("keys", "list", agent=one)
    assert done.returncode == 5
    assert "this agent has no encryption key" in done.stderr
    assert one.status().get("encryption") is None


def test_keys_gen_creates_a_32_byte_key_without_a_running_agent(shoal, directory):
    made = shoal("keys", "gen").stdout
    assert len(base64.b64decode(made.strip(), validate=True)) == 32
    path = directory / "made.key"
    assert shoal("keys", "gen", "--out", path).returncode == 0
    assert path.stat().st_mode & 0o777 == 0o600
    assert len(parse_key(path.read_text())) == 32
    assert shoal("keys", "gen", "--out", path).returncode == 5
    refused = shoal("keys", "install", made.strip())
    assert refused.returncode == 78, "a key on the command line is not a file"


def test_an_agent_without_a_key_does_not_load_the_cipher(directory):
    program = f"""
import sys, trio
from shoal.agent.config.config import Config
from shoal.agent.daemon.agent import Agent

async def main():
    Agent(Config.of({{"gossip": {{"bind": "127.0.0.1:0"}}, "api": {{"socket": "{directory}/x"}}}}))

trio.run(main)
print("cryptography" in sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "False\n"


@pytest.mark.long
def test_old_key_cannot_be_removed_while_stopped_nodes_lack_the_new_key(sealed, eventually, shoal):
    """After a restart of the others, a rotation once ended with "the only key in the cluster (2 nodes)"."""
    agents = one, _, _ = sealed("one", "two", "three")
    eventually(lambda: installed(one) == {ID[OLD]: (3, 3)}, "the reports of the others")
    for agent in agents:
        assert agent.stop() == 0
    one.start().ready()
    listed = one.call("keys_list")
    assert set(listed["gone"]) == {"two", "three"}
    one.call("keys_install", {"key": NEW})
    one.call("keys_use", {"id": ID[NEW], "force": True})
    refused = shoal("keys", "remove", ID[OLD], agent=one)
    assert refused.returncode == 5
    assert "down or left and lack key" in refused.stderr
    for name in ("two", "three"):
        assert shoal("forget", name, agent=one).returncode == 0
    assert shoal("keys", "remove", ID[OLD], agent=one).returncode == 0


def test_node_refuses_a_keyring_with_a_far_higher_version_until_an_operator_approves(
    sealed, agents, key_file, eventually, shoal
):
    """A forger and the last node of an old cluster send the same. Only the operator knows which one it is."""
    one, two = sealed("one", "two")
    other = agents("other", gossip={"key_file": str(key_file("other.key", OLD))}).start().ready()
    other.call("keys_install", {"key": NEW})
    for _ in range(MAX_EPOCH_STEP // 2):
        for key in (NEW, OLD):
            other.call("keys_use", {"id": ID[key]})
    other.call("join", {"addresses": [one.address]})
    for agent in (one, two):
        eventually(lambda agent=agent: "keys.document_refused" in agent.output(), "the refusal")
        assert installed(agent)[ID[NEW]] == (1, 0)
    assert "shoal join ADDRESS" in " ".join(shoal("doctor", agent=one).stdout.split())
    assert shoal("join", other.address, agent=one).returncode == 0
    eventually(lambda: installed(one)[ID[NEW]] == (2, 0), "the first node follows")
    late = agents("late", gossip={"key_file": str(key_file("late.key", OLD)), "seeds": [one.address]}).start().ready()
    eventually(lambda: installed(late).get(ID[NEW]) == (3, 0), "a new node follows its seed")
    assert "keys.document_refused" not in late.output()
    assert "refuses" not in shoal("doctor", agent=one).stdout


def test_doctor_names_the_sender_of_a_refused_keyring_until_that_node_is_forgotten(sealed, eventually, shoal):
    (one,), (other,) = sealed("one"), sealed("other")
    other.call("keys_install", {"key": NEW})
    for key in (NEW, OLD) * (MAX_EPOCH_STEP // 2):
        other.call("keys_use", {"id": ID[key]})
    other.call("join", {"addresses": [one.address]})
    eventually(lambda: "keys.document_refused" in one.output(), "the refusal")
    assert "(from other)" in shoal("doctor", "-o", "json", agent=one).stdout
    other.stop()
    eventually(lambda: one.call("forget", {"node": "other"}), "the sender to be forgotten")
    assert "refuses" not in shoal("doctor", agent=one).stdout
