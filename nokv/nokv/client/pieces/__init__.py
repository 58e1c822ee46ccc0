"""Files that consist of pieces, such as the tensors of a checkpoint, for synchronous callers."""
