"""The model's operations: one file for each group of commands."""
