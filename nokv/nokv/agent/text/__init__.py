"""Pure functions on text: encodings, line ranges, regular expressions, globs and edits."""
