"""Decides whether a winner that is not established may make way for other candidates (quorum-protocol §5.4). Pure.

A winner keeps its voters out of other elections while it waits for them, so a blocked quorum port stops all writes for
that long. A short timeout for every winner would be simpler, but the others then elect as if that winner were down. If
a disk was rolled back unnoticed, the winner may have the last copy of an acknowledged write, and an outdated quorum
would continue without it. So the winner first compares its history with those that the other voters have reported:

- If no outdated quorum can win without it, the winner ``is_replaceable``. It yields after the step timeout, which
  begins at a tick.
- Any other winner waits for the connect timeout or initLimit, and gives its own disk syncLimit. Then it withdraws too,
  because its extra writes may be uncommitted, as those of a former leader often are.
- If the winner knows that the others have forgotten a committed write, it gives its own disk initLimit, and makes way
  only for the voters that still have that write (``count_other_copies``). If there are none, it stays a candidate.

One equal candidate does not make a winner replaceable. Among five voters, two that have a write could yield in turn,
and leave the election to the three that lack it.

``peer/leader/discovery.py`` applies the timeouts, and ``zab/retry_policy.py`` the withdrawal.

What must never happen: a winner yields early although a quorum without its history could replace it.
"""

from collections.abc import Mapping, Sequence, Set as AbstractSet

from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.standing import knowledge

History = tuple[int, int]
"""The currentEpoch and the last zxid that a voter reports."""


def is_replaceable(
    winner: int,
    own: History,
    reported: Mapping[int, History],
    synchronized: AbstractSet[int],
    configs: Sequence[QuorumConfig],
) -> bool:
    """Return True if every quorum includes the ``winner``, or a voter that has at least the winner's ``own`` history.

    A voter has that history if it has ``reported`` it, or if the winner has ``synchronized`` it. A voter without a
    report counts as outdated. A quorum of any one of the ``configs`` counts, because its voters may know no other.
    """
    current = {sid for sid, history in reported.items() if knowledge(*history) >= knowledge(*own)}
    return _meets_every_quorum({winner, *current, *synchronized}, configs)


def count_other_copies(
    committed: int, reported: Mapping[int, History], synchronized: AbstractSet[int], configs: Sequence[QuorumConfig]
) -> int | None:
    """Return how many other candidates have the ``committed`` zxid, or None unless the reports prove a rollback.

    A quorum has stored that zxid. So if every quorum includes a voter that lacks it and shows no loss, one of those
    voters has forgotten it, and they could establish a leader. A voter that shows a loss reports epoch 0. The first of
    the ``configs`` is the committed one, which decides who can lead.
    """
    lacking = {sid for sid, history in reported.items() if history[0] and knowledge(*history)[1] < committed}
    lacking -= synchronized
    if not _meets_every_quorum(lacking, configs):
        return None
    copies = {sid for sid, history in reported.items() if history[0]} - lacking
    return sum(configs[0].can_lead(sid) for sid in copies)


def _meets_every_quorum(sids: AbstractSet[int], configs: Sequence[QuorumConfig]) -> bool:
    return not any(config.contains_quorum(config.voters - sids) for config in configs)
