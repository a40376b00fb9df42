"""Decide whether a launch continues a stored training, or is another one (I29).

For example, a user starts a finished run's command again with another `--lr`. A resume would pass
off the old weights as the new result, so the launch is refused.

`rule.py` is the decision, and `settings.py` finds the differences that it judges. An attached shell
script may start several trainings, so `numbering.py` first chooses the run to compare with.
"""
