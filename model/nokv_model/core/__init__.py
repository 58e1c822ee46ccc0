"""The model's state, and the rules that all operations share."""
