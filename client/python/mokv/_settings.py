"""Combines the arguments of a client with the variables that the `mokv` command reads."""

import os
from collections.abc import Iterable
from dataclasses import dataclass, field, fields
from typing import TypedDict

DEFAULT_ENDPOINT = "127.0.0.1:8400"

type FilePath = str | os.PathLike[str]


class Options(TypedDict, total=False):
    """The keyword arguments for TLS and the login."""

    cacert: FilePath | None
    cert: FilePath | None
    key: FilePath | None
    tls_server_name: str | None
    user: str | None
    password: str | None
    password_file: FilePath | None


@dataclass
class Settings:
    """The settings of a client. Each has a variable, such as `MOKV_CACERT` for `cacert`."""

    endpoints: list[str]
    cacert: str | None
    cert: str | None
    key: str | None
    tls_server_name: str | None
    user: str | None
    password: str | None = field(repr=False)
    password_file: str | None


VARIABLES = {setting.name: f"MOKV_{setting.name.upper()}" for setting in fields(Settings)}
FILES = ("cacert", "cert", "key", "password_file")


def resolve(endpoints: str | Iterable[str] | None, options: Options) -> Settings:
    """Returns the settings. An argument overrides its variable, and an empty variable counts as unset."""
    given = {name: _text(name, value) for name, value in options.items() if value is not None}
    if unknown := options.keys() - VARIABLES.keys():
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")

    values = {name: os.environ.get(variable) or None for name, variable in VARIABLES.items() if name != "endpoints"}
    has_password_argument = "password" in given or "password_file" in given or ":" in given.get("user", "")
    if has_password_argument:
        values |= {"password": None, "password_file": None}
    values |= given

    # The files are read again later, when the program may have changed its directory.
    values |= {name: os.path.abspath(path) for name in FILES if (path := values[name])}
    settings = Settings(_endpoints(endpoints), **values)

    if (settings.cert is None) != (settings.key is None):
        raise ValueError("cert and key must be given together")
    if settings.cacert is None and (settings.cert or settings.tls_server_name):
        raise ValueError("cert and tls_server_name require cacert")

    if settings.user is None:
        if has_password_argument:
            raise ValueError("a password requires user")
    elif settings.password is None and settings.password_file is None:
        settings.user, colon, settings.password = settings.user.partition(":")
        if not colon:
            raise ValueError("user requires password or password_file")
    elif settings.password is not None and settings.password_file is not None:
        raise ValueError("password and password_file exclude each other")
    return settings


def _text(name: str, value: object) -> str:
    if name in FILES and isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if not isinstance(value, str):
        raise TypeError(f"{name} must be str, not {type(value).__name__}")
    return value


def _endpoints(endpoints: str | Iterable[str] | None) -> list[str]:
    if endpoints is None:
        endpoints = os.environ.get(VARIABLES["endpoints"], DEFAULT_ENDPOINT)
        if not endpoints.strip():
            # With the default, a program whose setting is missing would change the cluster of its own machine.
            raise ValueError("MOKV_ENDPOINTS is empty; set it to HOST:PORT, or unset it")
    if isinstance(endpoints, str):
        return endpoints.split(",")
    if not isinstance(endpoints, Iterable):
        raise TypeError(f"endpoints must be str or a list, not {type(endpoints).__name__}")
    return [_text("each of endpoints", endpoint) for endpoint in endpoints]
