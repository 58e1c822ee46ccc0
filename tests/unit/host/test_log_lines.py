"""Names in a log remain text."""

import logging

from nokv.host.log_lines import line_handler


def test_a_name_adds_no_line_and_no_escape(capsys):
    record = logging.makeLogRecord({"msg": "lost %s", "args": ("a\x1b[31m\nb\u202e\udcff",)})
    line_handler("%(message)s").emit(record)
    assert capsys.readouterr().err == "lost a\\x1b[31m\\nb\\u202e\\xff\n"
