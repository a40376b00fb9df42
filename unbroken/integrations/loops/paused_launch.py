"""Keep a loop paused if the launcher restarts the job after the pause.

    for step in range(num_steps):
        ...
        if time.time() - began > limit:
            break
    evaluate(model)                         # is killed

The restarted script's clock begins anew, so it would train for a second `limit`. The journal
therefore has the exits that the pause has taken, and a restart within the same launch takes each of
them at its next test. A new launch trains on.
"""

from __future__ import annotations

from contextlib import suppress

from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.events import PAUSED
from unbroken.core.journal.records import EventRecord
from unbroken.integrations.loops.sites import SOURCES
from unbroken.store.logs.journal import read_ends
from unbroken.store.tiers.choose import tier_at
from unbroken.training.collectives.together import as_connection_lost
from unbroken.training.launches.attempts import launch_id
from unbroken.training.session.session import Session
from unbroken.worker.link import Ask, tell
from unbroken.worker.start_reason import StartReason, reason_after

ExitKey = tuple[str, int]
"""A loop's `Site.key`, and an index in its `Site.exits`."""


def note_pause(session: Session, exits: list[ExitKey]) -> None:
    """Journal a pause, unless the launcher has signalled the script in order to restart it."""
    if not getattr(tell(Ask()), "restart", ""):
        facts = {"launch": launch_id(), "exits": exits}
        session.journal.add_event(PAUSED.record(session.counters.step, facts))


def exits_of_pause(session: Session) -> list[ExitKey]:
    """Return the exits of this launch's pause since the restored snapshot. Call on all ranks."""
    context, plan, exits = session.context, session.generation.plan, list[ExitKey]()
    sites = (site for source in SOURCES.values() for site in source.sites.values())
    if session.exchange.rank == 0 and any(site.exits for site in sites):
        tier, lineage = tier_at(context.settings.directory), context.config.lineage
        with suppress(UnbrokenError, OSError):  # `certify` reports an unreadable journal
            exits = [
                key
                for generation in range(plan.stored_generation, plan.generation)
                for one in read_ends(tier, lineage, generation)[1]
                if isinstance(one, EventRecord) and one.name == PAUSED.name
                if reason_after(one.facts.get("launch")) is StartReason.RESTART
                for key in one.facts.get("exits", ())
            ]
    with as_connection_lost("at the start,"):
        return list(session.exchange.share(exits, list[ExitKey])[0])
