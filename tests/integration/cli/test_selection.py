"""Commands select what they say, whatever the ids are and whichever argument is missing."""

import json
import re
from functools import partial

import pytest
from spillway.client import DeliveryPolicy, Destination, sync
from spillway.client.endpoints import HttpTarget

from tests.integration.cluster_process import ClusterProcesses
from tests.shells import passed

pytestmark = pytest.mark.xdist_group("selection")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    processes = ClusterProcesses(tmp_path_factory.mktemp("node"), 1, ["--shards", "1"])
    try:
        processes.start()
        yield processes.addresses[0]
    finally:
        processes.end()


@pytest.fixture
def run(node, command_line, monkeypatch):
    monkeypatch.setenv("SPILLWAY_ADDRESS", node)
    return command_line


def fill(run, destination, *keys):
    lines = "".join(
        json.dumps({"tenant": tenant, "key": key, "payload": "x"}) + "\n"
        for tenant in ("acme", "beta")
        for key in keys
    )
    assert run("produce", destination, "--json", stdin=lines)[0] == 0


@pytest.mark.parametrize(
    ("n", "words", "removed", "missing"),
    [
        (n, *one)
        for n, one in enumerate(
            [
                (["acme", "--key=-y"], 1, ""),
                (["acme", "--key="], 0, ""),
                (["acme", "--whole-tenant"], 2, ""),
                (["--whole-destination"], 4, ""),
                (["acme", "k"], 1, ""),
                (["acme"], 0, "--whole-tenant"),
                ([], 0, "--whole-destination"),
            ]
        )
    ],
)
def test_what_a_purge_removes(run, n, words, removed, missing):
    fill(run, f"purged-{n}", "-y", "k")
    code, _, err = run("purge", f"purged-{n}", *words, "--yes")
    assert (code == 2 and missing in err) if missing else (code, err) == (0, "")
    left = json.loads(run("purge", f"purged-{n}", "--dry-run", "-o", "json")[1])
    assert left["messages"] == 4 - removed


@pytest.mark.parametrize(
    "command",
    ["purge", "retry", "dead-letter add", "dead-letter purge", "dead-letter redrive", "replay"],
)
@pytest.mark.parametrize(
    ("words", "says"),
    [(["--whole-tenant"], "needs TENANT"), (["acme", "--whole-destination"], "cannot be combined")],
)
def test_options_that_disagree_with_the_arguments_are_refused(run, command, words, says):
    code, _, err = run(*command.split(), "d", *words)
    assert code == 2 and says in err


@pytest.mark.parametrize("command", ["add", "purge", "redrive"])
@pytest.mark.parametrize(
    ("words", "says"), [([], "--whole-destination"), (["acme"], "--whole-tenant")]
)
def test_a_missing_argument_selects_no_dead_letters(run, command, words, says):
    code, _, err = run("dead-letter", command, "d", *words, "--reason", "HTTP 400")
    assert code == 2 and says in err


def test_a_reason_selects_the_same_dead_letters_in_every_command(run, node):
    fill(run, "reasons", "400", "410", "422")
    with sync.Client(node) as client, client.consumer("reasons") as consumer:
        for message in [consumer.next_message(30) for _ in range(6)]:
            message.reject(f"HTTP {message.key}")

    def listed(*words):
        out = run("dead-letter", "list", "reasons", *words, "-o", "json")[1]
        return sorted(letter["key"] for letter in json.loads(out))

    assert listed("--reason", "HTTP 422") == ["422", "422"]
    for words in ["purge", "--yes", "--reason=HTTP 422"], ["redrive", "--reason=HTTP 410"]:
        assert run("dead-letter", *words, "reasons", "--whole-destination")[0] == 0
    assert listed() == ["400", "400"]


@pytest.mark.parametrize(
    "words",
    [
        "purge d acme -y --yes",
        "dead-letter add d acme --yes --yes",
        "dead-letter purge d -y -y",
        "replay d acme -y --yes",
    ],
)
def test_an_id_that_reads_as_yes_selects_nothing(run, words):
    code, _, err = run(*words.split())
    assert code == 2 and "is given twice" in err


def test_unsuppress_lifts_what_it_names(run, node):
    with sync.Client(node) as client:
        client.admin.erase_tenant("gone", suppress=True, wait=False)
        client.admin.erase_users("gone", "-y", suppress=True, wait=False)
        assert (
            run("unsuppress", "gone", "--key=")[0]
            == run("unsuppress", "gone")[0]
            == run("unsuppress", "gone", "--key=a", "--whole-tenant")[0]
            == 2
        )
        assert run("unsuppress", "gone", "--key=-y")[0] == 0
        assert client.admin.erasures("gone")[0].suppressed
        assert run("unsuppress", "gone", "--whole-tenant")[::2] == (0, "")
        assert (
            not client.admin.erasures("gone")[0].suppressed
            and not client.admin.erasures("gone", "-y")[0].suppressed
        )


@pytest.mark.parametrize(
    ("destination", "key"), [("crm", "-y"), ("hidden", "o'\u00a0$(touch ran)\u200b")]
)
def test_a_pasted_remedy_concerns_its_own_queue(run, node, tmp_path, destination, key):
    fill(run, destination, key, "other")
    with sync.Client(node) as client, client.consumer(destination) as consumer:
        for _ in range(4):
            consumer.next_message(30).retry(3600)
    told = run("explain", "--", destination, "acme", key)[1]
    (words,) = passed("dash", ["spillway " + re.search("dead-letter add .*", told)[0]], tmp_path)
    assert run(*words)[0] == 0
    letters = json.loads(run("dead-letter", "list", destination, "-o", "json")[1])
    assert [(one["tenant"], one["key"]) for one in letters] == [("acme", key)]


@pytest.mark.parametrize(
    "words",
    [
        "pause",
        "pause --for 10m",
        "resume",
        "resume --early",
        "retry",
        "replay --yes",
        "purge --yes",
        "dead-letter add --yes",
        "dead-letter purge --yes",
        "dead-letter redrive",
        "secret rotate",
    ],
)
def test_an_empty_argument_never_selects_everything(run, node, words):
    """An empty tenant is the one without a name."""
    name = "empty-" + words.replace(" ", "")
    with sync.Client(node) as client:
        admin = client.admin
        admin.create_destination(Destination(name, DeliveryPolicy(keep_delivered=600)))
        fill(run, name, "kept", "dead", "stuck")
        with client.consumer(name) as consumer:
            for message in [consumer.next_message(30) for _ in range(6)]:
                {
                    "kept": message.ack,
                    "dead": message.reject,
                    "stuck": partial(message.retry, 3600),
                }[message.key]()
        if words.startswith("resume"):
            admin.pause(name) if words == "resume" else admin.park(name, seconds=600)
        admin.update_destination(
            Destination(
                name, DeliveryPolicy(keep_delivered=600), http=HttpTarget("https://a.example/")
            )
        )

        def state():
            stats = admin.destination_stats(name)
            return (
                stats.messages,
                stats.dead_letters,
                admin.get_destination(name).http,
                admin.explain(name, "acme", "stuck").cause,
                admin.explain(name, "acme", "none").cause,
            )

        before = state()
        assert run(*words.split(), "")[0] != 0
        is_bulk = words.startswith(("replay", "purge", "dead-letter"))
        assert run(*words.split(), name, "", *["--whole-tenant"] * is_bulk)[0] != 2
        run(*words.split(), name, "acme", "")
        assert state() == before


@pytest.mark.parametrize(
    ("words", "missing"),
    [
        ("replay --yes", "--whole-destination"),
        ("replay acme --yes", "--whole-tenant"),
        ("secret rotate", "--whole-destination"),
        ("replay --whole-destination --yes", ""),
        ("replay acme --whole-tenant --yes", ""),
        ("replay acme --key=k --yes", ""),
        ("replay --id 1 --yes", ""),
        ("replay --dry-run", ""),
        ("secret rotate --whole-destination --overlap 0", ""),
        ("secret rotate acme", ""),
    ],
)
def test_replays_and_rotations_fail_if_only_a_missing_argument_selects_all(
    run, node, words, missing
):
    with sync.Client(node) as client:
        client.admin.update_destination(
            Destination(
                "warned", DeliveryPolicy(keep_delivered=600), http=HttpTarget("https://a.example/")
            ),
            create=True,
            remove=["http.signing_secrets"],
        )
    code, _, err = run(*re.sub("^replay|^secret rotate", r"\g<0> warned", words).split())
    assert (code == 2 and missing in err) if missing else (code == 0 and "warning" not in err)


@pytest.mark.parametrize(
    "words",
    [
        "erase acme _ --yes",
        "erase acme --key _ --yes",
        "erase acme --file _ --yes",
        "unsuppress acme _",
        "replay intact --id _ --yes",
        "replay intact --whole-destination --since _ --yes",
        "replay intact --whole-destination --until _ --yes",
        "replay intact --whole-destination --from _ --yes",
        "dead-letter purge intact --receipt _ --yes",
        "dead-letter redrive intact --receipt _",
        "destination delete _ --yes",
        "route delete _",
        "token revoke _",
        "token create t --read _",
        "token link acme --destination _",
        "token link _",
        "secret rotate intact acme --whole-destination",
    ],
)
def test_other_empty_arguments_are_refused(run, words):
    """`_` stands for an empty one."""
    fill(run, "intact", "k")
    code, _, err = run(*("" if word == "_" else word for word in words.split()))
    assert code != 0 and "No such" not in err
