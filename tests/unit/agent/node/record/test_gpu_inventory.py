import attrs
import pytest
from shoal.agent.node.record.gpu_inventory import PROBATION_SECONDS, SECONDS_TO_CONFIRM_LOSS, GpuInventory
from shoal.capabilities.gpu_check import Fault, GpuLook
from shoal.capabilities.survey import DetectedGpu


def nvidia(number, uuid, **facts):
    return DetectedGpu(vendor="nvidia", number=number, uuid=uuid, **facts).on_card(81920, 80000)


def slices(card, *uuids):
    return [nvidia(card.number, uuid, parent=card.uuid, position=at, mig=True) for at, uuid in enumerate(uuids)]


A, B, C = nvidia(0, "GPU-a"), nvidia(1, "GPU-b"), nvidia(2, "GPU-c")
AMD = [DetectedGpu(vendor="amd", number=at, address=f"0000:0{at}:00.0").on_card(16384) for at in range(2)]
GRAPHICS = DetectedGpu(vendor="intel", address="0000:00:02.0").on_chip(65536)


def look(*gpus, cards=None, faults=()):
    cards = cards or len({gpu.number for gpu in gpus if gpu.vendor == "nvidia"})
    return GpuLook(gpus=gpus, labels={"gpu_physical_count": cards}, faults={("nvidia", at): how for at, how in faults})


def after(*looks, pause=SECONDS_TO_CONFIRM_LOSS):
    inventory = GpuInventory()
    for step, seen in enumerate(looks):
        inventory = inventory.with_scan_result(seen, step * pause)
    return inventory


def numbers(inventory):
    return {device.identity: device.index for device in inventory.devices if not device.is_lost}


def losses(inventory):
    return {device.index: device.condition.fault for device in inventory.devices if device.is_lost}


def test_lost_gpu_is_removed_at_once_and_other_gpus_keep_their_numbers():
    lost = look(B, C, cards=3, faults=[(0, Fault.LOST)])
    renumbered = look(nvidia(0, "GPU-b"), nvidia(1, "GPU-c"))
    for inventory in (after(lost), after(look(A, B, C), lost), after(look(A, B, C), renumbered)):
        assert numbers(inventory) == {"GPU-b": 1, "GPU-c": 2}
        assert (inventory.is_gone("GPU-a"), inventory.is_gone("GPU-b")) == (True, False)


@pytest.mark.parametrize(("fault", "is_gone"), [(Fault.FAILING, True), (Fault.SILENT, False)])
def test_gpu_is_withdrawn_only_after_a_driver_error_persists(fault, is_gone):
    well, bad = look(A), look(faults=[(None, fault)])
    for inventory in (after(well, bad, bad, well, bad, bad), after(well, *[bad] * 9, pause=1)):
        assert (numbers(inventory), inventory.is_gone("GPU-a")) == ({"GPU-a": 0}, False)
    inventory = after(well, bad, bad, bad)
    assert (numbers(inventory), inventory.is_gone("GPU-a")) == ({}, is_gone)


def test_gpu_does_not_count_as_gone_while_its_driver_is_unresponsive():
    silent = look(faults=[(None, Fault.SILENT)])
    assert not after(silent).is_gone("GPU-a")
    assert after(silent, look(B)).is_gone("GPU-a")
    assert not after(silent).has_same_gone_gpus_as(after(silent, look()))


def test_gpu_details_missing_from_one_scan_leave_the_inventory_unchanged():
    vague = DetectedGpu(vendor="nvidia", number=0)
    assert after(look(A), look(vague)).devices == after(look(A)).devices


def test_gpu_regains_its_number_when_mig_is_disabled():
    whole, divided = look(A, B), look(*slices(A, "MIG-x", "MIG-y"), B)
    inventory = after(whole, divided)
    assert numbers(inventory) == {"MIG-x": 0, "GPU-b": 1, "MIG-y": 2}
    assert inventory.is_gone("GPU-a")
    assert numbers(after(whole, divided, look(*slices(A, "MIG-new"), B))) == {"MIG-new": 0, "GPU-b": 1}
    assert numbers(after(*[whole, divided] * 4, whole)) == {"GPU-a": 0, "GPU-b": 1}, "that is no flapping"


def test_failing_mig_gpu_is_not_listed_in_addition_to_its_slices():
    inventory = after(look(*slices(A, "MIG-x")), look(A, faults=[(0, Fault.FAILING)]))
    assert numbers(inventory) == {"MIG-x": 0}


def test_gpu_that_fails_repeatedly_is_offered_again_only_after_probation():
    well, lost = look(A), look(faults=[(0, Fault.LOST)])
    assert numbers(after(well, lost, well)) == {"GPU-a": 0}
    inventory = after(well, lost, well, lost, well, pause=1)
    assert (numbers(inventory), inventory.gpu_ids_withheld_for_flapping) == ({}, ("GPU-a",))
    assert numbers(inventory.with_scan_result(well, 5, skip_probation=True)) == {"GPU-a": 0}
    assert (
        numbers(
            inventory.with_scan_result(lost, 60)
            .with_scan_result(well, 61)
            .with_scan_result(well, 4 + PROBATION_SECONDS)
        )
        == {}
    )
    inventory = inventory.with_scan_result(well, 4 + PROBATION_SECONDS)
    assert numbers(inventory) == {"GPU-a": 0}
    assert (
        numbers(
            inventory.with_scan_result(lost, 200)
            .with_scan_result(well, 201)
            .with_scan_result(well, 201 + PROBATION_SECONDS)
        )
        == {}
    )


@pytest.mark.parametrize(("uuid", "selector"), [("54d0709b-558d", "0"), ("GPU-54d0", "GPU-54d0"), ("MIG-5", "MIG-5")])
def test_gpu_is_selected_by_index_when_cuda_cannot_parse_its_uuid(uuid, selector):
    (device,) = after(look(nvidia(0, uuid))).devices
    assert (device.selector, device.uuid, device.identity) == (selector, uuid, uuid)


def test_gpus_of_different_vendors_get_unique_numbers():
    devices = after(look(A, *AMD, GRAPHICS)).devices
    assert [(device.index, device.selector) for device in devices] == [(0, "GPU-a"), (1, "0"), (2, "1")]
    _, left = after(look(*AMD), look(attrs.evolve(AMD[1], number=0))).devices
    assert (left.identity, left.index, left.selector) == ("0000:01:00.0", 1, "0")


def test_integrated_gpu_can_be_claimed_only_on_a_machine_without_a_discrete_gpu():
    assert numbers(after(look(GRAPHICS))) == {"0000:00:02.0": 0}
    assert numbers(after(look(GRAPHICS), look(A, GRAPHICS))) == {"GPU-a": 0}
    assert numbers(after(look(A, GRAPHICS), look(GRAPHICS))) == {}


def test_integrated_gpu_can_be_claimed_after_a_reload_without_the_card_until_the_card_returns():
    inventory = after(look(A, GRAPHICS), look(GRAPHICS)).with_scan_result(look(GRAPHICS), 20, skip_probation=True)
    later = inventory.with_scan_result(look(GRAPHICS), 30)
    assert numbers(inventory) == numbers(later) == {"0000:00:02.0": 0}
    assert later.is_gone("GPU-a")
    assert numbers(later.with_scan_result(look(A, GRAPHICS), 40)) == {"GPU-a": 0}


def test_reload_does_not_replace_a_faulty_card_by_the_integrated_gpu():
    faulty = look(GRAPHICS, cards=1, faults=[(0, Fault.LOST)])
    assert numbers(after(look(A, GRAPHICS)).with_scan_result(faulty, 20, skip_probation=True)) == {}


def test_a_hidden_gpu_stays_hidden_when_the_driver_renumbers():
    hidden = attrs.evolve(B, is_allowed=False)
    inventory = after(look(A, hidden), look(nvidia(0, "GPU-b")))
    assert (numbers(inventory), inventory.is_gone("GPU-b")) == ({}, False)


@pytest.mark.parametrize(("fault", "words"), [(Fault.LOST, "has fallen off"), (Fault.FAILING, "does not answer")])
def test_lost_gpu_stays_listed_while_its_driver_reports_the_fault(fault, words):
    before = [look(A, B)]
    lost = [look(B, cards=2, faults=[(0, fault)])] * 4
    inventory = after(*before, *lost, pause=5000)
    assert (list(losses(inventory)), words in losses(inventory)[0]) == ([0], True)
    assert inventory.devices[0].uuid == "GPU-a"
    assert losses(after(*before, *lost, look(A, B))) == losses(after(*before, *lost, look(nvidia(0, "GPU-z"), B))) == {}


def test_gpu_that_vanishes_without_an_error_stays_listed_for_an_hour_or_until_a_reload():
    inventory = after(look(A, B), look(A), look(A))
    assert "has disappeared" in losses(inventory)[1]
    assert (
        losses(inventory.with_scan_result(look(A), 4000))
        == losses(inventory.with_scan_result(look(A), 100, skip_probation=True))
        == {}
    )


def test_enabling_mig_or_unloading_the_driver_marks_no_gpu_as_lost():
    assert losses(after(look(A), look(*slices(A, "MIG-x", "MIG-y")), look(A))) == {}
    assert losses(after(look(A), *[look(faults=[(None, Fault.FAILING)])] * 4)) == {}


@pytest.mark.parametrize(("compute_units", "offered"), [(40, {"GPU-a": 0, "apu": 1}), (12, {"GPU-a": 0})])
def test_card_hides_a_small_apu_but_not_a_large_one(compute_units, offered):
    apu = DetectedGpu(vendor="amd", uuid="apu", compute_units=compute_units).on_chip(120 << 10)
    assert numbers(after(look(A, apu))) == offered


def test_large_apu_keeps_its_number_while_a_card_is_docked_and_undocked():
    apu = DetectedGpu(vendor="amd", uuid="apu", compute_units=40).on_chip(120 << 10)
    assert numbers(after(look(apu), look(A, apu))) == {"apu": 0, "GPU-a": 1}
    assert numbers(after(look(apu), look(A, apu), look(apu))) == {"apu": 0}


def test_gpu_without_a_name_does_not_pass_for_the_card_beside_it():
    inventory = after(look(nvidia(0, "GPU-a", name="RTX 3060"), AMD[0]))
    assert [device.name for device in inventory.devices] == ["RTX 3060", "AMD GPU"]
