"""The state that a script holds without having registered it, such as a reference model, an average
or the best loss.

graph           where `state.discovery` looks for it
changes         which of its tensors were written in place
selection       which changes are saved, and which are named
initial_entries which entries of a changed container are left out
codec           adds modules and optimizers to the encoder
held_state      saves and restores it
record          the stored form; `first_format` reads the earlier one
"""
