"""After a failure, only the smallest thing waits that explains it: the event, its key, its tenant
or the destination."""

from __future__ import annotations

from collections import Counter

import pytest
from spillway.dispatcher.engine import blame
from spillway.dispatcher.engine.blame import Blame, Event
from spillway.dispatcher.http.result import Failure, Result
from spillway.dispatcher.http.statuses import decide
from spillway.dispatcher.ports import Action

TIMEOUT, NOBODY = Result(0, failure=Failure.TIMEOUT), Result(0, failure=Failure.CONNECT)


class Endpoint:
    """Answers events, which are named by their tenant and a number. Each has a key of its own
    unless one is given."""

    def __init__(self, own=False, rules=None):
        self.blame, self.now, self.own, self.rules = Blame(), 0.0, own, rules or {}
        self.skips_pickup = False

    def begin(self, tenant):
        request = self.blame.begin(tenant, self.own, self.now)
        request.skips_pickup = self.skips_pickup
        return request

    def takes(self, tenant, number, request=None, key=None):
        request = request or self.begin(tenant)
        self.blame.end(request)
        self.blame.succeeded(request, [Event(key or f"k{number}", 1, number)], self.now)

    def fails(self, tenant, number, answer, key=None):
        """Returns the name of the action."""
        request = self.begin(tenant)
        self.blame.end(request)
        guess = decide(Result(answer) if isinstance(answer, int) else answer, 0.0, self.rules)
        self.outcome = self.blame.judge(
            request, guess, Event(key or f"k{number}", 1, number), self.now
        )
        assert self.outcome.reason == guess.reason
        return self.outcome.action.value

    def run(self, tenant, numbers, answer, key=None):
        return Counter(self.fails(tenant, number, answer, key) for number in numbers)


@pytest.mark.parametrize("own", [False, True])
@pytest.mark.parametrize(
    ("answer", "believed"),
    [
        (400, {"reject": 4}),
        (422, {"reject": 4}),
        (500, {"retry": 4}),
        (502, {"retry": 4}),
        (TIMEOUT, {"retry": 2}),
        (401, {}),
        (503, {}),
    ],
)
def test_a_tenant_for_which_nothing_succeeds_is_parked_whatever_the_status(own, answer, believed):
    endpoint = Endpoint(own)
    endpoint.takes("a", 0)
    assert endpoint.run("a", range(1, 101), answer) == {
        **believed,
        "park": 100 - sum(believed.values()),
    }
    assert endpoint.fails("b", 200, 400) == "reject", "a neighbour's bad event is still its own"


def test_without_tenants_the_destination_is_parked():
    assert Endpoint().run("", range(6), 400) == {"reject": 4, "down": 2}


def test_no_connection_is_about_whoever_has_the_url():
    assert [Endpoint(own).fails("a", 1, NOBODY) for own in (False, True)] == ["down", "park"]


def test_one_event_that_keeps_failing_parks_nobody():
    assert Endpoint().run("a", [1] * 50, 500) == {"retry": 50}


def test_events_that_fail_while_others_succeed_park_nobody_however_many_they_are():
    endpoint = Endpoint()
    for number in range(100):
        assert endpoint.fails("a", number, 500) == "retry"
        endpoint.takes("a", 1000 + number)
    assert endpoint.run("a", range(100), 500) == {"retry": 100}


def test_an_event_that_is_refused_like_a_login_holds_up_only_its_queue_once_others_got_through():
    endpoint = Endpoint()
    assert endpoint.fails("a", 1, 404) == "park"
    endpoint.takes("a", 2)
    assert endpoint.run("a", [1] * 3, 404) == {"retry": 3}
    assert endpoint.fails("a", 1, Result(404, {"Retry-After": "5"})) == "park", (
        "the receiver has said when to come back"
    )


@pytest.mark.parametrize("own", [False, True])
def test_an_overloaded_receiver_costs_no_attempts_but_an_event_that_alone_gets_503_does(own):
    endpoint = Endpoint(own)
    for second in range(100):
        endpoint.now = second
        assert endpoint.run("a", [0, 1000 + second], 503) == {"park": 2}
        endpoint.takes("a", 1000 + second)

    endpoint.now += blame.BUSY_SECONDS
    assert [endpoint.fails("a", number, 503) for number in (0, 1)] == ["retry", "park"]
    endpoint.takes("a", 2)
    assert endpoint.fails("a", 1, 503) == "park", "twice may be chance"
    endpoint.now += blame.BUSY_ALONE_SECONDS
    assert endpoint.fails("a", 1, 503) == "retry"


def test_a_key_whose_events_are_all_bad_loses_them_while_other_keys_succeed():
    endpoint = Endpoint()
    endpoint.fails("a", 0, 400, "deleted user")
    endpoint.takes("a", 1000)
    assert endpoint.run("a", range(1, 100), 400, "deleted user") == {"reject": 99}


@pytest.mark.parametrize("outage", [False, True])
def test_the_events_that_were_held_back_tell_an_outage_from_a_run_of_bad_events(outage):
    endpoint = Endpoint()
    assert endpoint.run("a", range(10), 400) == {"reject": 4, "park": 6}
    endpoint.takes("a", 1000)
    if outage:
        endpoint.takes("a", 5)
    else:
        assert endpoint.fails("a", 5, 400) == "reject"
    assert endpoint.run("a", range(10, 210), 400) == (
        {"reject": 4, "park": 196} if outage else {"reject": 200}
    )


@pytest.mark.parametrize(("key", "lost"), [(None, 4 + 120), ("the only one", 4 + 360)])
def test_if_nothing_ever_succeeds_events_are_given_up_ever_more_rarely(key, lost):
    endpoint, found = Endpoint(), Counter()
    for endpoint.now in range(3601):
        found += endpoint.run("a", range(10 * endpoint.now, 10 * endpoint.now + 10), 400, key)
    assert found["reject"] == lost


def test_a_success_that_was_under_way_when_the_outage_began_proves_nothing():
    endpoint, found = Endpoint(), Counter()
    for i, slow in enumerate([endpoint.begin("a") for _ in range(50)]):
        found += endpoint.run("a", [i], 400)
        endpoint.takes("a", 1000 + i, slow)
    assert found == {"reject": 4, "park": 46}


def test_an_operators_rule_is_believed():
    assert Endpoint(rules={400: Action.REJECT}).run("a", range(100), 400) == {"reject": 100}


@pytest.mark.parametrize("answer", [400, 401, 429, 502, TIMEOUT])
def test_a_destination_for_which_nothing_succeeds_is_parked_and_loses_little(answer):
    endpoint, found = Endpoint(), Counter()
    for number in range(1000):
        found += endpoint.run(f"t{number}", [number], answer)
    assert found["reject"] + found["retry"] <= 16 and not found["down"]
    endpoint.now = 16.0
    assert (
        endpoint.run("later", range(2000, 2020), answer)["down"] >= 10
        and endpoint.outcome.delay == 1.0
    )


def test_tenants_that_fail_while_another_succeeds_never_park_the_destination():
    endpoint = Endpoint()
    for number in range(100):
        endpoint.fails(f"t{number}", number, 401)
    endpoint.takes("well", 1000)
    endpoint.now = 600.0
    assert {endpoint.fails(f"t{number}", 100 + number, 401) for number in range(100)} == {"park"}


@pytest.mark.parametrize("answer", [400, 401, 429, 502, TIMEOUT])
def test_bundles_that_skip_their_pickup_park_the_destination_only_if_nobody_can_connect(answer):
    endpoint = Endpoint()
    endpoint.skips_pickup = True
    for number in range(100):
        endpoint.now += 1.0
        assert endpoint.fails(f"t{number}", number, answer) != "down"
    assert endpoint.fails("well", 100, 400) == "reject"
    assert endpoint.fails("well", 101, NOBODY) == "down"


def test_quick_failures_do_not_park_the_destination_while_a_slow_request_may_succeed():
    endpoint = Endpoint()
    endpoint.begin("well")
    for number in range(100):
        endpoint.now += 0.05
        assert endpoint.fails(f"t{number}", number, 401) == "park"


def test_tenants_that_hang_get_a_quarter_of_the_slots_while_others_succeed():
    endpoint = Endpoint()
    for number in range(10):
        endpoint.fails(f"t{number}", number, TIMEOUT)
    endpoint.takes("well", 1000)
    sent = [
        endpoint.begin(f"t{i}")
        for i in range(10)
        if endpoint.blame.outcome_if_hanging(f"t{i}", 16, 0.0) is None
    ]
    assert len(sent) == 4 and endpoint.blame.outcome_if_hanging("well", 16, 0.0) is None
    assert endpoint.blame.outcome_if_hanging("t9", 16, 0.0).action is Action.STOP_TENANT


def test_memory_is_bounded_and_one_tenant_cannot_push_out_anothers_events(monkeypatch):
    monkeypatch.setattr(blame, "SUSPECTS_MAX", 100)
    endpoint = Endpoint()
    endpoint.fails("a", 0, 404)
    endpoint.takes("a", 1)
    endpoint.run("flood", range(10, 1000), 500)
    assert (
        repr(endpoint.blame) == "<Blame: 100 suspect events, 2 tenants>"
        and endpoint.fails("a", 0, 404) == "retry"
    )
    endpoint.blame.sweep(blame.FORGET_SECONDS + 1)
    assert repr(endpoint.blame) == "<Blame: 0 suspect events, 0 tenants>"


@pytest.mark.parametrize(
    ("answer", "first"), [(TIMEOUT, Action.RELEASE), (Result(500), Action.RETRY)]
)
def test_only_the_first_timeouts_of_an_event_are_put_down_to_too_many_requests(answer, first):
    endpoint = Endpoint()
    for action in (first, first, first, Action.RETRY):
        request = endpoint.begin("t")
        request.may_have_queued = True
        endpoint.blame.end(request)
        assert (
            endpoint.blame.judge(request, decide(answer, 0.0, {}), Event("k", 1, 1), 0.0).action
            is action
        )
