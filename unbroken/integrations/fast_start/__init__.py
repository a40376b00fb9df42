"""Under ZeRO 3, skip the reads and transfers of weights that a restore would overwrite.

These patches only save time. `attaching.py` applies them to an attached Hugging Face job.
`zero3_pretrained` and `zero3_unread` shorten `from_pretrained`, and `weight_sync` shortens the
wrapping of the model in `Trainer.train`.
"""
