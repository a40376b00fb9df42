"""`verify` under `Run`: compute units a second time, and compare their gradients."""
