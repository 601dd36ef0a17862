"""The status page in a real browser: content, colors, narrow screens, keyboard use, and no request to other hosts."""

import getpass
import json
import os
import re
import socket
from pathlib import Path

import pytest
from browser import CHROMIUM, Browser
from fake_nvidia import FakeDriver, gpu

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
HOSTILE = "<img src=x onerror=alert(1)>"
USER = getpass.getuser()
FOCUSED = "(document.activeElement.id || document.activeElement.textContent)"


@pytest.fixture
def browser(tmp_path):
    browser = Browser(tmp_path / "profile")
    yield browser
    browser.close()


@pytest.fixture
def cluster(agents):
    gpus = {"gpu_nvidia": True, "gpu_count": 2, "gpu_name": "NVIDIA GeForce RTX 4090", "gpu_vram_mb": 24_564}
    machine = {"ram_mb": 131_072, "cpu_count": 32}
    one = agents("gpu-box", api={"http": "127.0.0.1:0"}, labels={**gpus, **machine, "note": HOSTILE}).start().ready()
    two = agents("vm", gossip={"seeds": [one.address]}, labels={"cpu_count": 2, "ram_mb": 24_000}).start().ready()
    return one, two


@pytest.fixture
def page(browser, cluster):
    browser.url = f"http://{cluster[0].status()['http'][1]}/"
    browser.open(browser.url)
    browser.until("document.querySelectorAll('.card .pools .pool').length === 4")
    return browser


def texts(page, selector):
    return page.js(f"[...document.querySelectorAll({json.dumps(selector)})].map((e) => e.innerText)")


def shows(page, selector, text):
    page.until(f"document.querySelector({json.dumps(selector)})?.innerText.includes({json.dumps(text)})")


def reserve(agent, claim_id, **demand):
    assert agent.call("reserve", {"claim_id": claim_id, "ttl_s": 600, **demand})["ok"]


def ask(page, question):
    page.js("document.querySelector('#question').select()")
    page.type(question)


def open_details(page):
    page.js("document.querySelector('#map button').click(); document.querySelector('#node details').open = true")
    shows(page, "#labels", "cpu_count")


def colors(page):
    """Returns the colors of text and background, as (r, g, b) each."""
    style = page.js("(({color, backgroundColor}) => [color, backgroundColor])(getComputedStyle(document.body))")
    return [[int(part) for part in re.findall(r"\d+", color)[:3]] for color in style]


def contrast(one, other):
    """Returns the contrast of two colors as WCAG 2.2 defines it."""

    def luminance(color):
        parts = [c / 255 / 12.92 if c <= 10 else ((c / 255 + 0.055) / 1.055) ** 2.4 for c in color]
        return 0.2126 * parts[0] + 0.7152 * parts[1] + 0.0722 * parts[2]

    low, high = sorted((luminance(one), luminance(other)))
    return (high + 0.05) / (low + 0.05)


def test_status_page_shows_claim_holders_and_waiting_requests(page, cluster):
    shows(page, "#totals", "Free GPUs\n\n2 of 2")
    reserve(cluster[1], "whole", gpus=1, cpus=8, memory="64GiB", note="training")
    reserve(cluster[1], "half", gpus=0.5)
    shows(page, ".gpu.claimed", f"{USER}\ntraining")
    shows(page, ".gpu.shared", f"{USER}\n12 GiB left")
    shows(page, ".card .pools", "24 of 32 unclaimed")
    shows(page, ".card .pools", "64 GiB claimed")
    shows(page, "#totals", "Unclaimed CPUs")
    shows(page, "#totals", "Free GPUs\n\n0 of 2")
    shows(page, "#users", "1.5 GPUs · 8 CPUs · 64 GiB")
    claimed, free = page.js("[...document.querySelectorAll('.gpu.shared .bar > *')].map((e) => e.offsetWidth)")
    assert abs(claimed - free) <= 1
    with cluster[1].client() as client:
        waiting = client.stream("reserve_held", {"claim_id": "next", "gpus": 2, "wait_s": 600, "note": "sweep"})
        assert "waiting" in next(waiting)
        shows(page, "#waiters", f"{USER} sweep")
        shows(page, "#waiters", "2 GPUs")
        shows(page, "#waiters", "next; the running jobs have no limit")
        waiting.close()
    shows(page, "#waiters", "Nobody")
    cluster[0].call("release", {"claim_id": "whole"})
    shows(page, ".gpu.free", "24 GiB")


@pytest.mark.long
def test_status_page_shows_a_jobs_time_left_reserved_gpus_and_the_waiting_task_count(page, cluster):
    reserve(cluster[1], "first", gpus=1, job="16", time_s=7200, attached=True)
    shows(page, ".gpu.claimed", "job 16\n2 h left")
    with cluster[1].client() as client:
        asked = {"claim_id": "next", "gpus": 2, "wait_s": 600, "job": HOSTILE, "tasks": 98}
        waiting = client.stream("reserve_held", asked)
        assert "waiting" in next(waiting)
        shows(page, ".gpu.kept", f"kept\nfor {USER}")
        shows(page, "#totals", "24 GiB claimed · 24 GiB kept")
        shows(page, "#waiters", f"job {HOSTILE}@vm")
        shows(page, "#waiters", "98 waiting, each for 2 GPUs")
        waiting.close()


def test_a_gpu_in_use_without_a_claim_names_the_user_of_the_process(browser, agents, directory):
    busy = gpu("GPU-1", used=40_000, utilisation=97, processes=[[os.getpid(), 40_000]])
    driver = FakeDriver(directory / "driver", gpu("GPU-0", utilisation=3), busy, gpu("GPU-2", recovery=1))
    agent = agents("real", api={"http": "127.0.0.1:0"}, detect={"enabled": True}).start(**driver.environment).ready()
    browser.open(f"http://{agent.status()['http'][1]}/")
    shows(browser, ".gpu.busy", f"97%\n{USER}\n{Path('/proc/self/comm').read_text().strip()}: no claim")
    shows(browser, ".gpu.free", "3%")
    shows(browser, "#totals", "1 without a claim · 1 faulty")
    shows(browser, ".gpu.faulty", "faulty\nneeds a reset")
    open_details(browser)
    shows(browser, "#facts", f"pid {os.getpid()}")


def test_a_share_that_is_exceeded_names_its_user(browser, agents, directory):
    driver = FakeDriver(directory / "driver", gpu("GPU-0"))
    agent = agents("real", api={"http": "127.0.0.1:0"}, detect={"enabled": True}).start(**driver.environment).ready()
    reserve(agent, "small", gpu_memory="10GiB")
    driver.set(gpu("GPU-0", used=30_720, utilisation=97, processes=[[os.getpid(), 30_720]]))
    browser.open(f"http://{agent.status()['http'][1]}/")
    shows(browser, ".gpu .warn", f"{USER}: 20 GiB above its share")
    open_details(browser)
    shows(browser, "#facts", "%, 20 GiB above its share")


@pytest.mark.long
def test_status_page_shows_cordoned_and_dead_nodes_live(page, cluster):
    assert texts(page, "#counts, #link") == ["2 alive", "live"]
    cluster[0].call("cordon", {"reason": "new fans"})
    shows(page, ".card", "cordoned: new fans")
    shows(page, "#events", "gpu-box cordoned")
    shows(page, "#totals", "Free GPUs\n\n0 of 2")
    shows(page, "#totals", "0 claimed · 32 not offered")
    cluster[1].kill()
    shows(page, ".card.dead", "vm")
    shows(page, "#events", "vm failed")


def test_search_box_lists_fitting_nodes_for_a_requirement_resource_request_or_model(page):
    for question, *answers in (
        ("gpu_nvidia, gpu_vram_mb>=20GiB", "gpu-box", "1 of 2 nodes fits"),
        ("gpu_nvidia, cpu_count>=64", "None of 2 nodes fits", "cpu_count>=64"),
        ("gpu_nvidia,,", "gpu_nvidia,,\n           ^"),
        ("llama3.3:70b", "70B at Q4_K_M", "fits on 2 GPUs"),
        ("llama3.1:8b", "1 of 2 nodes fits. 1 more could run it slowly"),
        ("a GPU with 20 GB", "1 GPU with 18.6 GiB", "gpu-box"),
        ("--gpus 0.5 --cpus=4 --memory 8 GiB", "0.5 GPU, 4 CPUs, 8 GiB of memory", "gpu-box"),
        ("gpus=3", "None of 2 nodes fits", "3 requested"),
        ("--cpus 1 --require 'cpu_count<=8'", "vm", "1 CPU, cpu_count<=8"),
        ("--gpus 1.5", "a share never spans GPUs"),
        ("--gpu 1", "there is no flag --gpu;"),
        ("--gpus --cpus 1", "--gpus needs a value"),
        ("cpus=2, gpu_nvidia", "2 CPUs, gpu_nvidia"),
    ):
        ask(page, question)
        for text in answers:
            shows(page, "#answer", text)
    shows(page, ".card.best", "gpu-box")
    shows(page, ".card.unfit", "vm")


def test_search_without_a_match_lists_the_node_with_busy_gpus_as_the_nearest_miss(page, cluster, agents):
    agents("arm-box", gossip={"seeds": [cluster[0].address]}).start().ready()
    reserve(cluster[0], "all", gpus=2)
    ask(page, "--gpus 1")
    shows(page, "#answer", "arm-box: only problem")
    assert texts(page, "#answer li")[0].startswith("gpu-box: ")


@pytest.mark.long
def test_status_page_can_be_operated_by_keyboard_alone(page):
    for stop in ("question", "filter", "", "gpu-box"):
        page.press("Tab")
        assert page.js(FOCUSED) == stop
    page.press("ArrowDown")
    assert page.js(FOCUSED) == "vm"
    assert page.js("getComputedStyle(document.activeElement).outlineStyle") == "solid"
    page.press("Enter")
    shows(page, "#node", "2 of 2 unclaimed")
    page.press("Escape")
    page.until(f"!document.querySelector('#node').open && {FOCUSED} === 'vm'")
    page.press("Tab", shift=True)
    page.press("ArrowRight")
    page.until("document.querySelectorAll('.tile').length === 2")
    page.press("ArrowRight")
    shows(page, "#members tr", "gpu-box")
    page.press("Tab")
    page.press("Enter")
    page.until("document.querySelector('#head-name').getAttribute('aria-sort') === 'descending'")
    shows(page, "#members tr", "vm")
    page.press("/")
    page.type("4090")
    shows(page, "#shown", "1 of 2 nodes")


@pytest.mark.long
def test_light_and_dark_themes_have_enough_contrast(page):
    grounds = []
    for scheme in ("light", "dark"):
        page.scheme(scheme)
        text, ground = colors(page)
        grounds.append(ground)
        assert contrast(text, ground) >= 7
        for name in ("free", "claimed", "foreign", "bad", "soft", "link"):
            value = page.js(f"getComputedStyle(document.documentElement).getPropertyValue('--{name}')")
            color = [int(value.strip()[at : at + 2], 16) for at in (1, 3, 5)]
            assert contrast(color, ground) >= 4.5, (scheme, name)
    assert sum(grounds[0]) > 600
    assert sum(grounds[1]) < 200


def test_status_page_fits_a_phone_screen_and_escapes_html_from_other_nodes(page, cluster):
    reserve(cluster[1], "hostile", gpus=1, note=HOSTILE + "x" * 80)
    cluster[1].call("cordon", {"reason": HOSTILE + "x" * 80})
    ask(page, HOSTILE)
    shows(page, ".gpu.claimed", HOSTILE)
    shows(page, ".card.closed", HOSTILE)
    shows(page, "#answer", HOSTILE)
    open_details(page)
    shows(page, "#facts", HOSTILE)
    shows(page, "#labels", HOSTILE)
    for width in (320, 360, 768):
        page.width(width)
        for view in ("tiles", "table", "cards"):
            page.js(f"document.querySelector('#views [value={view}]').click()")
            assert page.js("document.documentElement.scrollWidth") <= width, view
            assert page.js("document.querySelectorAll('img').length") == 0
        assert page.js("document.querySelector('#node').scrollWidth") <= width


def test_status_page_contacts_no_other_host_and_enforces_its_content_security_policy(page):
    assert not [url for url in page.requests if url.endswith("/claims")], "idle nodes are not asked for claims"
    open_details(page)
    assert len(page.requests) >= 3
    assert [url for url in page.requests if not url.startswith((page.url, "data:,"))] == []
    assert page.complaints == []
    # The content security policy blocks an injected style.
    page.js(
        "document.body.append(Object.assign(document.createElement('style'), {textContent: 'body {display: none}'}))"
    )
    assert page.js("getComputedStyle(document.body).display") == "block"
    with socket.create_server(("127.0.0.1", 0)) as other:
        url = f"http://127.0.0.1:{other.getsockname()[1]}/"
        assert page.js(f"fetch('{url}').then(() => 'sent', () => 'blocked')") == "blocked"
    assert any("Content Security Policy" in str(said) for said in page.complaints)


@pytest.mark.long
def test_status_page_reconnects_after_an_agent_restart(page, cluster):
    one = cluster[0]
    port = one.status()["http"][1]
    one.stop()
    page.until("document.querySelector('#link').innerText.startsWith('not connected')")
    one.configure({"api": {"http": port}, "labels": {"cpu_count": 8}})
    one.start().ready()
    page.until("document.querySelector('#link').innerText === 'live'")
    shows(page, "#map", "8 of 8 unclaimed")


def test_status_page_shows_the_workers_section_only_while_workers_exist(page, cluster):
    is_hidden = "document.querySelector('#workers').parentElement.hidden"
    assert page.js(is_hidden)
    with (
        cluster[0].client() as here,
        cluster[1].client() as there,
        here.published("embed", "w1", HOSTILE),
        there.published("embed", "w2", "h:2", state="starting"),
    ):
        shows(page, "#workers", "1 ready, 1 starting\non gpu-box, vm")
        open_details(page)
        shows(page, "#facts", HOSTILE)
    page.until(is_hidden)


def test_status_page_shows_the_slots_of_a_pool(page, cluster):
    def host(slot):
        slot.ready("h:1")
        slot.lost.wait()

    with cluster[0].client() as here, here.pool("counters", slots=2, run=host):
        shows(page, "#workers", "ready\non gpu-box (slots 0, 1)")
        open_details(page)
        shows(page, "#facts", "counters, slot 1")


def test_status_page_shows_an_alert_for_a_service_without_ready_workers(page, cluster):
    labels = {"count": 2, "shoal.failure": HOSTILE, "shoal.failed_at": 1}
    with cluster[1].client() as there, there.published("chat", "s", "-", state="supervising", labels=labels):
        shows(page, "#alarm", f"chat of {USER} is down: 0 of 2 ready")
        shows(page, "#workers", f" ago: {HOSTILE}")
        shows(page, "#counts", "1 service down")
        with there.published("chat", "w", "h:1"):
            shows(page, "#counts", "1 service degraded")
            assert texts(page, "#alarm") == [""]


def test_status_page_names_the_service_on_a_shared_gpu_and_marks_cpu_and_ejected_workers(page, cluster):
    reserve(cluster[0], "half", gpus=0.5)
    with (
        cluster[0].client() as here,
        cluster[1].client() as there,
        here.published("chat", "w1", "h:1", claim_id="half") as chat,
        there.published("embed", "w2", "h:2", labels={"shoal.on_cpu": "cpu"}),
    ):
        shows(page, ".gpu.shared", f"{USER}\nchat\n12 GiB left")
        shows(page, "#map", "embed: on the CPU")
        assert "avoided" not in texts(page, "#map")[0]
        note = {"shoal.worker": f"{chat['node_id']}/w1", "shoal.why": "gives errors"}
        with there.published("chat", "note", "-", state="avoiding", labels=note):
            shows(page, ".gpu.shared", "avoided")
            shows(page, ".card", "chat: avoided")
            open_details(page)
            shows(page, "#facts", "ready, avoided")


def test_node_card_shows_the_only_for_restriction_and_clips_no_text_for_a_large_node(browser, agents):
    labels = {"cpu_count": 384, "ram_mb": 1 << 20}
    nas = agents("nas", api={"http": "127.0.0.1:0"}, node={"only_for": "backup"}, labels=labels).start().ready()
    reserve(nas, "some", cpus=0.25, memory="640GiB", node="nas")
    browser.open(f"http://{nas.status()['http'][1]}/")
    shows(browser, ".card", "only for backup")
    shows(browser, ".card .pools", "640 GiB claimed")
    clipped = "[...document.querySelectorAll('.pool, .pool span')].filter((e) => e.scrollWidth > e.clientWidth + 1)"
    for width in (320, 1366, 1440):
        browser.width(width)
        assert browser.js(f"{clipped}.map((e) => e.innerText)") == [], width
