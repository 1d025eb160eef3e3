"""The types of arguments."""

from datetime import timedelta

type Data = str | bytes | bytearray | memoryview
"""A key or a value. A string is encoded as UTF-8."""

type Duration = float | timedelta
"""A time, in seconds if it is a number."""
