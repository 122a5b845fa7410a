"""One module for each part of the contract."""

from . import (
    calls,
    closing,
    credentials,
    elections,
    gateways,
    locks,
    pools,
    records,
    reverse_proxies,
    sessions,
    settings,
    watches,
)

__all__ = [
    "calls",
    "closing",
    "credentials",
    "elections",
    "gateways",
    "locks",
    "pools",
    "records",
    "reverse_proxies",
    "sessions",
    "settings",
    "watches",
]
