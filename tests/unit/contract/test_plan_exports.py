"""Tests plans that come from Segment and RudderStack, in the layouts that their tools write."""

import json

import pytest
from spillway.contract import exact_json
from spillway.contract.plans.checkers import Checkers
from spillway.contract.plans.choice import RuleBook
from spillway.contract.plans.plan import EVENTS_MAX, parse_plan
from spillway.contract.plans.remarks import SUMMARY_BYTES_MAX
from spillway.contract.plans.review import reviewed

DRAFT_7 = "http://json-schema.org/draft-07/schema#"
NEVER = "0001-01-01T00:00:00.000Z"
UNPLANNED = ["unplanned_event"]


def needing(field, part="properties", **keywords):
    """Returns a schema as Segment's editor writes it, with one required field."""
    inner = {"id": f"/properties/{field}", "description": "", "type": ["string"], **keywords}
    described = {"type": "object", "properties": {field: inner}, "required": [field]}
    return {
        "$schema": DRAFT_7,
        "type": "object",
        "labels": {"team": "shop"},
        "properties": {"context": {}, "traits": {}, "properties": {}, part: described},
        "required": [part],
    }


def rule(key, schema, kind="TRACK", version=1):
    fields = {"type": kind, "version": version, "jsonSchema": schema, "deprecatedAt": NEVER}
    return fields if key is None else {"key": key, **fields}


def unwrapped(key, schema):
    """Returns a rule as Typewriter 8 saves it."""
    inner = schema["properties"]["properties"]
    metadata = {"name": key, "type": "TRACK"}
    flat = schema | {"properties": {}} | inner | {"$id": "x", "eventMetadata": metadata}
    return rule(key.replace("#", "", 1), flat)


def track(name, **properties):
    return {"type": "track", "event": name, "properties": properties}


class Applied:
    def __init__(self, document):
        review = reviewed(json.dumps(document).encode())
        self.warnings, self.document = review.warnings, review.document
        self.plan = parse_plan(review.document)

    def check(self, call):
        event = {"userId": "ada"} | call
        payload, book = json.dumps(event).encode(), RuleBook(self.plan)
        assert book.choose(exact_json.decode(payload), "") == book.choose_for_payload(payload, "")
        return Checkers(self.plan).check(payload, "")[1]

    def wrong(self, call):
        """Returns the fields of a call's violations, or their rules if they have no field."""
        return sorted(one.field or one.rule for one in self.check(call).violations)


SOLD, TRAITS = needing("sku"), needing("email", "traits")
PUBLIC = [rule("Sold", SOLD), rule(None, TRAITS, "IDENTIFY")]
CONFIG = {
    "display_name": "Shop",
    "rules": {
        "events": [{"name": "Sold", "version": 1, "rules": SOLD}],
        "global": {"type": "object", "properties": {"context": {"type": "object"}, "traits": {}}},
        "identify": TRAITS,
        "identify_traits": [],
        "group_traits": [],
    },
}
CATALOG = [
    {"name": "Sold", "eventType": "track", "rules": SOLD},
    {"name": "", "eventType": "identify", "rules": TRAITS},
]
LAYOUTS = {
    "public api": {"data": {"rules": PUBLIC, "pagination": {"current": "MA=="}}},
    "its pages": [
        {"data": {"rules": PUBLIC[:1], "pagination": {"current": "MA==", "next": "MQ=="}}},
        {"data": {"rules": PUBLIC[1:], "pagination": {"current": "MQ==", "next": None}}},
    ],
    "its rules": {"rules": PUBLIC},
    "a bare list": PUBLIC,
    "the state of terraform": {
        "rules": [
            {
                "key": one.get("key"),
                "type": one["type"],
                "json_schema": json.dumps(one["jsonSchema"]),
            }
            for one in PUBLIC
        ]
    },
    "typewriter 8": {"id": "tp_1", "type": "LIVE", "rules": [unwrapped("Sold", SOLD), PUBLIC[1]]},
    "config api and typewriter 7": CONFIG,
    "a request of the config api": {"tracking_plan": CONFIG},
    "the first ruddertyper": {
        "version": 4,
        "rules": {
            "events": [{"name": "Sold", "version": "3-0-0", "rules": SOLD}],
            "identify": TRAITS | {"version": "1-0-0"},
        },
    },
    "ruddertyper": {"creationType": "Data catalog", "version": 2, "rules": {"events": CATALOG}},
    "a list of events": {"name": "Shop", "events": CATALOG},
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_verdicts(layout):
    applied = Applied(LAYOUTS[layout])
    assert applied.warnings == []
    assert applied.wrong(track("Sold", sku="a")) == []
    assert applied.wrong(track("Sold", sku=1)) == applied.wrong(track("Sold")) == ["properties.sku"]
    assert applied.wrong({"type": "track", "event": "Sold"}) == ["properties"]
    assert applied.wrong(track("Other")) == UNPLANNED
    assert applied.wrong({"type": "identify", "traits": {"email": "a"}}) == []
    assert applied.wrong({"type": "identify", "traits": {}}) == ["traits.email"]
    assert applied.wrong({"type": "page"}) == []


def test_what_is_stored_can_be_applied_again_without_a_change():
    stored = Applied([*PUBLIC, rule("Sold", needing("id"), version=2), rule(None, SOLD, "COMMON")])
    assert reviewed(stored.document).document == stored.document


def test_a_plan_that_needs_no_conversion_keeps_its_text():
    document = (
        rb'{"unplanned_events":"report","events":{"\u0041":{"id":"/a","labels":{},"enum":[],'
        rb'"maximum":1.50,"pattern":"(?i)\\d-a","$defs":{"unused":{"pattern":"a(?!b)"}}}}}'
    )
    assert reviewed(document).document == document


def test_typewriter_leaves_the_required_parts_of_the_call_among_the_properties():
    optional = needing("sku")
    del optional["properties"]["properties"]["required"]
    applied = Applied([unwrapped("Room #1 Booked", optional)])
    assert applied.wrong(track("Room #1 Booked")) == []
    assert applied.wrong(track("Room #1 Booked", sku=1)) == ["properties.sku"]


def test_a_schema_of_typewriter_in_a_written_plan_gets_a_warning():
    [warning] = Applied({"events": {"sold": unwrapped("sold", SOLD)["jsonSchema"]}}).warnings
    assert warning.startswith("events.sold: expects 'sku' at the top")


@pytest.mark.parametrize(
    ("version", "field"),
    [(None, "b"), (2, "b"), (3, "c"), (10, "d"), (7, "b"), (3.2, "b"), ("3", "b"), ([3], "b")],
)
@pytest.mark.parametrize("name", ["Sold", "page", "Long " * 30, "Page Viewed"])
def test_a_call_gets_the_version_that_it_names_or_else_the_oldest(name, version, field):
    versions = {10: "d", 2: "b", 3: "c"}
    applied = Applied([rule(name, needing(one), version=n) for n, one in versions.items()])
    call = {"type": "page", "name": "Home"} if name == "Page Viewed" else track(name)
    context = {"protocols": {"event_version": version}} if version else {}
    assert applied.wrong(call | {"properties": {}, "context": context}) == [f"properties.{field}"]


def test_the_common_rule_applies_to_every_call_and_keeps_its_references():
    def with_definition(field, kind):
        schema = {"properties": {"context": {"properties": {field: {"$ref": "#/definitions/it"}}}}}
        return schema | {"$schema": DRAFT_7, "definitions": {"it": {"type": kind}}}

    own = with_definition("ip", "string")
    referring = {"$schema": DRAFT_7, "$ref": "#/definitions/it", "definitions": {"it": SOLD}}
    common = rule(None, with_definition("app", "object"), "COMMON")
    applied = Applied([common, rule("Own", own), rule("Sold", referring)])
    context = {"context": {"app": 1, "ip": 1}}
    assert applied.wrong(track("Own") | {"context": {"app": {}, "ip": ""}}) == []
    assert applied.wrong(track("Own") | context) == ["context.app", "context.ip"]
    assert applied.wrong(track("Sold") | context) == ["context.app", "properties.sku"]
    assert applied.wrong(track("Other") | context) == ["context.app", *UNPLANNED]
    assert applied.wrong({"type": "screen"} | context) == ["context.app"]


def test_omit_keeps_common_properties_and_all_of_a_call_without_a_rule():
    rules = [rule("Sold", SOLD), rule(None, needing("unit"), "COMMON")]
    applied = Applied({"rules": rules, "on_violation": "omit"})
    properties = {"sku": "a", "unit": "b"}
    sent = applied.check(track("Sold", **properties, secret=1)).payload
    assert json.loads(sent)["properties"] == properties
    assert applied.wrong({"type": "page", "properties": properties}) == []


def test_page_viewed_and_screen_viewed_check_those_calls_in_exports_of_segment():
    rules = [rule("Page Viewed", needing("path")), rule("Screen Viewed", needing("id"))]
    applied = Applied({"rules": rules, "actions": {"Page Viewed": "hold"}})
    page, screen = ({"type": kind, "properties": {}} for kind in ("page", "screen"))
    assert applied.wrong(page) == applied.wrong(track("Page Viewed")) == ["properties.path"]
    assert applied.wrong(screen) == ["properties.id"]
    assert (applied.check(page).action, applied.check(screen).action) == ("hold", "report")

    events = [{"name": "Page Viewed", "eventType": "track", "rules": SOLD}]
    assert Applied({"rules": {"events": events}}).wrong(page) == []
    written = Applied({"events": {"Page Viewed": SOLD}})
    assert written.wrong(page) == [] and 'under "page"' in written.warnings[0]


@pytest.mark.parametrize(
    ("call", "field"),
    [
        ({"type": "page", "name": "Pricing"}, "tier"),
        ({"type": "page", "properties": {"name": "Pricing"}}, "tier"),
        ({"type": "page", "name": "Home"}, "path"),
        ({"type": "page", "name": {}}, "path"),
        ({"type": "screen", "event": "Cart"}, "items"),
        ({"type": "screen", "name": "Pricing"}, None),
        ({"type": "group", "groupId": "g", "name": "Pricing"}, "size"),
    ],
)
def test_a_rule_under_the_name_of_a_page_precedes_the_one_for_all_pages(call, field):
    rules = [
        rule("Pricing", needing("tier"), "PAGE"),
        rule("", needing("path"), "PAGE"),
        rule("Page Viewed", needing("other")),
        rule("Cart", needing("items"), "SCREEN"),
        rule("Company", needing("size"), "GROUP"),
    ]
    assert Applied(rules).wrong({"properties": {}} | call) == [f"properties.{field}"] * bool(field)


@pytest.mark.parametrize(
    ("call", "wrong"),
    [
        ({"type": "screen", "event": "Sold"}, []),
        ({"type": "screen", "event": "Home"}, []),
        ({"type": "identify", "event": "Sold", "traits": {}}, ["traits.email"]),
        ({"type": "identify", "event": "\ud83d", "traits": {}}, ["traits.email"]),
        *((track(name), UNPLANNED) for name in ("identify", "page", "group", "track")),
        (track("alias"), ["properties.id"]),
        ({"type": "alias", "previousId": "a"}, []),
        ({"event": "page"}, UNPLANNED),
        ({"type": "Sold", "properties": {}}, ["properties.sku"]),
        ({"type": "track"}, ["event"]),
    ],
)
def test_a_call_goes_by_its_type_first(call, wrong):
    assert Applied([*PUBLIC, rule("alias", needing("id"))]).wrong(call) == wrong


@pytest.mark.parametrize("is_export", [True, False])
def test_long_names_and_typographic_spaces_find_their_own_rules(is_export):
    names = [
        "Ü" * 60 + " opened",
        "Ü" * 60 + " closed",
        "Logo\u2009Added",
        "Logo Added",
        "A\u00a0B",
    ]
    events = {name: needing(f"f{number}") for number, name in enumerate(names)}
    rules = [rule(name, schema) for name, schema in events.items()]
    document = {"rules": rules} if is_export else {"events": events}
    applied = Applied(document | {"actions": {"A\u00a0B": "hold"}})
    for number, name in enumerate(names):
        assert applied.wrong(track(name)) == [f"properties.f{number}"]
    assert applied.check(track("A B")).action == "hold"


@pytest.mark.parametrize("kind", ["any", ["any"], ["any", "null"]])
def test_the_type_any_takes_every_value_but_a_field_of_that_name_is_kept(kind):
    for document in (
        [rule("A", needing("type", type=kind))],
        {"events": {"A": needing("type", type=kind)}},
    ):
        applied = Applied(document)
        assert [applied.wrong(track("A", type=one)) for one in (1, None, {"a": []})] == [[]] * 3
        assert applied.wrong(track("A")) == ["properties.type"]


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        (r"^[\w-\.]+@([\w-]+\.)+[\w-]{2,4}$", "a-b.c@d.org", "a,b@d.org"),
        (r"^[.-\w]$", "-", "/"),
        ("(?i)red|green", "GREEN", "blue"),
        ("(?i)^[a-cé]+[^x]$", "AbÉy", "abX"),
        ("^(?i:a)b$", "Ab", "AB"),
        ("^(a(?i)b)c$", "aBc", "aBC"),
        (r"(?i)^\p{Lu}$", "é", "1"),
        ("(?s)^a.b$", "a\nb", "ab"),
        ("(?m)^[b]$", "a\nb\nc", "abc"),
        (r"\A(?P<year>\d{4})\z", "2027", "20271"),
        ("^[[:alpha:][:digit:]_]+$", "aZ_9", "a]"),
        ("^[[:^space:]]+$", "aé", "a b"),
        (r"^\Qa.b*\E$", "a.b*", "axb"),
        (r"^\pL\p{^L}$", "é1", "éa"),
        (r"^\<a\>$", "<a>", "a"),
        ("^[(?i]$", "?", "I"),
        ("^[^]]+]$", "ab]", "a]]"),
        ("^{a}]{,2}$", "{a}]{,2}", "{a}"),
        (r"^\101\x{e9}\cJ\e\ud83d\ude00$", "Aé\ne😀", "A"),
        (r"^(?!\.)[\w-.]+$", "a.b", ".a"),
        ("^(" + "|".join(f"country_{n}" for n in range(1000)) + ")$", "country_999", "country_"),
    ],
    ids=lambda value: value[:20],
)
@pytest.mark.parametrize("draft", [{"$schema": DRAFT_7}, {}])
def test_patterns_mean_what_they_do_in_go_and_javascript(draft, pattern, matching, other):
    schema = {"properties": {"properties": {"properties": {"a": {"pattern": pattern}}}}} | draft
    for document in ([rule("A", schema)], {"events": {"A": schema}}):
        applied = Applied(document)
        assert applied.warnings == applied.wrong(track("A", a=matching)) == []
        assert applied.wrong(track("A", a=other)) == ["properties.a"]


@pytest.mark.parametrize(
    "keywords",
    [
        {"pattern": r"(x)\1"},
        {"pattern": "x(?!y)"},
        {"pattern": "(x"},
        {"pattern": "((x{999}){999}){999}"},
        {"not": {"pattern": "(?<=x)y"}},
        {"not": {"$ref": "#/definitions/twice"}},
        {"oneOf": [{"pattern": r"(x)\1"}, {"pattern": "a"}]},
        {"if": {"pattern": r"(x)\1"}, "then": False},
        {"enum": []},
        {"pattern": "^a$\n"},
    ],
)
def test_a_check_that_cannot_run_is_left_out_with_a_warning(keywords):
    schema = needing("a", **keywords)
    if "$ref" in str(keywords):
        schema["definitions"] = {"twice": {"pattern": r"(x)\1"}}
    applied = Applied([rule("A", schema)])
    assert any(
        one.startswith("events.A: properties.properties.properties.a.") for one in applied.warnings
    )
    assert applied.wrong(track("A", a="a")) == []
    assert applied.wrong(track("A", a=1)) == ["properties.a"]


def test_fields_stay_allowed_if_the_pattern_for_their_keys_cannot_run():
    inner = {"patternProperties": {r"(x)\1": {}, "(?i)^n": {"type": "number"}}}
    schema = {
        "$schema": DRAFT_7,
        "properties": {"properties": inner | {"additionalProperties": False}},
    }
    applied = Applied([rule("A", schema)])
    assert len(applied.warnings) == 1
    assert applied.wrong(track("A", xx=1, N="1")) == ["properties.N"]


@pytest.mark.parametrize(
    ("export", "words"),
    [
        ({"data": {"rules": PUBLIC, "pagination": {"next": "MQ=="}}}, "further pages"),
        ([{"data": {"rules": PUBLIC, "pagination": {"totalEntries": 3}}}], "further pages"),
        ([*PUBLIC, rule("Sold", TRAITS)], "only the last"),
        ([*PUBLIC, rule(None, SOLD)], "without a name"),
        ([*PUBLIC, rule("A", SOLD, "METRIC")], "no type of call"),
        ([rule("A", SOLD) | {"deprecatedAt": "2026-01-01T00:00:00Z"}], "deprecated"),
        ({"rules": CONFIG["rules"] | {"group_traits": [{"name": "a"}]}}, "rules.group_traits"),
        ({"rules": []}, "lists no events"),
    ],
)
def test_what_is_not_carried_over_gets_a_warning(export, words):
    [warning] = Applied(export).warnings
    assert words in warning


@pytest.mark.parametrize(
    "document",
    [
        {"data": {"trackingPlan": {"id": "tp_1", "name": "Shop"}}},
        {"rules": {"Sold": SOLD}},
        {"rules": None},
        {"events": ["Sold"]},
        {"events": {}, "rules": []},
        [{"key": 1, "jsonSchema": {}}],
        [{"key": "Sold", "type": "TRACK"}],
        [],
        {"calls": [{"type": "identify", "name": "a", "schema": {}}]},
        {"calls": [{"type": "page", "schema": {}}]},
        {"calls": [{"type": "page", "name": "a", "schema": {}}] * 2},
        {"common": "text"},
        {"events": {f"E{n}": {} for n in range(EVENTS_MAX + 1)}},
    ],
)
def test_a_document_that_is_no_plan_is_refused(document):
    with pytest.raises(ValueError, match=r"rule|plan|calls|common"):
        Applied(document)


def test_all_problems_are_listed_at_once():
    twice = {"properties": {"a": {"type": "text"}, "b": {"type": "date"}}}
    rules = [rule("A", twice), rule("B", {"$ref": "#"}), rule("C", None), rule("D", SOLD)]
    common = rule(None, {"minimum": "x"}, "COMMON")
    with pytest.raises(ValueError, match=r"^6 problems") as refusal:
        Applied({"rules": [*rules, common], "on_violation": "block"})
    for words in ("a.type", "b.type", "events.B", "rule 3 (C)", "on_violation", "common:"):
        assert words in str(refusal.value)


def test_very_many_problems_fit_into_one_status():
    events = {f"Event {n}": {"type": f"type{n}"} for n in range(300)}
    with pytest.raises(ValueError, match=r"^300 problems.*not explained.*Event 50\b") as refusal:
        Applied({"events": events})
    assert len(str(refusal.value)) < SUMMARY_BYTES_MAX + 100


def test_hundreds_of_events_can_have_ten_lists_of_permitted_values_each():
    fields = {f"f{n}": {"type": "string", "pattern": f"web|ios|android|tv{n}"} for n in range(10)}
    schema = {"$schema": DRAFT_7, "properties": {"properties": {"properties": fields}}}
    applied = Applied([rule(f"E{n}", schema) for n in range(600)])
    assert applied.wrong(track("E599", f0="ios", f9="car")) == ["properties.f9"]


@pytest.mark.parametrize("draft", [{"$schema": DRAFT_7}, {}])
@pytest.mark.parametrize("is_export", [True, False])
def test_all_problems_of_one_schema_are_listed_with_their_places(draft, is_export):
    fields = {
        "a": {"type": "text"},
        "b": {"minLength": "3"},
        "c": {"items": {"properties": {"d": {"required": True}, "e": {"enum": "x"}}}},
        "f": {"$ref": "#/definitions/one"},
        "g": {"$ref": "#/definitions/other"},
        "right": {"items": [{}], "required": []},
    }
    schema = draft | {"properties": fields}
    with pytest.raises(ValueError, match=r"^6 problems") as refusal:
        Applied([rule("A", schema)] if is_export else {"events": {"A": schema}})
    for words in ("a.type", "b.minLength", "d.required", "e.enum", "f.$ref", "g.$ref"):
        assert words in str(refusal.value)


@pytest.mark.parametrize(
    ("document", "words"),
    [
        ({"rules": PUBLIC, "on_violaton": "omit"}, "write on_violation"),
        ({"rules": PUBLIC, "unplannedEvents": "hold"}, "write unplanned_events"),
        ({"data": {"rules": PUBLIC, "on_violation": "omit"}}, "at the top"),
        (CATALOG[0], "one JSON list"),
        (PUBLIC[0], "one JSON list"),
        (CONFIG["rules"]["events"][0], "one JSON list"),
        ({"data": [{"name": "Sold", "eventType": "track"}], "total": 1}, "fetch the rule"),
        ({"errors": [{"type": "unauthorized"}]}, "export the plan again"),
        ({"trackingPlans": [{"id": "tp_1"}]}, "rules of one of them"),
        ({"data": {"trackingPlans": [{"id": "tp_1"}]}}, "rules of one of them"),
    ],
)
def test_a_wrong_file_or_setting_is_refused_with_its_remedy(document, words):
    with pytest.raises(ValueError, match=words):
        Applied(document)


def test_the_config_api_writes_a_permitted_null_as_a_text():
    def with_type(kind):
        return Applied([rule("A", needing("a", type=kind, enum=["red", "null"]))])

    nullable = with_type(["string", "null"])
    assert nullable.wrong(track("A", a=None)) == nullable.wrong(track("A", a="null")) == []
    assert nullable.wrong(track("A", a="blue")) == ["properties.a"]
    assert "properties.a" in with_type(["string"]).wrong(track("A", a=None))


@pytest.mark.parametrize(
    ("time", "is_valid"),
    [
        *((f"09:30:00{end}", True) for end in ("Z", ".1234567z", "+0000", "-05:30", "+02", "")),
        ("23:59:60Z", True),
        *((time, False) for time in ("24:00:00Z", "09:60:00Z", "09:30:00+2", "09:30:00Z\n", "")),
    ],
)
def test_times_in_an_export_may_be_written_as_iso_8601_allows(time, is_valid):
    def accepts(kind, text):
        return not Applied([rule("A", needing("a", format=kind))]).wrong(track("A", a=text))

    assert accepts("time", time) == is_valid
    assert accepts("date-time", f"2028-02-29T{time}") == is_valid
    assert accepts("date-time", f"2028-02-29 {time}") == is_valid
    assert not accepts("date-time", f"2027-02-29T{time}")


def test_a_written_plan_keeps_the_times_of_json_schema():
    applied = Applied({"events": {"A": needing("a", format="date-time")}})
    assert applied.wrong(track("A", a="2027-01-02T09:30:00+0000")) == ["properties.a"]
