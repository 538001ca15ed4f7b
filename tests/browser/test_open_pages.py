"""Pages that stay open at `luxrelay dev`, while clients with default settings go on."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from forked import run_command  # in tests/support

from luxrelay import Client, Group
from luxrelay.base.settings.units import size_text

from .test_dashboard import ORDERS, READY, click, dev, element, says, texts, type_into, unlock  # noqa: F401

# ruff: noqa: F811  the fixture is imported
pytestmark = [pytest.mark.browser, pytest.mark.slow]
LETTERS = f"{ORDERS}/dead-letters"
REFRESHES = 3
# The page is loaded again, and has no elements for a moment.
SIGNED_IN = "document.querySelector('#health[data-state=good] ~ #sign-out:not([hidden])') !== null"
WATCH_FOR_FAILURES = """
window.failures = new Set();
new MutationObserver(() => {
  const shown = document.body?.innerText ?? "";
  const failure = /.*(Could not|No connection|undefined|NaN|\\[object).*/g;
  for (const [line] of shown.matchAll(failure)) failures.add(line);
}).observe(document, { subtree: true, childList: true, characterData: true, attributes: true });
"""


@pytest.fixture
def page(dev, browser):  # noqa: ARG001  the relay must outlast the checks
    """A tab that must neither show nor log an error, even for a moment."""
    browser.command("Page.addScriptToEvaluateOnNewDocument", source=WATCH_FOR_FAILURES)
    yield browser
    assert browser.evaluate("[...failures]") == []
    assert browser.errors == browser.network_errors == []


@pytest.fixture
def client(dev):
    with Client(dev["gateway"], dev["token"]) as made:
        yield made


@pytest.fixture
def busy_client(dev):
    """A client that packs from its first record on, as any does once it is busy."""
    with Client(dev["gateway"], dev["token"], pack=True) as made:
        yield made


@pytest.fixture
def command(tmp_path):
    """Runs a command in the context of `luxrelay dev`."""

    def run(*words):
        done = run_command(*words, variables={"XDG_CONFIG_HOME": str(tmp_path / "CONFIG")})
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


@contextmanager
def traffic(client):
    """Send packs of format 2 and plain messages, and let a worker reject some of them."""
    ended = threading.Event()
    packed = []

    def run():
        with client.subscribe(ORDERS, group="billing") as jobs:
            for turn in range(10_000):
                for number in range(3):
                    client.send(ORDERS, f"order {turn}.{number}", key=f"crate-{number}")
                client.flush()
                client.publish(ORDERS, b"\0\xff")
                jobs.receive(60).reject("no card")
                others = [jobs.receive(60) for _ in range(3)]
                packed.append([job for job in others if job.packed])
                for job in others:
                    job.ack()
                if ended.wait(0.7):
                    return

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run)
        try:
            yield
        finally:
            ended.set()
        running.result()
    assert all(packed), "a turn had no pack"
    newest = next(each for each in reversed(client.history(ORDERS).messages) if each.packed)
    assert b"lux.pack.2".hex().encode() in newest.proof(whole_pack=True)


@pytest.mark.parametrize(
    "view",
    [
        ("", False),
        (f"#topic={ORDERS}", False),
        (f"#topic={ORDERS}", True),
        (f"#topic={LETTERS}", False),
    ],
)
def test_a_page_stays_current_without_an_error(dev, page, busy_client, command, view):
    place, signed_in = view
    listed = "history" if place else "messages"
    command("topic", "set", ORDERS, "--keep-latest")
    with traffic(busy_client):
        page.open(f"{dev['gateway']}/{place}", dark=False)
        page.until(READY)
        if signed_in:
            click(page, "#sign-in")
            unlock(page, dev["token"])
            page.until(SIGNED_IN)
        page.evaluate("document.querySelectorAll('details').forEach(each => each.open = true)")
        # The live view changes with every message, and a topic's list at each refresh.
        for _ in range(REFRESHES if place else 10 * REFRESHES):
            shown = page.until(f"{element(listed)}.firstElementChild?.textContent")
            page.until(
                f"({element(listed)}.firstElementChild?.textContent ?? {shown!r}) !== {shown!r}"
            )
        page.picture(f"open-{listed}-{len(place)}-{signed_in}")


def test_a_table_appears_and_an_unfolded_value_follows_its_key(dev, page, client, command):
    client.publish(ORDERS, "a" * 900, key="crate")
    page.open(f"{dev['gateway']}/#topic={ORDERS}", dark=False)
    page.until(says("history", "aaa"))
    assert page.evaluate(f"{element('values')}.hidden")

    command("topic", "set", ORDERS, "--keep-latest")
    page.until(f"!{element('values')}.hidden")
    click(page, "#values-title")
    type_into(page, "key", "crate")
    click(page, "#value-list summary")
    client.publish(ORDERS, "b" * 900, key="crate")
    page.until(f"{texts('#value-list [open] .text')}[0] === '{'b' * 900}'")
    client.delete(ORDERS, key="crate")
    page.until(f"{says('value-list', 'deletes its key')} && !{says('value-list', 'bbb')}")


def test_the_settings_offer_a_sign_in_and_agree_with_the_command(dev, page, command):
    command("topic", "set", ORDERS, "--quota", "264MiB", "--yes")
    page.open(f"{dev['gateway']}/#topic={ORDERS}", dark=False)
    page.until(READY)
    click(page, "#settings summary")
    page.until(f"{element('settings-sign-in')}.checkVisibility()")
    click(page, "#settings-sign-in")
    page.picture("sign-in")
    unlock(page, dev["token"])
    page.until(SIGNED_IN)
    click(page, "#settings summary")
    page.until(says("setting-rows", "264 MiB"))

    sizes = [33 * 2**28, 35 * 2**28, 1023, 123_456, 999_999_999]
    shown = page.evaluate(f"import('./dashboard/dom.js').then(({{ size }}) => {sizes}.map(size))")
    assert [x.replace(" ", "").replace(",", "") for x in shown] == list(map(size_text, sizes))


def test_a_parked_key_has_its_count_and_leads_to_its_own_letter(dev, page, client):
    for number in range(71):
        client.publish(ORDERS, f"first of {number}", key=f"crate-{number}")
    with client.subscribe(ORDERS, group=Group("billing", ordered="key")) as jobs:
        jobs.receive(60).reject("bad")
        page.open(f"{dev['gateway']}/", dark=False)
        page.until(says("group-rows", "1 parked key"))
        for _ in range(70):
            jobs.receive(60).reject("bad")
        page.until(says("group-rows", "71 parked keys"))
    for number in range(40):
        client.send(ORDERS, f"change {number}", key="crate-0")
    client.flush()

    page.until(f"/^crate-0parked .*, 40 jobs behind it$/.test({texts('.parked li')}[0])")
    page.until(says("group-rows", "parked behind a dead letter"))
    click(page, ".parked a")
    page.until(f"{texts('#history .marked .text')}.join() === 'first of 0'")
    page.picture("parked-letter")
