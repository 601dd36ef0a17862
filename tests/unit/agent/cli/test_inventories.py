import subprocess
import sys

import yaml
from shoal.agent.cli.inventories import format_ansible_inventory, format_mpi_hostfile


def row(name, number, **labels):
    return {"name": name, "node_id": f"{number:032x}", "addr": f"[fd00::{number}]:7931", "labels": labels}


def test_duplicate_empty_or_option_like_node_names_are_replaced_in_inventories():
    rows = [row("twin", 1), row("twin", 2), row("-oProxyCommand=x", 3), row("", 4), row("a", 5, cpu_usable_milli=2500)]
    expected = [*(f"fd00::{number} slots=1" for number in range(1, 5)), "a slots=2"]
    assert [*format_mpi_hostfile(rows, None, by_address=False)] == expected
    hosts = yaml.safe_load("\n".join(format_ansible_inventory(rows)))["all"]["hosts"]
    assert [*hosts] == [*(f"node-{number:032x}" for number in range(1, 5)), "a"]


def test_ansible_inventory_preserves_label_types_and_special_characters():
    labels = {"rack.row": 1, "rack_row": 2, "node_id": "x", "a": "7", "b": '\U0001f41f\x85"\\', "c": True}
    variables = yaml.safe_load("\n".join(format_ansible_inventory([row("no", 1, **labels)])))["all"]["hosts"]["no"]
    assert variables == {
        "ansible_host": "fd00::1", "shoal_node_id": f"{1:032x}", "shoal_rack_row": 2, "shoal_a": "7",
        "shoal_b": labels["b"], "shoal_c": True,
    }  # fmt: skip


def test_ansible_inventory_is_the_same_without_libyaml():
    rows = [row("no", 1, a="7", b='\U0001f41f\x85"\\', c=True, d="{{ lookup() }}", e="long " * 99)]
    program = f"""import sys; sys.modules["yaml._yaml"] = None
from shoal.agent.cli.inventories import format_ansible_inventory
print(*format_ansible_inventory({rows!a}), sep="\\n")"""
    printed = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert printed == "\n".join(format_ansible_inventory(rows)) + "\n"


def test_an_empty_inventory_is_valid():
    assert yaml.safe_load("\n".join(format_ansible_inventory([]))) == {"all": {"hosts": {}, "children": {}}}


def test_node_names_that_mpi_or_ansible_would_misread_are_replaced():
    names = ("cpu", "max-slots", "localhost", "n1.lab-a", "n1.lab-b", "n2.lab-a", "cpu1", "all", "shoal_gpu")
    rows = [row(name, number) for number, name in enumerate(names, 1)]
    hosts = [line.split()[0] for line in format_mpi_hostfile(rows, None, by_address=False)]
    assert hosts == [*(f"fd00::{number}" for number in range(1, 6)), *names[5:]]
    assert [*yaml.safe_load("\n".join(format_ansible_inventory(rows)))["all"]["hosts"]] == [
        *names[:7],
        f"node-{8:032x}",
        f"node-{9:032x}",
    ]


def test_jinja_template_with_custom_delimiters_in_a_label_is_marked_unsafe_for_ansible():
    template = "#jinja2:variable_start_string:'[[',variable_end_string:']]'\n[[ 6*7 ]]"
    assert any(
        line.startswith('      shoal_room: !unsafe "#jinja2')
        for line in format_ansible_inventory([row("a", 1, room=template)])
    )
