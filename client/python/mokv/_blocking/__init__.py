"""The blocking client. Its modules are generated from those of the asyncio client."""

from .._native import run

__all__ = ["run"]
