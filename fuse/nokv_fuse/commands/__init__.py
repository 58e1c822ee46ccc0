"""The program that keepers start. The commands of users are in `nokv.cli.mount`."""
