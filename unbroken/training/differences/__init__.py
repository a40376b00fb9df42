"""Find the state that differs between ranks on purpose."""
