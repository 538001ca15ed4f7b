"""Documentation that is made from code is current, and links lead somewhere."""

import ast
import inspect
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import luxrelay
from luxrelay.cli.main import build_parser
from luxrelay.node.config.settings import KEYS

ROOT = Path(__file__).resolve().parents[2]
PARSER = build_parser()
EXAMPLES = ROOT / "examples" / "README.md"
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted(ROOT.glob("examples/*.md"))]
PAGES += sorted(ROOT.glob("docs/**/*.md"))


@pytest.mark.slow
def test_reference_pages_are_current() -> None:
    """The pages made from code say what the code says."""
    done = subprocess.run(
        [sys.executable, str(ROOT / "tools" / "generate_reference.py"), "--check"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def anchors(page: Path) -> set[str]:
    """Return what a page's headings are linked by."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    kept = [re.sub(r"[^\w\- ]", "", heading.lower()) for heading in headings]
    return {each.strip().replace(" ", "-") for each in kept}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    """Every relative link of a page names a file that is there, and a heading that it has."""
    for target, anchor in re.findall(r"\]\(([^)#\s]*)(?:#([^)\s]*))?\)", page.read_text()):
        if "://" in target:
            continue
        file = page.parent / target if target else page
        assert file.exists(), f"{page.name}: {target}"
        assert not anchor or anchor in anchors(file), f"{page.name}: {target}#{anchor}"


TYPED = {
    "README.md": "client/test_get_started.py",
    "examples/README.md": "manual/test_docs_commands.py",
    "docs/explanation/resolved-time.md": "consortium/test_resolved.py",
    "docs/how-to/audit-log.md": "client/test_log_spool.py",
    "docs/how-to/consortium.md": "manual/test_consortium_guide.py",
    "docs/how-to/archive.md": "manual/test_docs_commands.py",
    "docs/how-to/operate-the-archive.md": "manual/test_docs_commands.py",
    "docs/how-to/archive-on-a-cluster.md": "archive/test_archive_cluster.py",
    "docs/how-to/ask-the-archive.md": "archive/test_archive_people.py",
    "docs/how-to/prove-a-message.md": "cli/test_proof_files.py",
    "docs/how-to/prove-a-period.md": "manual/test_period_guide.py",
    "docs/how-to/backup.md": "manual/test_docs_commands.py",
    "docs/how-to/deploy.md": "manual/test_docs_commands.py",
    "docs/how-to/topics-and-tokens.md": "cluster/test_changes.py",
    "docs/how-to/containers.md": "../deployment/test_platforms.py",
    "docs/how-to/certificates.md": "health/test_certificates.py",
    "docs/how-to/monitor.md": "manual/test_docs_commands.py",
    "docs/how-to/sizing.md": "manual/test_docs_commands.py",
    "docs/how-to/secure.md": "manual/test_docs_commands.py",
    "docs/how-to/end-user-tokens.md": "manual/test_end_user_tokens.py",
    "docs/how-to/providers.md": "manual/test_docs_commands.py",
    "docs/how-to/prepaid.md": "manual/test_docs_commands.py",
    "docs/how-to/publish-with-kzg.md": "manual/test_docs_commands.py",
    "docs/how-to/run-a-service.md": "manual/test_service_guide.py",
    "docs/how-to/change-feed.md": "manual/test_docs_commands.py",
    "docs/how-to/webhooks.md": "cluster/test_postgres_to_url.py",
    "docs/how-to/share-work.md": "manual/test_docs_commands.py",
    "docs/how-to/follow-many-topics.md": "manual/test_docs_commands.py",
    "docs/how-to/keep-the-latest.md": "manual/test_table_guide.py",
    "docs/how-to/encrypt.md": "manual/test_encryption_guide.py",
    "docs/how-to/read-history.md": "manual/test_docs_commands.py",
    "docs/how-to/sign-post-quantum.md": "manual/test_post_quantum.py",
    "docs/how-to/simulate.md": "manual/test_docs_commands.py",
    "docs/how-to/erase.md": "manual/test_docs_commands.py",
    "docs/how-to/finalize.md": "validity/test_one_validator_key.py",
    "docs/how-to/announce-blocks.md": "node/test_blocks.py",
    "docs/tutorial/three-relays.md": "cluster/test_cluster_init.py",
    "docs/tutorial/spark.md": "manual/test_spark_tutorial.py",
    "docs/tutorial/two-organisations.md": "manual/test_two_organisations.py",
    "docs/how-to/troubleshoot.md": "health/test_doctor.py",
    "docs/how-to/upgrade.md": "../interop/test_last_release.py",
    "docs/how-to/write-a-client.md": "manual/test_docs_commands.py",
    "docs/how-to/write-a-policy.md": "manual/test_docs_commands.py",
    "docs/reference/command.md": "manual/test_reference_commands.py",
    "docs/reference/fees-and-policies.md": "validity/test_sidecars.py",
    "docs/reference/spark-source.md": "archive/test_archive_source.py",
    "docs/reference/text.md": "client/test_pipes.py",
    "docs/tutorial/get-started.md": "client/test_get_started.py",
    "docs/tutorial/browser-chat.md": "../browser/test_chat_page.py",
    "docs/how-to/use-a-channel.md": "manual/test_docs_commands.py",
}
"""Pages with commands, and what below tests/integration types them."""


def test_every_page_with_commands_is_typed() -> None:
    """A new page that tells people to type something has a test that does."""
    pages = {str(page.relative_to(ROOT)) for page in PAGES if commands_of(page)}
    assert pages == set(TYPED)
    for place in TYPED.values():
        assert (ROOT / "tests" / "integration" / place).exists()


def test_the_index_of_the_examples_has_every_program() -> None:
    """A new example gets a row in examples/README.md."""
    programs = {path.name for path in EXAMPLES.parent.glob("*.py")}

    assert not programs - set(re.findall(r"\]\((\w+\.py)\)", EXAMPLES.read_text()))


def test_pages_name_no_commit_but_the_last_release() -> None:
    """Pages describe the present; what was measured or done at another commit is in git."""
    allowed = {"d3d46012", "ed25519", "5f3a90c1"}  # the last: a token id
    commit = re.compile(r"\b(?=[0-9a-f]{7,8}\b)(?=\d*[a-f])[a-f]*\d\w*")
    found = {page.name: set(commit.findall(page.read_text())) - allowed for page in PAGES}

    assert not {name: commits for name, commits in found.items() if commits}


def test_keys_and_metrics_that_pages_name_exist():
    """A misspelt key stops a relay's start, and a misspelt metric never alerts."""
    generated = "".join(
        (ROOT / "docs" / "reference" / f"{name}.md").read_text() for name in ("metrics", "errors")
    )
    known = {f"{key.section}.{key.name}" for key in KEYS} | set(re.findall(r"`(.+?)`", generated))
    sections = "|".join({key.section for key in KEYS} - {"channel"})  # also a variable of examples
    named = rf"`((?:{sections})\.(?!py`|ts`|log`)[a-z_]+|(?:lux)?relay_(?!archive)[a-z_]+)`"
    wrong = [
        (page.name, name)
        for page in PAGES
        for name in re.findall(named, page.read_text())
        if name not in known
    ]

    assert not wrong


def commands_of(page: Path) -> list[list[str]]:
    """Return the arguments of every `luxrelay` command of a page's indented and fenced blocks."""
    text = page.read_text().replace("\\\n", " ")
    lines = re.findall(r"^(?: {4}|(?=luxrelay ))(.*)$", text, re.MULTILINE)
    parts = [part for line in lines for part in re.split(r" (?:\||>>?) ", line)]
    return [shlex.split(part, comments=True)[1:] for part in parts if part.startswith("luxrelay ")]


@pytest.mark.parametrize(
    "page", [page for page in PAGES if commands_of(page)], ids=lambda page: str(page.name)
)
def test_commands_are_commands(page: Path) -> None:
    """Every command that a page shows is one, with options that exist."""
    for arguments in commands_of(page):
        if arguments[0].startswith("-"):
            continue
        try:
            PARSER.parse_args(arguments)
        except SystemExit as error:
            pytest.fail(f"{page.name}: luxrelay {' '.join(arguments)} ({error})")


def test_the_calls_for_users_of_other_systems_exist() -> None:
    """The tables are not run, so each Python call in them is bound to its signature."""
    page = (ROOT / "docs" / "explanation" / "coming-from.md").read_text()
    calls = re.findall(r"`((?:client\.\w+|Client|Group)\(.*?\))`", page.split("## Centrifugo")[0])
    assert len(calls) > 20
    for text in calls:
        call = ast.parse(text, mode="eval").body
        if isinstance(call.func, ast.Attribute):
            signature, first = inspect.signature(getattr(luxrelay.Client, call.func.attr)), [None]
        else:
            signature, first = inspect.signature(getattr(luxrelay, call.func.id)), []
        signature.bind(*first, *call.args, **{each.arg: each.value for each in call.keywords})
