"""Move tensors between their memory and the files of a checkpoint."""
