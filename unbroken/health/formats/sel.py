"""Parse the event log of a server's management controller (BMC), from `ipmitool sel (e)list`.

The log outlives reboots and repairs, so an entry is at most `suspect`.
"""

from __future__ import annotations

import re

from unbroken.health.records import MAX_MESSAGE_CHARS, Event, Sample, fold

ROW = r"^ *[0-9a-fA-F]{1,4} \| +(\d+[-/.]\d+[-/.]\d+|Pre-Init) +\|"

_FAULT = re.compile(
    r"(?i)\b(IERR|MCERR|CATERR|[PS]ERR|uncorrect|(?<!non-)fatal|machine check|thermal trip|"
    r"non-recoverable|(upper|lower) critical|critical over|parity|fail|fault|logging limit|device "
    r"disabled|AC lost|redundancy lost|critical stop|transition to critical)"
)
_REMEDY = (
    "Check the part that the entry names. If it has been repaired since, clear the log with "
    "ipmitool sel clear."
)


def parse(text: str) -> Sample:
    """Return the faults that no later "Deasserted" entry has cleared."""
    asserted: dict[tuple[str, str], list[Event]] = {}
    for line in text.split("\n"):
        if not re.match(ROW, line):
            continue
        _, date, time, sensor, what, state = [cell.strip() for cell in f"{line}|||".split("|")][:6]
        if state == "Deasserted":
            asserted.pop((sensor, what), None)
        elif _FAULT.search(f"{sensor} {what}"):
            summary = f"the BMC logged {sensor}: {what}"[:MAX_MESSAGE_CHARS]
            event = Event(
                "sel",
                "host",
                "suspect",
                summary,
                _REMEDY,
                time=f"{date} {time}",
                message=line.strip()[:MAX_MESSAGE_CHARS],
            )
            asserted.setdefault((sensor, what), []).append(event)
    return Sample(
        events=fold(event for events in asserted.values() for event in events),
        covers={"BMC event log"},
    )
