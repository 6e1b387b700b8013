"""Tests which messages are suspected of crashing their consumers."""

from spillway.broker.core.suspects import Suspects


def suspected(suspects):
    return [sequence for sequence in range(1, 9) if suspects.has(b"q", sequence)]


def test_the_messages_of_two_expired_leases_are_suspects_until_they_have_an_outcome():
    suspects = Suspects()
    suspects.spare(b"q", 1, 4)
    assert not suspected(suspects)
    suspects.spare(b"q", 2, 8)
    assert suspected(suspects) == [2, 3, 4] and not suspects.has(b"other", 2)
    for sequence, left in (2, [3, 4]), (3, [4]), (4, []):
        suspects.clear(b"q", sequence)
        assert suspected(suspects) == left
    assert not suspects.queues


def test_the_expiries_of_the_culprit_count_once_and_it_stays_the_only_suspect():
    suspects = Suspects()
    for _ in range(2):
        suspects.spare(b"q", 2, 4)
    assert suspects.uncounted(b"q", 2) == 2
    suspects.blame(b"q", 2)
    assert suspected(suspects) == [2] and not suspects.uncounted(b"q", 2)


def test_an_old_expiry_says_nothing_about_later_messages():
    suspects = Suspects()
    suspects.spare(b"q", 1, 4)
    suspects.spare(b"q", 5, 8)
    assert not suspected(suspects)
