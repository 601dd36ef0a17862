"""The CPU load of a node, as used wherever nodes are ranked."""

from .inventory import Inventory, inventory_of
from .node_record import NodeRecord, NodeVitals


def cpu_load_centi(vitals: NodeVitals | None, inventory: Inventory) -> int | None:
    """Returns the CPU load by which nodes are ranked, in hundredths of a CPU; None if the load is unknown.

    This is the greater of the load average and the measured CPU utilisation. Utilisation shows new work within 10
    seconds, where the load average needs a minute. But only the load average counts tasks that wait for a CPU or a
    disk.
    """
    if vitals is None or vitals.load1_centi is None:
        return None
    # Utilisation describes the whole machine, so ignore it if the agent may use only a part.
    if vitals.cpu_busy_permille is None or not inventory.has_all_cpus:
        return vitals.load1_centi
    return max(vitals.load1_centi, inventory.usable_milli * vitals.cpu_busy_permille // 10_000)


def idle_cpu_fraction(record: NodeRecord) -> float:
    """Returns the fraction of a node's CPUs that is idle, for spreading work; 1 if the load is unknown.

    It is rounded up to eighths, so that small changes in load seldom change which node a given seed chooses. It is
    never below one eighth. Otherwise a burst of work on a busy cluster would all go to the last node with an idle CPU.
    """
    inventory = inventory_of(record.capabilities)
    load = cpu_load_centi(record.vitals, inventory)
    if load is None or inventory.usable_milli <= 0:
        return 1.0
    return max(1, 8 - 80 * load // inventory.usable_milli) / 8
