"""Millions of files: whole commands, a mounted dataset, and the work of an operator."""
