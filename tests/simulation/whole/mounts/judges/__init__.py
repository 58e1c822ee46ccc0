"""Compare what clients saw with what the reference model showed, by the promises of the manual.

Each module has a function `check`, which yields a text for each violation.
"""
