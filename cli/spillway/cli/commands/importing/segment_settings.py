"""Translates the settings of a destination in Segment, such as its API key or its webhook URLs,
into a tenant's endpoint. It does no I/O.

Each setting is renamed, and kept if the destination in Spillway asks for it. Settings that are
missing, masked in the export or without a counterpart are collected in `Losses`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
from spillway.cli.commands.importing.exports import Exported
from spillway.cli.commands.importing.segment_vendors import TRANSLATIONS, URL, Region, Translation
from spillway.client.endpoints import Endpoint
from spillway.client.policy import Need
from spillway.contract import exact_json

_VALUES = "values."
# Segment's API puts bullets in place of most of a secret. People who share exports use stars.
_MASK = re.compile(r"•|\*{4}")
_TEST_MODE = re.compile(r"(?:^|_)(?:test|sandbox)|Test|Sandbox")
_MASKED = (
    "The export lacks a setting, or has only its mask. Put it into the file and import again, or "
    "let the customer enter it in the portal."
)
_OTHER_CREDENTIALS = (
    "Segment does not export these credentials. Let the customer connect the account in the portal."
)
_UNKNOWN_REGION = "The region of the account is unknown. Check where the data should go."
_UNKNOWN_CLASSIC = (
    "This classic destination has other settings than the one in Spillway. Check all of them."
)
_TEST_ACCOUNT = "The destination is in a test mode, which Spillway's lacks."
_UNUSED = "The destination in Spillway has no such settings."
_SIGNATURE = (
    "Spillway does not send Segment's header X-Signature. Let the receiver verify Spillway's "
    "signatures; see docs/deliver/webhooks.md."
)
_OWN_REQUEST = "The webhook has its own method, body or batches. Spillway posts each whole event."


@dataclass(slots=True)
class Losses:
    """What cannot be carried over of one destination. Each entry is a thing and a reason."""

    harmless: list[tuple[str, str]] = field(default_factory=list)
    # With any of these, the destination could get wrong events, or none. So it is switched off.
    disabling: list[tuple[str, str]] = field(default_factory=list)


def endpoint_of(destination: Exported, needs: Mapping[str, Need], losses: Losses) -> Endpoint:
    """Returns the settings that a destination's `needs` ask for. Raises InvalidArgument."""
    metadata, settings = destination.child("metadata"), destination.child("settings").fields
    translation = TRANSLATIONS.get(metadata.text("slug"))
    # Segment calls a destination "classic" if it predates those with actions and mappings.
    is_unknown_classic = translation is None and not metadata.children("actions")
    translation = translation or Translation()

    values: dict[str, str] = {}
    masked, unused = [], []
    defaults = {
        one.text("name"): one.fields.get("defaultValue") for one in metadata.children("options")
    }
    for setting, given in settings.items():
        name = translation.values.get(setting, setting)
        if is_empty(given) or (translation.region and setting == translation.region.setting):
            continue
        if _VALUES + name not in needs or (text := _text(given)) is None:
            if given != (defaults.get(setting) or False):
                unused.append(setting)
        elif _MASK.search(text):
            masked.append(name)
        else:
            values[name] = text
    if translation.region:
        _add_region(translation.region, settings.get(translation.region.setting), values, losses)

    required = [key for key, need in needs.items() if need.required is not False]
    lacking = [key for key in required if key.removeprefix(_VALUES) not in values]
    names = [key.removeprefix(_VALUES) for key in lacking if key.startswith(_VALUES)]
    _note(losses.disabling, list(dict.fromkeys(names + masked)), _MASKED)
    _note(
        losses.disabling,
        [key for key in lacking if not key.startswith(_VALUES)],
        _OTHER_CREDENTIALS,
    )
    tests = [setting for setting in unused if _TEST_MODE.search(setting) and settings[setting]]
    _note(losses.disabling, tests, _TEST_ACCOUNT)
    _note(losses.harmless, [setting for setting in unused if setting not in tests], _UNUSED)
    if is_unknown_classic and not lacking:
        losses.disabling.append(("its settings", _UNKNOWN_CLASSIC))
    url = values.pop(URL, "") if _VALUES + URL not in needs else ""
    return Endpoint(url, values=values)


def _add_region(region: Region, given: Any, values: dict[str, str], losses: Losses) -> None:
    words = (_text(given) or "").lower().split()
    if not words or region.value in values:
        return
    if words[0] not in region.choices:
        losses.disabling.append((region.setting, _UNKNOWN_REGION))
    elif region.choices[words[0]]:
        values[region.value] = region.choices[words[0]]


def classic_hooks(destination: Exported, losses: Losses) -> list[Endpoint]:
    """Returns an endpoint for each URL of a classic Webhooks destination."""
    settings = destination.child("settings")
    hooks = [
        _hook(
            hook.text("hook"),
            {one.text("key"): one.text("value") for one in hook.children("headers")},
            losses,
        )
        for hook in settings.children("hooks")
        if hook.text("hook")
    ]
    # This older setting repeats the first URL, if there is a list.
    if not hooks and settings.text("globalHook"):
        hooks.append(_hook(settings.text("globalHook"), {}, losses))
    _check_signature(settings, losses)
    return hooks


def mapped_hook(destination: Exported, mapping: Exported, losses: Losses) -> Endpoint | None:
    """Returns the endpoint of one mapping of Webhooks (Actions), unless its URL is computed."""
    fields = mapping.child("settings").fields
    url, headers = fields.get("url"), fields.get("headers") or {}
    if not isinstance(url, str) or not url:
        return None
    plain = headers if isinstance(headers, dict) else {}
    plain = {name: value for name, value in plain.items() if isinstance(value, str)}
    if (
        plain != headers
        or fields.get("method") not in (None, "POST")
        or fields.get("data") not in (None, {"@path": "$."})  # the whole event
        or fields.get("enable_batching")
    ):
        losses.disabling.append((f"the mapping {mapping.text('name')!r}", _OWN_REQUEST))
    if destination.child("metadata").text("slug") == "extensible-webhook":
        losses.disabling.append(("its authentication", _OTHER_CREDENTIALS))
    _check_signature(destination.child("settings"), losses)
    return _hook(url, plain, losses)


def _hook(url: str, headers: dict[str, str], losses: Losses) -> Endpoint:
    masked = [name for name, value in headers.items() if _MASK.search(value)]
    _note(losses.disabling, masked, _MASKED)
    kept = {name.strip(): value for name, value in headers.items() if name and name not in masked}
    return Endpoint(url.strip(), kept)


def _check_signature(settings: Exported, losses: Losses) -> None:
    if settings.text("sharedSecret"):
        losses.disabling.append(("sharedSecret", _SIGNATURE))


def is_empty(value: Any) -> bool:
    """Returns whether a setting is one that nobody has filled in."""
    return value is None or value in ("", [], {})


def _text(value: Any) -> str | None:
    """Returns a setting as the text that the catalog's destinations expect, or None for an
    object."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        items = [_text(item) for item in value]
        return None if None in items else ",".join(filter(None, items))
    if isinstance(value, int | float | msgspec.Raw):
        return exact_json.encode(value).decode()
    return value.strip() if isinstance(value, str) else None


def _note(losses: list[tuple[str, str]], names: Sequence[str], reason: str) -> None:
    if names:
        losses.append((", ".join(names), reason))
